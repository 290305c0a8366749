"""A fake daemon behind the HTTP API, whose answers a test can set."""

import threading
from pathlib import Path
from types import SimpleNamespace

from controller.views.api.personal_texts import PersonalTexts
from controller.views.api.port import BusyError, Commanded
from controller.views.report.plant_calendar import PlantCalendar
from metrics.export.snapshot import Durations, ExportSnapshot
from metrics.kpi import CATALOGUE
from metrics.store.frame_stream import Frame, Telemetry
from metrics.store.rollups import Point
from metrics.store.sqlite import SqliteStore
from state.action import described
from state.governor_inputs import Answer

BASE_S = 1_767_225_600.0  # 2026-01-01T00:00:00Z
NS = 1_000_000_000
HEALTHY = {
    "coherence": 0.96,
    "gas": 0.97,
    "rsi": 0.9,
    "action_cost": 0.02,
    "delta_lambda": 0.001,
    "delta_entropy": 0.0001,
    "lambda_opt": 0.5,
    "emission": 12.5,
    "gravity_wells": 1.0,
    "stable_clusters": 7.0,
    "transaction_rate": 310.0,
}


def frame(tick, **kpis):
    points = {f"kpi.{name}": value for name, value in {**HEALTHY, **kpis}.items()}
    points |= {"parameter.lambda1": 0.3, "node.node-0001.gravity": 2.5}
    return Frame(tick, float(tick), "GOVERNING", points)


class FakePort:
    """Implements `controller.views.api.port.Port` and records the commands."""

    def __init__(self, directory: Path):
        self.telemetry = Telemetry()
        self.catalogue, self.system = CATALOGUE, ""
        self.directory = directory
        self.times = [(0.0, BASE_S)]  # the time of day of some ticks
        self.commands, self.reloads, self.steps_down, self.refused = [], [], [], {}
        self.answer = Answer(accepted=True, text="it will be done")
        self.busy = False
        self.alive, self.missing = True, []
        self.outdated_because = None
        self.found_anomalies = [
            {"kpi": kpi, "node": node, "severity": severity, "score": 9.5, "reason": f"{kpi} is unusual", "at": at}
            for kpi, node, severity, at in (
                ("coherence", "node-0004", "critical", "2100-01-01T00:00:00.000+00:00"),
                ("emission", None, "warning", "2026-01-01T00:00:05.000+00:00"),
            )
        ]
        self.lock = threading.Lock()
        self.services_answer = [
            {
                "service": "shop",
                "nodes": 3,
                "out": 1,
                "bad": 0,
                "unseen": 0,
                "mode": "approve",
                "problem": "web-3 is out",
            },
            {"service": "api", "nodes": 2, "out": 0, "bad": 0, "unseen": 0, "mode": "act", "problem": None},
        ]
        self.told_approvals = [
            {
                "node": "shop/web-3",
                "service": "shop",
                "reason": "errors: 30 %",
                "until": "2030-01-01T00:15:00.000+00:00",
            }
        ]
        self.told_proposals = [
            {
                "id": "p-0123456789ab",
                "title": "Raise the budget",
                "kind": "budget",
                "status": "proposed",
                "summary": "s",
            }
        ]
        self.told_nodes = [
            {
                "node": f"node-{i:04d}",
                "cluster": f"c{i % 2}",
                "gravity": None if i == 3 else i / 2,
                "status": "isolated" if i == 4 else "healthy",
                "until_s": 900.0 if i == 4 else None,
                "until": "2026-01-01T00:15:00.000+00:00" if i == 4 else None,
                "offences": 0,
                "exemption": None,
                "why": "isolated by policy, offence 1" if i == 4 else f"|g| {i / 2:.2f} within 1.5",
            }
            for i in range(5)
        ]

    def history(self):
        return SqliteStore(self.directory / "telemetry.db")

    def fill(self, ticks, *, publish=True):
        store = self.history()
        store.write(
            Point(name, tick * NS, value)
            for tick in range(ticks)
            for name, value in frame(tick, coherence=tick / ticks).points.items()
        )
        store.close()
        if publish:
            self.telemetry.publish(frame(ticks))

    def metrics(self):
        durations = Durations((0.1,), (1, 0), 0.05)
        return ExportSnapshot("GOVERNING", ("IDLE", "GOVERNING"), durations, durations, kpis={"coherence": 0.96})

    @property
    def calendar(self):
        return PlantCalendar(times=self.times)

    def is_ledger_damaged(self):
        return False

    def outdated(self):
        return self.outdated_because

    def anomalies(self):
        return self.found_anomalies

    def state(self):
        return {
            "phase": "GOVERNING",
            "phase_number": 4,
            "meaning": "gravity-well daemon",
            "plant": "embedded",
            "epoch": 3,
            "tick": 7,
            "safe_mode": None,
            "pause": None,
            "nodes": 5,
            "out": 1,
            "wells": ["node-0004"],
            "blocked": [],
            "exemptions": [],
            "journal": {"seq": 9, "hash": "ab" * 32},
            "version": "2.0.0",
        }

    def nodes(self, names=None):
        return [node for node in self.told_nodes if names is None or node["node"] in names]

    def standings(self):
        return self.told_nodes

    def clusters(self):
        counts = {"nodes": 3, "out": 1, "bad": 0, "unseen": 0, "at_fault": False, "stands_out": True}
        worst = {"gravity": 0.4, "limit": 1.5, "worst_nodes": ["node-0004"], "worst_gravity": 2.0, "reason": None}
        return [{"cluster": "c0", **counts, **worst}, {"cluster": "c1", **counts, **worst, "out": 0}]

    def services(self):
        return self.services_answer

    def service(self, name):
        return next(
            ({**service, "servers": []} for service in self.services_answer if service["service"] == name), None
        )

    def service_report(self, service, last_s):
        if self.service(service) is None:
            return None
        report = {"avoidable_requests": last_s, "would_isolate": [], "healthy": [], "isolated": []}
        requests = {"with_iace": 0, "spared": 0}
        spared = dict.fromkeys(("least", "least_failed"), 0)
        totals = {"incidents": 0, "failed": requests, "slow": requests, "spared_range": spared, "not_estimated": []}
        return {"service": service, "mode": "observe", "since": None, "since_s": 1.0, "totals": totals, **report}

    def problem_report(self, _last_s):
        return {"since": None, "problems": [], "trials": []}

    def approvals(self):
        return self.told_approvals

    def names(self):
        return ["c0", "c1", *(node["node"] for node in self.told_nodes), *self.catalogue]

    def explain(self, subject):
        if subject == "3":
            return {"subject": "3", "event": self.journal(2, 1)[0]}
        nodes = {node["node"]: node for node in self.told_nodes}
        if subject not in nodes:
            return None
        return {"subject": subject, "node": nodes[subject], "blocked_by": None, "not_done": [], "events": []}

    def journal(self, after, limit):
        same = {"at": None, "kind": "SEEN", "data": {}}
        return [
            {"seq": seq, "at_s": float(seq), **same, "text": f"event {seq}", "hash": f"{seq:064x}"}
            for seq in range(after + 1, min(9, after + limit) + 1)
        ]

    def personal_texts(self):
        return PersonalTexts()

    def journal_end(self):
        return 9

    def proposals(self):
        return self.told_proposals

    def command(self, command, *, by, reason, key):
        if self.busy:
            raise BusyError
        with self.lock:
            self.commands.append(SimpleNamespace(command=described(command), by=by, reason=reason, key=key))
            return Commanded(self.answer, 10 + len(self.commands), "cd" * 32)

    def reload(self, *, by):
        self.reloads.append(by)
        return self.answer

    def step_down(self, *, by, reason):
        self.steps_down.append((by, reason))
        return Answer(accepted=True, text="another controller leads")

    def refuse_request(self, reason):
        with self.lock:
            self.refused[reason] = self.refused.get(reason, 0) + 1

    def live(self):
        return self.alive

    def not_ready(self):
        return self.missing
