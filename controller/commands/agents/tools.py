"""The MCP tools that query a daemon, and those that control it. Agents choose between them by their docstrings.

Answers have the fields of the daemon's API, shortened to a limited size; `omitted` says what is missing. An error says
whether to correct the arguments, to accept a refusal as final, or to repeat the call. The token is stored in the client
and never appears in a message.

Backtests run on this machine, on the daemon's telemetry in the data directory or on the recording given at the server's
start. Agents can choose settings, but not files. One backtest runs at a time, with a limited number of samples.
Parameters of the plant cannot be changed, since a recording does not react to them.
"""

import json
import threading
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from pathlib import Path
from typing import Annotated, Any, Final, Literal, cast

import anyio.from_thread
from mcp.server.mcpserver import Context
from mcp.server.mcpserver.exceptions import ToolError
from pydantic import Field

from controller.backtest import backtest, recorded_fleet
from controller.backtest.documents import NamedOutcome
from controller.commands.agents.brief_state import without_repetitions
from controller.config import loader as configuration
from controller.config.settings import Config
from controller.config.tables import nested
from controller.proposals.builder import NotProvenError, bare, prove
from controller.recordings import plant as recorded_plant
from controller.recordings.notation import Hints
from controller.recordings.recording import Recording
from controller.replay.cluster import replay_nodes
from controller.replay.evidence import Evidence
from controller.runtime.data_dir import DAEMON, JOURNAL
from controller.runtime.leadership.journal_access import open_stored
from controller.views.answers.events import AnomaliesAnswer, JournalAnswer
from controller.views.answers.proposals import ProposalFields
from controller.views.answers.servers import NodesAnswer
from controller.views.answers.status import StateFields
from controller.views.answers.telemetry import Current, History, Metric
from controller.views.api.client import ApiClient, ApiRefusedError, ApiUnreachableError, Json
from controller.views.api.models import (
    AnomalySeverity,
    NodeName,
    NodeStanding,
    ParameterValues,
    ProposalStanding,
    Reason,
    ServiceName,
)
from controller.views.report.event_text import printable
from metrics.errors import BadDataError, ConfigInvalidError, IaceError
from metrics.kpi import KpiStatus, Limit, Side
from metrics.time_text import duration_s
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a

SAMPLES_MAX = 200
PROPOSALS_MAX = 50
CHARACTERS_MAX = 60_000  # of one answer, roughly as JSON
ITEMS_MAX = 100  # of each list and object within
TEXT_MAX = 2000  # characters of one text
DEPTH_MAX = 12
_VALUE_CHARACTERS = 12  # size of a number with its punctuation

SECTIONS = ("gravity", "isolation", "healing", "kpi")
LISTED_MAX = 20  # settings, decisions and notes of a backtest
TICKS_MAX = 20_000
VALUES_MAX = 8_000_000  # of a recording
LAST_MAX_S = 1e9  # longer than any recording, and its nanoseconds still fit into SQLite's integers
REPORTED_EVERY_TICKS = 100
_RECORDING = ("source", "ticks", "first_s", "last_s", "nodes", "bad_rows", "used_share", "notes", "evidence")

_BAD = frozenset({HTTPStatus.BAD_REQUEST, HTTPStatus.UNPROCESSABLE_ENTITY, HTTPStatus.REQUEST_ENTITY_TOO_LARGE})
_WORST_FIRST = ("critical", "warning", "unknown", "healthy", "no limit")
_STATE: Final = ("phase", "meaning", "tick", "journal", "safe_mode", "pause", "blocked", "wells")  # first in the answer
_ANSWERED: Final = ("text", "repeated", "seq", "hash", "proposal")
_PROPOSAL_LINE: Final = ("id", "status", "kind", "title", "summary")

Answer = dict[str, Any]  # of a tool; the MCP server derives its output schema from this
Name = Annotated[str, Field(min_length=1, max_length=200)]
ProposalId = Annotated[Name, Field(description="Like p-0123456789ab.")]
Duration = Annotated[str, Field(max_length=40, description="Like 90s, 15m, 24h or 1h30m.")]
_KEY = """Identifies this command: repeating it with the same key and arguments, whatever the reason, has no further
effect; with other arguments it is refused. Give one of your own, or omit it and use the one in the answer. To repeat a
refused command later, use a new one."""
Key = Annotated[str | None, Field(min_length=1, max_length=100, pattern=r"^[!-~]+$", description=_KEY)]
Filter = Annotated[str, Field(max_length=200, description="Only those of this name; empty: all.")]
Count = Annotated[int, Field(ge=1, le=ITEMS_MAX, description="At most this many.")]
_SETTINGS = """Settings by path, e.g. {"gravity.critical": 1.8, "isolation.confirm_ticks": 5} or
{"kpi.coherence.healthy": 0.92}; only the sections gravity, isolation, healing and kpi."""
Settings = Annotated[
    dict[str, bool | int | float | str], Field(min_length=1, max_length=LISTED_MAX, description=_SETTINGS)
]


@dataclass(frozen=True, slots=True)
class BacktestSource:
    """The configuration and recording that backtests use.

    Attributes:
        config_file: the configuration to start from; None: the daemon's default path.
        data_dir: the daemon's data directory.
        source: a recording, as in `iace backtest --from`; None: the daemon's own telemetry.
        hints: how to read it, if its file is ambiguous.
    """

    config_file: Path | None
    data_dir: Path
    source: str | None
    hints: Hints = field(default_factory=Hints)


@contextmanager
def readable_errors() -> Iterator[None]:
    """Convert expected errors to messages for agents; every tool runs in this context."""
    try:
        yield
    except ApiRefusedError as refusal:
        raise ToolError(_refusal(refusal)) from refusal
    except ConfigInvalidError as invalid:
        raise ToolError(printable(f"{invalid.source}: {'; '.join(invalid.problems)}")) from invalid
    except (IaceError, OSError) as error:
        raise ToolError(printable(str(error))) from error


def _refusal(refusal: ApiRefusedError) -> str:
    answer = refusal.answer
    message = str(refusal)
    if refusal.status == HTTPStatus.CONFLICT:
        guard = f"refused by guard {answer['guard']}" if answer.get("guard") else "refused"
        seq = f" It is journal event {answer['seq']}." if answer.get("seq") is not None else ""
        return f"{guard}: {printable(str(answer.get('because') or message))}. Nothing was done.{seq}"
    if refusal.status in _BAD:
        problems = "".join(f"; {printable(str(problem))}" for problem in answer.get("problems", []))
        return f"bad arguments: {message}{problems}"
    return f"{'not found' if refusal.status == HTTPStatus.NOT_FOUND else 'not now'}: {message}"


def seconds(duration: str) -> float:
    """Parse a duration such as "90s" or "2h", in seconds.

    Raises:
        ToolError: it is invalid.
    """
    try:
        return duration_s(duration)
    except ValueError as wrong:
        raise ToolError(str(wrong)) from wrong


class Tools:
    """The tools that query one daemon, with the journal in its data directory on this machine."""

    def __init__(self, client: ApiClient, bench: BacktestSource) -> None:
        self._client = client
        self._bench = bench
        self._backtesting = threading.Lock()

    def state(self) -> Answer:
        """The controller's state: phase, problems, reasons for a hold, pause, trial, pending actions, wells.

        Start here: `problems` lists each problem with its start, the actions taken and refused with reasons, and what
        to do; `out_nodes` the nodes out of service; `changes` the changes before a problem started. In GOVERNING the
        controller acts automatically; in SAFE_MODE or PAUSED it observes and changes nothing, and `safe_mode.way_out`
        says what ends that. Read it again after every command. For figures use `kpis`. If `outdated` is set, no
        measurements arrive, and nothing is known to be healthy. An event or a refusal that concerns several problems is
        listed only with the first; `explain` with the name of an alert has all of that problem.
        """
        state = self._state()
        return _shortened({**{name: state[name] for name in _STATE}, **without_repetitions(state)})

    def kpis(self) -> Answer:
        """Every KPI now with unit, limits and status, those outside their limits first, and the plant's parameters.

        A single tick outside a limit is not significant: limits are judged by persistence, so check `history` first.
        `unknown` means that a window has not filled or nothing was measured; do not guess a value. While
        `outdated` says why no measurements arrive, the values are from `timestamp`, and no KPI counts as healthy.
        `forecasts` has the limits that will break if a drift goes on, and a range of times for each.
        """
        current: Current = self._get("telemetry", "current")["data"]
        metrics: list[Metric] = self._get("telemetry", "metrics", detail=1)["metrics"]
        kpis = [_kpi(kpi, current) for kpi in metrics]
        return {
            **{name: current[name] for name in ("timestamp", "tick", "phase", "system_health", "parameters")},
            "outdated": current.get("outdated"),
            "forecasts": current.get("forecasts", []),
            "kpis": sorted(kpis, key=lambda kpi: _WORST_FIRST.index(kpi["status"])),
        }

    def history(
        self,
        metric: Annotated[Name, Field(description="A KPI's name from `kpis`, parameter.NAME, or node.NODE.gravity.")],
        last: Duration = "15m",
        step: Annotated[str | None, Field(max_length=40, description="Time per sample, like 10s.")] = None,
        aggregate: Literal["mean", "min", "max", "last"] = "mean",
    ) -> Answer:
        """The recent history of a metric, up to its newest sample: at most 200 samples, oldest first.

        Use it to distinguish a spike from a lasting change, and to see the effect of an isolation or a trial. If there
        are more samples they are aggregated, with the step in `step_s`: use `aggregate` min or max for a spike, which a
        mean hides.
        """
        last_s = seconds(last)
        query: dict[str, object] = {"hours": last_s / 3600, "aggregate": aggregate}
        step_s = None if step is None else max(seconds(step), last_s / SAMPLES_MAX)
        answer = cast("History", self._get("telemetry", "history", metric, step=step_s, **query))
        if len(answer["data"]) > SAMPLES_MAX:
            answer = cast("History", self._get("telemetry", "history", metric, step=last_s / SAMPLES_MAX, **query))
        samples = answer["data"][-SAMPLES_MAX:]
        values = [sample["value"] for sample in samples if sample["value"] is not None]
        return {
            "metric": metric,
            "samples": samples,
            "step_s": answer["step_s"],
            "aggregate": answer["aggregate"],
            "first": values[0] if values else None,
            "last": values[-1] if values else None,
            "least": min(values, default=None),
            "greatest": max(values, default=None),
        }

    def anomalies(
        self,
        kpi: Filter = "",
        node: Filter = "",
        severity: AnomalySeverity = "",
        last: Annotated[str | None, Field(max_length=40, description="Only those of this time, like 15m.")] = None,
        limit: Count = 20,
    ) -> Answer:
        """The unusual values since the controller's start, the newest first; `total` counts all that match.

        Each has its KPI, its node if one stands out, severity, score, reason and times. An anomaly is a lead, and the
        controller isolates no node for it: follow it with `history` and `explain`. While `outdated` is set there are no
        measurements, so an empty list does not mean that all is well.
        """
        filters = {"kpi": kpi or None, "node": node or None, "severity": severity or None}
        last_s = None if last is None else seconds(last)
        answer = cast("AnomaliesAnswer", self._get("anomalies", **filters, last_s=last_s, limit=limit))
        return _shortened({name: answer[name] for name in ("total", "outdated", "anomalies")})

    def nodes(self, status: NodeStanding = "", cluster: Filter = "", service: Filter = "", limit: Count = 20) -> Answer:
        """The nodes, the worst by |g| first, each with status and why; `total` counts all that match.

        With the `status` "out" you get all that are out of service.

        |g| (gravity) is how strongly a node pulls the cluster out of coherence; a node above the critical |g| (1.5
        unless configured otherwise) for some ticks is a gravity well, which the controller isolates automatically
        unless a guard forbids it. Do not page through a large plant: filter.
        """
        chosen = {"status": status or None, "cluster": cluster or None, "service": service or None}
        answer = cast("NodesAnswer", self._get("nodes", **chosen, limit=limit))
        return _shortened({"total": answer["total"], "nodes": answer["nodes"]})

    def clusters(self) -> Answer:
        """The clusters, or the groups of a fleet, the worst first, with their isolated, bad and unmeasured nodes.

        If one cluster is worse, look for what its nodes share; otherwise for what all nodes share.
        """
        clusters = self._get("clusters")["clusters"]
        return _shortened({"total": len(clusters), "clusters": clusters})

    def explain(self, subject: Name) -> Answer:
        """Why a node or cluster is, or is not, isolated, a KPI has its status, a proposal waits, or an event happened.

        The subject is a node, a cluster, a KPI, an alert, a proposal's id, or the sequence of an event. For a KPI or an
        alert it has the start of the problem, the actions taken and refused, and what to do.

        `not_done` lists the refused actions, with the guard, the observed value and its limit. Use this before you
        propose or do anything about a node.
        """
        return _shortened({"explanation": self._get("explain", subject)["data"]})

    def proposals(self, status: ProposalStanding = "") -> Answer:
        """The improvement proposals without details, the newest first, at most 50 of them.

        The controller makes proposals from its own evidence; those that are `proposed` wait for a decision. Read it in
        full with `proposal` first.
        """
        proposals: list[ProposalFields] = self._get("proposals", status=status or None)["proposals"]
        lines = [{name: proposal[name] for name in _PROPOSAL_LINE} for proposal in proposals[:PROPOSALS_MAX]]
        return _shortened({"total": len(proposals), "proposals": lines})

    def proposal(self, proposal_id: ProposalId) -> Answer:
        """One proposal in full: change, expected effects and how they were estimated, evidence, commands, anchor.

        `expectation.estimated` false means that the effect was not measured. If `change.settings` is not empty, try its
        `to` values with `backtest_change`.

        An approved proposal has ended once it has an `outcome`, with each KPI's measured change beside the promised
        range. Its status is then verified, kept (without proof), rolled_back, rollback_failed or expired.
        """
        return _shortened({"proposal": self._get("proposals", proposal_id)["proposal"]})

    def journal(self, after: Annotated[int | None, Field(ge=0, le=2**53)] = None, limit: Count = 20) -> Answer:
        """Events of the hash-chained journal, oldest first, each with a sentence and its data.

        Every decision is recorded before its effect, including refused commands and their senders. Without `after` you
        get the newest events, with it those with a higher sequence number: use `next_after` (or the last `seq`).
        """
        tip = self._state()["journal"]["seq"]
        after = max(0, tip - limit) if after is None else after
        answer = cast("JournalAnswer", self._get("journal", after=after, limit=limit))
        page = _shortened({"events": answer["events"]})
        was_cut = len(page["events"]) < len(answer["events"])
        following = page["events"][-1]["seq"] if was_cut else answer["next"]
        return {"events": page["events"], "tip_seq": tip, "next_after": following, "omitted": page["omitted"]}

    def services(self) -> Answer:
        """The services, those with a problem first, with what is wrong and what to do; and what waits for approval.

        A service is a set of servers that do the same work. `mode` says what is done about a bad server: `observe`
        reports it, `approve` waits for a person, `act` isolates it. A QECS cluster has no services.
        """
        services = self._get("services")["services"]
        approvals = self._get("approvals")["approvals"]
        return _shortened({"total": len(services), "services": services, "approvals": approvals})

    def service_report(self, service: ServiceName, last: Duration = "7d") -> Answer:
        """What was done in a service, what acting would have gained, and whether a healthy server was among them.

        Use it to advise on the mode of a service: `avoidable_requests` are bad requests that isolating would have
        avoided, and `healthy` names servers that would have been isolated needlessly.
        """
        return _shortened({"report": self._get("report", service=service, last_s=seconds(last))["data"]})

    def verify_proposal(self, proposal_id: ProposalId) -> Answer:
        """Verify that the controller has written a proposal: compares its document with the hash-chained journal.

        Do this before you recommend or approve a proposal. `proven` means that the chain is intact, that its event at
        the anchor has the anchor's hash, and that a later event has the SHA-256 of this document; `problem` names a
        contradiction. It needs the daemon's data directory on this machine, and changes nothing.
        """
        document: ProposalFields = self._get("proposals", proposal_id)["proposal"]
        answer = {"proven": False, "chain_whole": True, "problem": None}
        answer |= dict.fromkeys(("sha256", "written_seq", "anchor_seq", "events"))
        with closing(open_stored(self._bench.data_dir / DAEMON / JOURNAL)) as journal:
            try:
                proof = prove(bare(document), journal)
            except NotProvenError as contradiction:
                return answer | {"problem": str(contradiction if document.get("intact", True) else document["title"])}
            except BadDataError as broken:
                return answer | {"chain_whole": False, "problem": str(broken)}
        details = {"sha256": proof.sha256, "written_seq": proof.seq, "anchor_seq": proof.anchor, "events": proof.events}
        return answer | {"proven": True} | details

    def backtest_change(self, settings: Settings, context: Context[Any, Any], last: Duration = "15m") -> Answer:
        """Backtest a change of settings: replay the recorded past under both configurations.

        Use it before you recommend or approve a change of settings, with the `to` values of a proposal's
        `change.settings`. It reports which isolations, blocks and trials would have been dropped (`only_before`) or
        added (`only_after`), and what each configuration costs (`exposure_node_s`: bad nodes in service;
        `collateral_node_s`: other nodes isolated). It cannot show how the plant would have reacted, and a quiet
        recording proves nothing: check the totals first. `same_configuration_as_daemon` false means that the daemon
        runs with other settings than `before`. Changes of the plant's parameters cannot be backtested. It changes
        nothing; longer recordings take longer.
        """
        if not self._backtesting.acquire(blocking=False):
            raise ToolError("another backtest is running: wait for its answer, then try again")
        try:
            return self._compare(settings, min(seconds(last), LAST_MAX_S), context)
        finally:
            self._backtesting.release()

    def _compare(self, settings: Mapping[str, object], last_s: float, context: Context[Any, Any]) -> Answer:
        current = configuration.load(self._bench.config_file)
        proposed = configuration.load(self._bench.config_file, _nested(settings), overridden="from `settings`")
        changed = {path: {"before": _value(current, path), "after": _value(proposed, path)} for path in settings}
        if configuration.fingerprint(current) == configuration.fingerprint(proposed):
            raise ToolError("these settings already apply: there is nothing to compare")
        recording = self._recording(current, last_s)
        progress, reference_g = _progress(context, 3 * len(recording.times_s)), current.gravity.critical
        configs = {"before": current, "after": proposed}
        results: list[NamedOutcome]
        if recorded_fleet.is_fleet(recording, self._bench.hints):
            results, _, _ = recorded_fleet.judge(
                recording, configs, reference_g=reference_g, worse=self._bench.hints.worse, progress=progress
            )
            document = recorded_fleet.describe(recording)
        else:
            evidence = Evidence(recording)
            evidence.run(progress=progress)
            results = [
                {
                    "name": name,
                    **replay_nodes(recording, evidence, config, reference_g=reference_g, progress=progress),
                }
                for name, config in configs.items()
            ]
            document = backtest.describe(recording)
        if (reason := backtest.no_verdict({**document, "at": [], "configurations": results})) is not None:
            raise ToolError(f"no verdict: {reason}")
        described: dict[str, Any] = dict(document["recording"])
        unusable = (f"line {bad.line}: {bad.text()}" for bad in recording.bad)
        described["notes"] = [*recording.notes, *unusable][:LISTED_MAX]
        return {
            "recording": {name: described[name] for name in _RECORDING},
            "changed": changed,
            **_differences(*results),
            "same_configuration_as_daemon": self._as_daemon(current),
            "not_applied": document["not_applied"],
        }

    def _recording(self, config: Config, last_s: float) -> Recording:
        source = recorded_plant.resolve_source(self._bench.source or DAEMON, self._bench.data_dir)
        if self._bench.source is None and not Path(source).exists():
            remedy = "start iace mcp with the --data-dir of the daemon, or with --from"
            raise BadDataError(f"no telemetry at {source}: {remedy}")
        recording = recorded_plant.open_source(source, config, last_s=last_s, hints=self._bench.hints)
        if recording.used > VALUES_MAX:
            raise ToolError(f"{source} has more than {VALUES_MAX:,} values in that time: use a shorter `last`")
        ticks = len(recording.times_s)
        if not ticks:
            raise BadDataError(f"{recording.source} is still empty")
        if ticks > TICKS_MAX:
            raise ToolError(f"{ticks} ticks are more than {TICKS_MAX}: use a shorter `last`")
        return recording

    def _as_daemon(self, config: Config) -> bool | None:
        """Whether the daemon runs with `config`, according to its journal; None if unknown."""
        if self._bench.source is not None:
            return None
        try:
            with closing(open_stored(self._bench.data_dir / DAEMON / JOURNAL)) as journal:
                entries = journal.latest([EventKind.RUN_STARTED, EventKind.RESTARTED, EventKind.CONFIG_RELOADED])
                hashes = (_config_hash(entry.event) for entry in entries)
                applied = next(filter(None, hashes), None)
        except IaceError:
            return None
        return None if applied is None else applied == configuration.fingerprint(config)

    def _state(self) -> StateFields:
        state: StateFields = self._get("control", "state")["data"]
        return state

    def _get(self, *path: str, **query: object) -> Json:
        return self._client.get("api", *path, **query)


class ActingTools:
    """The tools that control one daemon, offered only with `--allow-act` and a token.

    Each calls a command of the API, with the same guards as any other client; the API decides whether the token may
    control.
    """

    def __init__(self, client: ApiClient) -> None:
        self._client = client

    def approve_proposal(self, proposal_id: ProposalId, reason: Reason, idempotency_key: Key = None) -> Answer:
        """Approve an improvement proposal that waits for a decision.

        Only after you have read it with `proposal`, proven it with `verify_proposal` and, where it changes settings,
        tried it with `backtest_change`, and only if you are allowed to decide. It cannot be undone.
        """
        return self._send("proposals", proposal_id, "approve", reason=reason, key=idempotency_key)

    def try_parameters(self, parameters: ParameterValues, reason: Reason, idempotency_key: Key = None) -> Answer:
        """Have the controller try your values of parameters, with its guards, its verdict and its rollback.

        `state` lists the parameters with their ranges. A trial takes a few minutes: ask `proposal` with the id in the
        answer until it has an `outcome`, which says what happened to each KPI.
        """
        return self._send("trials", reason=reason, key=idempotency_key, parameters=parameters)

    def reject_proposal(self, proposal_id: ProposalId, reason: Reason, idempotency_key: Key = None) -> Answer:
        """Reject an improvement proposal that waits for a decision; this cannot be undone.

        If you are not sure, leave it waiting: an open proposal does no harm.
        """
        return self._send("proposals", proposal_id, "reject", reason=reason, key=idempotency_key)

    def pause(
        self, duration: Duration, reason: Reason, service: ServiceName | None = None, idempotency_key: Key = None
    ) -> Answer:
        """Pause the controller, or only one service: it starts no new actions for a while, then resumes automatically.

        For planned work on the plant, or when the controller itself seems wrong. While it is paused bad nodes are not
        isolated and nothing heals: keep it as short as possible, and `resume` when you are done.
        """
        fields = {"for_s": seconds(duration), "service": service}
        return self._send("control", "pause", reason=reason, key=idempotency_key, **fields)

    def resume(self, reason: Reason, service: ServiceName | None = None, idempotency_key: Key = None) -> Answer:
        """End a pause early, of everything or of one service. It does not end SAFE_MODE, which only operators may."""
        return self._send("control", "resume", reason=reason, service=service, key=idempotency_key)

    def isolate(
        self, node: NodeName, reason: Reason, duration: Duration | None = None, idempotency_key: Key = None
    ) -> Answer:
        """Stop new requests to a node; its load goes to its peers.

        Rarely needed: the policy isolates confirmed gravity wells automatically, and `explain` shows what prevents it.
        Only use it for evidence that the controller does not have. The same budgets and quorums apply as for the
        policy; a refusal names the guard, and other arguments do not change it. Without `duration` the isolation lasts
        as long as the policy's would. Verify with `nodes`. In SAFE_MODE leave it to the operators, who can override
        unreliable evidence.
        """
        fields = {"node": node, "for_s": None if duration is None else seconds(duration)}
        return self._send("control", "isolate", reason=reason, key=idempotency_key, **fields)

    def restore(self, node: NodeName, reason: Reason, idempotency_key: Key = None) -> Answer:
        """Restore an isolated node, on probation, before its time limit.

        Only after its cause has been repaired: the policy readmits healthy nodes automatically, and a node that still
        looks bad is then exempt from isolation for a while, as the answer says.
        """
        return self._send("control", "restore", reason=reason, node=node, key=idempotency_key)

    def approve_isolation(self, node: NodeName, reason: Reason, idempotency_key: Key = None) -> Answer:
        """Carry out an isolation that waits for approval, as `services` lists them.

        Only if your users leave that decision to you, and after `explain` has shown that the server is bad. All guards
        apply; the server returns automatically once it is healthy.
        """
        return self._send("control", "approve", reason=reason, node=node, key=idempotency_key)

    def start_deployment(
        self, service: ServiceName, duration: Duration, reason: Reason, idempotency_key: Key = None
    ) -> Answer:
        """Announce a deployment: servers of the service that start meanwhile are not isolated.

        For pipelines that judge a new release themselves. Older servers are governed as ever.
        """
        fields = {"service": service, "for_s": seconds(duration)}
        return self._send("control", "deployment", reason=reason, key=idempotency_key, **fields)

    def end_deployment(self, service: ServiceName, reason: Reason, idempotency_key: Key = None) -> Answer:
        """End an announced deployment before its time: all servers are governed again."""
        return self._send("control", "deployment", "end", reason=reason, service=service, key=idempotency_key)

    def _send(self, *path: str, key: str | None, **body: object) -> Answer:
        """Send a command; without a `key` it gets a new one. The answer shows that it has started, not finished.

        Raises:
            ToolError: it is unknown whether the command was executed.
        """
        key = str(uuid.uuid4()) if key is None else key
        try:
            answer = self._client.post("api", *path, body=body, key=key)
        except ApiUnreachableError as error:
            raise ToolError(
                f"{printable(str(error))}. It is unknown whether the command was executed: once the daemon "
                f"answers, call again with the same arguments and idempotency_key {key!r}, which does not execute it "
                "twice"
            ) from error
        return {**{name: answer[name] for name in _ANSWERED if name in answer}, "idempotency_key": key}


def _progress(context: Context[Any, Any], total: int) -> Callable[[float], None]:
    """Report a backtest's progress to a client that requests it, so that it keeps waiting; called for each row."""
    done = 0

    def count(_at: float) -> None:
        nonlocal done
        done += 1
        if done % REPORTED_EVERY_TICKS == 0:
            anyio.from_thread.run(context.report_progress, done, total)

    return count


def _nested(settings: Mapping[str, object]) -> dict[str, dict[str, object]]:
    """The settings by section, as `configuration.load` expects them.

    Raises:
        ToolError: a section is not one of `SECTIONS`.
    """
    for path in settings:
        section, *keys = path.split(".")
        if section not in SECTIONS or len(keys) != (2 if section == "kpi" else 1):
            raise ToolError(
                f"{path[:80]!r} is not a setting that a backtest can change: write section.key, or "
                f"kpi.NAME.healthy, with a section out of {', '.join(SECTIONS)}"
            )
    return nested({tuple(path.split(".")): value for path, value in settings.items()})


def _value(config: Config, path: str) -> object:
    """A setting's value; limits that are not configured come from the catalogue."""
    section, *keys = path.split(".")
    if section == "kpi":
        kpi = config.catalogue()[keys[0]]
        return None if kpi.alert_limit is None else getattr(kpi.alert_limit, keys[1])
    return configuration.values(config)[section][keys[0]]


def _differences(before: NamedOutcome, after: NamedOutcome) -> Answer:
    """The verdict, and for each configuration its cost, its totals, and the decisions that only it would have taken."""
    compared = backtest.compare([before, after])
    answer: Answer = {"verdict": compared["verdict"]}
    sides = zip(("before", "after"), compared["sides"], (before, after), (after, before), strict=True)
    for name, costs, result, other in sides:
        other_decisions = {_identity(decision) for decision in other["decisions"]}
        decisions = [decision for decision in result["decisions"] if _identity(decision) not in other_decisions]
        answer |= {
            f"cost_node_s_{name}": costs["cost_node_s"],
            f"totals_{name}": result["totals"],
            f"only_{name}": [_decision(decision) for decision in decisions[:LISTED_MAX]],
            f"only_{name}_total": len(decisions),
        }
    return answer


def _identity(decision: Mapping[str, Any]) -> tuple[float, str, str]:
    return decision["at_s"], decision["kind"], decision["subject"]


def _config_hash(event: Event) -> str | None:
    if is_a(event, ev.ConfigReloaded):
        return event.data["sha256"]
    return event.data.get("config_sha256") if is_a(event, ev.Beginning) else None


def _decision(decision: Mapping[str, Any]) -> Answer:
    data = decision["data"]
    reason = data.get("reason") or data.get("guard") or data.get("direction") or ""
    fields = {name: decision[name] for name in ("at_s", "kind", "subject")}
    return {**fields, "reason": reason if isinstance(reason, str) else json.dumps(reason)}


def _kpi(kpi: Metric, current: Current) -> Answer:
    """A KPI with its value, limits and status."""
    value = current.get(kpi["name"])
    limits = kpi["limits"]
    status: str = "no limit" if value is not None else KpiStatus.UNKNOWN.value
    if limits is not None:
        limit = Limit(Side(limits["side"]), limits["healthy"], limits["critical"])
        status = limit.status(value if isinstance(value, int | float) else float("nan")).value
    if current.get("outdated") and status == KpiStatus.HEALTHY:
        status = KpiStatus.UNKNOWN.value
    answer = {"name": kpi["name"], "value": value, "unit": kpi["unit"], "status": status, "help": kpi["help"]}
    return {**answer, **(limits or dict.fromkeys(("side", "healthy", "critical")))}


def _shortened(document: Mapping[str, object]) -> Answer:
    """An object, shortened because every answer uses part of an agent's context.

    Only long values are shortened, at their end. `omitted` has the number of omitted items, or characters of a text, by
    path.
    """
    omitted: dict[str, int] = {}
    remaining = CHARACTERS_MAX

    def cut(value: Any, path: str, depth: int) -> Any:  # noqa: ANN401 - any JSON value
        """`value`, or as much of it as fits."""
        nonlocal remaining
        remaining -= _VALUE_CHARACTERS
        if not isinstance(value, str | dict | list):
            return value
        result: Any
        if isinstance(value, str):
            result = value[: max(0, min(TEXT_MAX, remaining))]
            remaining -= len(result)
        else:
            result = type(value)()
            for name, child in value.items() if isinstance(value, dict) else enumerate(value):
                if len(result) >= ITEMS_MAX or depth >= DEPTH_MAX or remaining <= 0:
                    break
                if isinstance(value, dict):
                    remaining -= len(str(name))
                    result[name] = cut(child, f"{path}.{name}".lstrip("."), depth + 1)
                    continue
                omitted_before = dict(omitted)
                shortened = cut(child, f"{path}[{name}]", depth + 1)
                if remaining <= 0 and result:  # lists only have whole items, except for a single long one
                    omitted.clear()
                    omitted.update(omitted_before)
                    break
                result.append(shortened)
        if len(result) < len(value) and len(omitted) < ITEMS_MAX:
            omitted[path or "."] = len(value) - len(result)
        return result

    return {**cut(document, "", 0), "omitted": omitted}
