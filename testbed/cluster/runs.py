"""Runs a case of the matrix through `iace run` or `iace govern`, and records what the cluster itself went through.

The controller is the real one, with its phases, guards, journal and report, in virtual time. It has the defaults of a
real cluster: no probes, no preventive trials, no corrections in phase IV. Faults go straight into the cluster, so the
controller does not know of them.
"""

import io
import json
import tempfile
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np

from controller.cluster.plants import embedded
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.config import loader
from controller.config.settings import Config
from controller.loop.daemon import METRICS_EVERY_S, Daemon, GovernJob
from controller.loop.lifecycle.plant_connection import Job
from controller.loop.run import execute
from controller.runtime.data_dir import DAEMON, JOURNAL
from controller.runtime.leadership.journal_access import DirectoryLease
from controller.runtime.plant import PlantInfo
from controller.views.report.progress import RunConsole
from metrics.observation import SIGNAL_NAMES, Capability, Observation
from qecs.cluster import Cluster, Snapshot
from qecs.faults import Fault, FaultKind, FaultPlan
from qecs.parameters import Parameters
from state.exit_codes import ExitCode
from state.journal.journal import Journal
from state.machine.event import Phase
from testbed.cluster.faults import DURATION_TICKS, Case, Time

WINDOW_TICKS = 300  # from a fault while governing to the end; the default of `iace run`
PHASES_TICKS_MAX = 200  # of a daemon that does not get to governing
STATUS_EVERY_TICKS = 10
SENSOR_FAULTS = (FaultKind.SENSOR_NOISE, FaultKind.SENSOR_STATIC, FaultKind.SENSOR_BIAS)
V15_KPIS = ("coherence", "gas", "rsi", "lambda_opt", "delta_lambda")
ROUTE_KPIS = (*V15_KPIS, "action_cost", "entropy", "delta_entropy", "gas_target", "supply")  # of `iace qecs serve`
REAL_CLUSTER = {
    "plant": {"allow_probes": False, "allow_fault_injection": False},
    "healing": {"preventive": False, "auto_apply": False},
}


@dataclass(slots=True)
class History:
    """What a cluster went through, by its own figures.

    Attributes:
        faults: each fault with the tick after which it began.
        targets: the nodes that the faults have hit; a node whose sensor is bad is not one of them.
        snapshots: of every tick.
        parameters: of every tick, in a run with IACE.
    """

    faults: list[tuple[int, Mapping[str, object]]] = field(default_factory=list)
    targets: list[int] = field(default_factory=list)
    snapshots: list[Snapshot] = field(default_factory=list)
    parameters: list[Parameters] = field(default_factory=list)

    def changes(self, began: int) -> int:
        """How often the parameters have changed after the tick `began`."""
        return sum(earlier != later for earlier, later in pairwise(self.parameters[began:]))

    def inject(self, cluster: Cluster, fault: Mapping[str, object]) -> None:
        """Start a fault with the next tick."""
        plan_inject = FaultPlan.inject

        def note_targets(plan: FaultPlan, placed: Fault, *, first_tick: int) -> Any:
            targets = plan_inject(plan, placed, first_tick=first_tick)
            if placed.kind not in SENSOR_FAULTS:
                self.targets += targets.tolist()
            return targets

        with mock.patch.object(FaultPlan, "inject", note_targets):
            cluster.inject(Fault.from_dict(fault))
        self.faults.append((cluster.tick, fault))

    def repeat(self, cluster: Cluster, ticks: int) -> History:
        """Run a new cluster for so many ticks with the same faults and no controller, and return its history."""
        history, faults = History(), dict(self.faults)
        for tick in range(ticks):
            if tick in faults:
                history.inject(cluster, faults[tick])
            history.snapshots.append(cluster.step())
        return history

    def kpi(self, name: str) -> np.ndarray:
        """float[T], a KPI in every tick."""
        return np.array([snapshot.kpis[name] for snapshot in self.snapshots])

    def signal(self, name: str) -> np.ndarray:
        """[T, N], a signal of every node in every tick."""
        return np.array([snapshot.signals[name] for snapshot in self.snapshots])


@dataclass(frozen=True, slots=True)
class Run:
    """A finished case.

    Attributes:
        cluster: at the end.
        history: of that cluster.
        report: `report.json` at the end; a daemon's has the exit code that a run would have.
        problems: a daemon's at the end, each alert with its sentences.
        raised: every alert that a daemon has had since governing began.
        proposals: the documents that were written with the report.
    """

    cluster: Cluster
    history: History
    report: Mapping[str, Any]
    problems: Mapping[str, list[str]]
    raised: frozenset[str]
    proposals: list[Mapping[str, Any]]


class _Stage(RunConsole):
    """A silent console that follows the phases, and starts the case's faults when they are due."""

    def __init__(self, case: Case, config: Config) -> None:
        super().__init__(config.catalogue(), stream=io.StringIO())
        self.history = History()
        self.cluster: Cluster | None = None
        self.first_ticks: dict[str, int] = {}  # of each phase that has begun
        self._due = [] if case.fault is None else [(case.phase, case.onset, case.fault)]
        if case.earlier_fault is not None:
            self._due.insert(0, (Time.GOVERNING, 0, case.earlier_fault))

    def phase_started(self, phase: Phase, ticks: int | None = None) -> None:
        """Note the tick at which a phase first began."""
        super().phase_started(phase, ticks)
        self.first_ticks.setdefault(phase, len(self.history.snapshots))

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Take part in every tick of the cluster that the controller creates."""
        step = Cluster.step

        def watched_step(cluster: Cluster) -> Snapshot:
            self.cluster = cluster
            if self._due:
                phase, onset, fault = self._due[0]
                if cluster.tick >= self.first_ticks.get(phase, np.inf) + onset:
                    self.history.inject(cluster, fault)
                    del self._due[0]
            self.history.parameters.append(cluster.parameters)
            self.history.snapshots.append(step(cluster))
            return self.history.snapshots[-1]

        with mock.patch.object(Cluster, "step", watched_step):
            yield


@contextmanager
def showing_only(kpis: Collection[str], signals: Collection[str] = ()) -> Iterator[None]:
    """Let the controller see only these KPIs of the cluster, and these signals of its nodes, or else no nodes."""
    observe = EmbeddedPlant.observe

    def observe_less(plant: EmbeddedPlant, deadline_s: float) -> list[Observation]:
        (full,) = observe(plant, deadline_s)
        observation = replace(full, kpis={name: full.kpis[name] for name in kpis})
        if not signals or full.signals is None:
            return [replace(observation, topology=None, signals=None)]
        unknown = np.full(len(full.signals.active), np.nan)
        hidden: dict[str, Any] = {name: unknown for name in SIGNAL_NAMES if name not in signals}
        return [replace(observation, signals=replace(full.signals, **hidden))]

    capabilities = {Capability.PARAMETERS, Capability.LEDGER} | ({Capability.NODES} if signals else set())

    def lesser_info(**fields: Any) -> PlantInfo:
        return replace(PlantInfo(**fields), capabilities=frozenset(capabilities))

    with (
        mock.patch.object(EmbeddedPlant, "observe", observe_less),
        mock.patch.object(embedded, "PlantInfo", lesser_info),
    ):
        yield


def run_case(case: Case, window_ticks: int = WINDOW_TICKS) -> Run:
    """Run a case to its end, in a temporary directory."""
    ticks = window_ticks + (case.onset if case.phase == Time.GOVERNING else 0) + (DURATION_TICKS if case.ends else 0)
    plant = {**REAL_CLUSTER["plant"], "kind": "embedded", "nodes": case.nodes, "seed": case.seed}
    config = loader.load(None, {**REAL_CLUSTER, "plant": plant, "schedule": {"ticks": ticks}})
    stage = _Stage(case, config)
    problems: Mapping[str, list[str]] = {}
    raised: set[str] = set()
    with tempfile.TemporaryDirectory() as name, stage.watching():
        data_dir, report_dir = Path(name) / "data", Path(name) / "report"
        if case.command == "run":
            execute(Job(config, None, data_dir, report_dir, dry_run=False), stage)
        else:
            job = GovernJob(config, None, data_dir, report_dir, dry_run=False, load_config=lambda: config)
            for problems in _govern(job, stage):
                raised.update(problems)
        report = json.loads((report_dir / "report.json").read_text(encoding="utf-8"))
        proposals = [json.loads(file.read_bytes()) for file in sorted(report_dir.glob("proposals/*.json"))]
    assert stage.cluster is not None
    return Run(stage.cluster, stage.history, report, problems, frozenset(raised), proposals)


def _govern(job: GovernJob, stage: _Stage) -> Iterator[dict[str, list[str]]]:
    """Tick a daemon for as long as a run would last, and write its report; yields its problems now and then."""
    with DirectoryLease(job.data_dir) as lease, closing(Journal(job.data_dir / DAEMON / JOURNAL)) as journal:
        daemon = Daemon(job, lease, journal, stage)
        tick = 0
        while tick < stage.first_ticks.get(Phase.GOVERNING, PHASES_TICKS_MAX) + job.config.schedule.ticks:
            daemon.tick()
            if daemon.error is not None:
                raise daemon.error
            tick += 1
            if tick % STATUS_EVERY_TICKS == 0:
                daemon.check_lease()
                daemon.flush()
                yield _problems(daemon)
        time.sleep(METRICS_EVERY_S)  # so that the next tick renews the problems, however fast the ticks were
        daemon.tick()
        yield _problems(daemon)
        daemon.write_report(job.report_dir)
        daemon.stop(ExitCode.TERMINATED, "the case is over")


def _problems(daemon: Daemon) -> dict[str, list[str]]:
    problems: dict[str, list[str]] = {}
    for problem in daemon.state()["problems"]:
        problems.setdefault(problem["alert"], []).append(problem["what"])
    return problems
