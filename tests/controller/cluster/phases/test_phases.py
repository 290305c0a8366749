"""The checks of the phases, each with plants and observations that make it fail."""

import math
from contextlib import nullcontext
from dataclasses import replace
from itertools import accumulate, count, repeat
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from governed_fleet import SIZE, GoverningFleet, NamedFleet
from virtual_fleet import ServerFault, VirtualFleet

from controller.cluster.ledger import check_results, history_reader
from controller.cluster.ledger.chain_audit import ChainAudit, Claim
from controller.cluster.ledger.replicas import Replicas
from controller.cluster.phases import field_security as field, ledger_stress, transaction_security as transactions
from controller.cluster.phases.initialization import JUDGED_KPIS, _require_size
from controller.cluster.plants.embedded import EmbeddedPlant
from controller.cluster.support import has_done_harm
from controller.config import loader
from controller.config.settings import Config
from controller.fleet import phases as fleet
from controller.loop.phases import session as initialization
from controller.loop.phases.checks import can_go_on_unchecked
from controller.loop.phases.session import Session, caught_up, settle, until
from controller.loop.system_kind import system_of
from controller.proposals import improvement
from controller.runtime.clock import VirtualClock
from controller.runtime.plant import CommitAnswer, LedgerState, LedgerTip, PlantInfo
from controller.simulation.world import reading_of
from metrics.errors import ConfigInvalidError, PlantUnavailableError, StoreFailedError
from metrics.fleet.assessor import FleetAssessor
from metrics.kpi import CATALOGUE, KpiStatus
from metrics.observation import Capability, Topology
from state.action import Pause, Resume
from state.exit_codes import CheckResult, CheckStatus, PhaseResult, PhaseVerdict
from state.governor_inputs import CorrectionsClosed, CorrectionsOpened, ProbeEnded, ProbeIntended
from state.journal.records import PauseRecord, ServiceRecord
from state.machine.event import Event, EventKind, Phase
from state.operator_commands import PAUSE_MAX_S
from testbed.real.fleet_nodes import errors, seen as seen_fleet

EVERYTHING = frozenset(Capability)
TOPOLOGY = Topology(
    nodes=tuple(f"n{i}" for i in range(6)),
    clusters=("c0", "c1"),
    cluster_of=np.array([0, 0, 0, 1, 1, 1], dtype=np.int32),
)
TIP = LedgerTip(7, "aa" * 32)


class Loop:
    """What checks read of the loop, and a governor without a memory."""

    def __init__(self, *, active=(True,) * 6, gravity=(0.2,) * 6, recorded=(), out=(), phase=Phase.GOVERNING):
        self.topology = TOPOLOGY
        reading = reading_of(0, np.array(gravity), np.isfinite(gravity), 1)
        self.assessment = SimpleNamespace(active=np.array(active), topology=TOPOLOGY, findings=reading)
        self.now_s = 0.0
        self.backlog = 0
        nodes = dict.fromkeys(recorded)
        self.governor = SimpleNamespace(
            state=SimpleNamespace(nodes=nodes, out_of_service=lambda: set(out), phase=phase, intents={}, open_trials=[])
        )
        state = self.governor.state
        state.is_isolated = state.is_out = lambda node: node in out
        state.has_pending_step = lambda _: False


def session_of(*, capabilities=EVERYTHING, real_time=False, interval_s=0.0, plant=None, loop=None, **changes):
    info = PlantInfo("test", "test 1", capabilities, None, real_time=real_time, interval_s=interval_s)
    catalogue = {
        "config": Config(),
        "plant": plant,
        "info": info,
        "loop": loop or Loop(),
        "record": SimpleNamespace(catalogue=CATALOGUE, refusals={}),
        "store": None,
        "writer": None,
        "console": Mock(),
        "dry_run": False,
        "run_id": "test",
    }
    return Session(**catalogue | changes)


def seen(tick, kpis=None, *, plant_time_s=None, received_s=None, gravity=None, persistent=KpiStatus.HEALTHY):
    """One tick as a check gets to see it."""
    verdicts = {
        name: SimpleNamespace(value=value, status=persistent, persistent=persistent)
        for name, value in (kpis or {}).items()
    }
    reading = active = None
    if gravity is not None:
        reading = reading_of(0, np.array(gravity), np.isfinite(gravity), 1)
        active = np.ones(len(gravity), dtype=bool)
    at_s = float(tick)
    observation = SimpleNamespace(
        reported_gravity=None,
        tick=tick,
        plant_time_s=at_s if plant_time_s is None else plant_time_s,
        received_s=at_s if received_s is None else received_s,
        kpis=kpis or {},
    )
    return SimpleNamespace(
        observation=observation,
        assessment=SimpleNamespace(kpis=verdicts, findings=reading, active=active, unpublished=frozenset()),
    )


def waited(generator, ticks=None):
    """Feed ticks to a waiting generator, by default 10,000 empty ones; what it returned."""
    try:
        next(generator)
        for tick in ticks or repeat(None, 10_000):
            generator.send(tick)
    except StopIteration as finished:
        return finished.value
    raise AssertionError("it never ended")


@pytest.mark.parametrize(("sizes", "refused"), [([4], True), ([5], False), ([3, 3], False), ([7, 2], True)])
def test_a_plant_too_small_to_isolate_anybody_is_refused(sizes, refused):
    """The minimum is five nodes, and three per cluster; a plant that is only observed may have fewer."""
    loop, nodes = Loop(), tuple(f"n{i}" for i in range(sum(sizes)))
    loop.topology = Topology(nodes, ("c0", "c1")[: len(sizes)], np.repeat(range(len(sizes)), sizes))
    with pytest.raises(ConfigInvalidError, match="in the smallest cluster") if refused else nullcontext():
        _require_size(session_of(loop=loop))
    _require_size(session_of(loop=loop, capabilities=frozenset({Capability.NODES})))


@pytest.mark.parametrize(
    ("status", "verdict"),
    [
        ("passed", "passed"),
        ("skipped", "skipped"),
        ("inconclusive", "skipped"),
        ("error", "undecided"),
        ("failed", "failed"),
    ],
)
def test_an_accepted_check_may_stay_without_a_result(status, verdict):
    """Its failure or error still counts, and a phase without any result has not passed."""
    session = session_of(config=loader.load(None, {"plant": {"accept_unchecked": ["ledger.*"]}}))
    check = session.apply_acceptance(CheckResult("ledger.chain", CheckStatus(status), ""))
    assert PhaseResult(Phase.PHASE_II, (check,)).verdict == verdict


@pytest.mark.parametrize("name", ["ledger.probes", "plant.answers"])
def test_only_checks_that_can_be_left_out_are_accepted(name):
    """The error lists them."""
    with pytest.raises(ConfigInvalidError, match=r"accept_unchecked.*ledger\.probe\.overdraft"):
        loader.load(None, {"plant": {"accept_unchecked": [name]}})


class Store:
    def __init__(self, values):
        self.values = values

    def range(self, series, _start, _end):
        value = self.values.get(series, math.nan)
        return [] if math.isnan(value) else [SimpleNamespace(value=value)]


def writer(error=None):
    def flush(*, must_succeed):
        assert must_succeed
        if error:
            raise error

    return SimpleNamespace(flush=flush, accounts=lambda: SimpleNamespace(written=9, buffered=0))


PASSED, SKIPPED, INCONCLUSIVE, ERROR, FAILED = CheckStatus


def stream(*times_s, ticks=None, interval_s=0.0, **session):
    """The check of a stream whose ticks have these plant times, or were received then by a plant in real time."""
    numbers, name = ticks or range(len(times_s)), "received_s" if interval_s else "plant_time_s"
    times = [{} for _ in numbers] if ticks else [{name: at_s} for at_s in times_s]
    items = [seen(tick, **time) for tick, time in zip(numbers, times, strict=True)]
    return initialization.stream(session_of(real_time=interval_s > 0, interval_s=interval_s, **session), items)


def every(cadence_s):
    """Ten ticks at this cadence of a plant that announces one a second."""
    return stream(*(tick * cadence_s for tick in range(10)), interval_s=1.0)


def batches(*batches):
    """So many ticks were received at each of these times, of a plant that ticks five times a second."""
    return stream(*(at_s for ticks, at_s in batches for _ in range(ticks)), interval_s=0.2)


def round_trip(error=None, **stored):
    """The check of what the store gives back for three KPIs, the last of which was unknown."""
    session = session_of(store=Store({f"kpi.{name}": value for name, value in stored.items()}), writer=writer(error))
    last = seen(5, {"coherence": 0.96, "gas": 0.97, "rsi": math.nan})
    return initialization.round_trip(session, last, JUDGED_KPIS)


def gas(persistent):
    return initialization.within_limits(session_of(), seen(5, {"gas": 0.97}, persistent=persistent), "gas")


def fork(**tips):
    state = LedgerState(TIP, 1, 1, 1, tips)
    plant = SimpleNamespace(ledger=lambda: state, blocks=lambda *_: [])
    return Replicas({TIP.height: TIP.hash}).check_forks(plant, state)


def entropy(spikes):
    values = [0.01, -0.01, 0.01][:spikes] + [0.0001] * 20
    return transactions._entropy(session_of(), [seen(i, {"delta_entropy": value}) for i, value in enumerate(values)])


def unpublished(check):
    return check(session_of(), [seen(1), seen(2, {"delta_entropy": math.nan, "action_cost": math.nan})])


def steady(*values):
    return field._stability(session_of(), [seen(i, {"coherence": value}) for i, value in enumerate(values)])


def gravity(*values, **session):
    return field._distribution(session_of(**session), [seen(i, gravity=values) for i in range(10)])


def gating(**session):
    return waited(field._gating(session_of(**session)))


def corrections(*unhealthy, **session):
    return waited(improvement._corrections(session_of(**{"loop": Loop(phase=Phase.PHASE_IV)} | session), unhealthy))


def modules(capabilities):
    """The check of a plant whose ledger does not answer."""
    ledger = Mock(side_effect=PlantUnavailableError("no answer within 2 s"))
    plant = SimpleNamespace(isolated=frozenset, parameters=lambda: None, ledger=ledger)
    return initialization.modules(session_of(plant=plant, capabilities=capabilities))


@pytest.mark.parametrize(
    ("check", "status", "text"),
    [
        # Ticks follow one another without a gap, in time that advances; a clock may be set back once.
        (lambda: stream(ticks=[1, 2, 3, 4, 5]), PASSED, ""),
        (lambda: stream(ticks=[1, 2, 4, 5, 6]), FAILED, "1 gaps in 4 steps"),
        (lambda: stream(1.0, 2.0, 2.0, 3.0), PASSED, ""),
        (lambda: stream(1.0, 2.0, 2.0, 1.5, 3.0), FAILED, "plant time did not advance 2 times"),
        # A real plant ticks as announced, within a factor of three.
        (lambda: every(1.0), PASSED, ""),
        (lambda: every(4.0), FAILED, ""),
        (lambda: every(0.2), FAILED, ""),
        # Ticks that arrive in one batch, because the controller was late, still count as regular.
        (lambda: batches((20, 0.0)), PASSED, ""),
        (lambda: batches((5, 0.0), (30, 6.0), (1, 6.1)), PASSED, ""),
        # Telemetry reads back as it was written, and what was unknown is not there.
        (lambda: round_trip(coherence=0.96, gas=0.97, rsi=math.nan), PASSED, ""),
        (lambda: round_trip(coherence=0.96, gas=0.9700001), FAILED, "gas"),
        (lambda: round_trip(coherence=0.96, gas=0.97, rsi=0.5), FAILED, "rsi"),
        (lambda: round_trip(StoreFailedError("disk full")), ERROR, "disk full"),
        # KPIs are judged by the state that persists.
        (lambda: gas(KpiStatus.HEALTHY), PASSED, ""),
        (lambda: gas(KpiStatus.WARNING), FAILED, ""),
        (lambda: gas(KpiStatus.UNKNOWN), INCONCLUSIVE, ""),
        (lambda: initialization.within_limits(session_of(), seen(5), "rsi"), INCONCLUSIVE, ""),
        # Every node has the same tip of the chain.
        (lambda: fork(a=TIP, b=TIP), PASSED, ""),
        (lambda: fork(a=TIP, b=LedgerTip(7, "cc" * 32)), FAILED, "b"),
        (fork, INCONCLUSIVE, ""),
        # Entropy may exceed its limit in two ticks, with either sign.
        (lambda: entropy(2), PASSED, ""),
        (lambda: entropy(3), FAILED, ""),
        (lambda: unpublished(transactions._entropy), SKIPPED, "publishes no"),
        (lambda: unpublished(transactions._action_cost), SKIPPED, "publishes no"),
        # Coherence is high and steady; if it is mostly unknown, that is not decided.
        (lambda: steady(*[0.96, 0.95] * 30), PASSED, ""),
        (lambda: steady(*[0.96] * 31 + [0.89] * 29), FAILED, ""),  # 0.89 is not far, but the spread is too large
        (lambda: steady(*[0.89] * 60), FAILED, ""),
        (lambda: steady(*np.linspace(0.91, 0.995, 60)), PASSED, ""),
        (lambda: steady(*np.linspace(0.88, 0.99, 60)), PASSED, ""),
        (lambda: steady(*[0.99] * 30 + [0.93] * 30), PASSED, ""),
        (lambda: steady(*[0.99, 0.93] * 30), PASSED, ""),
        (lambda: steady(*[0.99, 0.96, 0.86] * 20), FAILED, "fell from 0.990 to 0.860"),
        (lambda: steady(*np.linspace(0.995, 0.91, 60)), FAILED, "keeps falling"),
        (lambda: steady(*[math.nan] * 31 + [0.96] * 29), INCONCLUSIVE, ""),
        # The gravity field has a low median and hardly any well.
        (lambda: gravity(*[0.2] * 50), PASSED, ""),
        (lambda: gravity(*[0.5] * 50), FAILED, ""),
        (lambda: gravity(*[0.2] * 49, 3.0), FAILED, ""),
        (lambda: gravity(*[math.nan] * 50), INCONCLUSIVE, ""),
        (lambda: gravity(capabilities=frozenset({Capability.COMMIT})), SKIPPED, "cannot compare or isolate"),
        # A test fault is injected only where that is possible and allowed.
        (lambda: gating(loop=Loop(recorded=TOPOLOGY.nodes)), INCONCLUSIVE, "none is left"),
        (lambda: gating(capabilities=EVERYTHING - {Capability.FAULTS}), SKIPPED, "does not offer faults"),
        (lambda: gating(config=Config(plant={"allow_fault_injection": False})), SKIPPED, "--allow-fault-injection"),
        (lambda: gating(dry_run=True), SKIPPED, "a dry run does not"),
        # Parameters are corrected only if a KPI needs it, and not in a dry run.
        (lambda: corrections("gas", loop=Loop(phase=Phase.SAFE_MODE)), SKIPPED, "nothing is changed in SAFE_MODE"),
        (lambda: corrections("gas", capabilities=frozenset()), SKIPPED, "offers no parameters"),
        (lambda: corrections("gas", dry_run=True), SKIPPED, "left to operators"),
        (lambda: corrections("gas", config=Config(healing={"auto_apply": False})), SKIPPED, "left to operators"),
        (lambda: corrections("gas", config=Config(healing={"enabled": False})), SKIPPED, "left to operators"),
        (lambda: corrections(dry_run=True), PASSED, "nothing to correct"),
        (corrections, PASSED, "nothing to correct"),
        # Too few values cannot fail a check, so they do not pass it either.
        (lambda: gravity(0.2, *[math.nan] * 49), INCONCLUSIVE, "only"),
        (lambda: transactions._entropy(session_of(), [seen(1, {"delta_entropy": 0.5})]), INCONCLUSIVE, "only 1 of"),
        (lambda: check_results.claim_result(ChainAudit(blocks=9, bodies=1), Claim.ROOTS), INCONCLUSIVE, "no block"),
        # Every module that the plant offers is called once.
        (lambda: modules(EVERYTHING), FAILED, "ledger offline: no answer within 2 s"),
        (lambda: modules(EVERYTHING - {Capability.LEDGER}), PASSED, "online"),
        # The action cost is judged by its mean.
        (lambda: transactions._action_cost(session_of(), [seen(1, {"action_cost": 0.03})]), PASSED, "I_eff 0.0300"),
        (lambda: transactions._action_cost(session_of(), [seen(1, {"action_cost": 0.07})]), FAILED, "I_eff 0.0700"),
    ],
)
def test_a_check_judges_what_it_observes(check, status, text):
    """It passes, fails, or decides nothing, and names the problem."""
    result = check()
    assert result.status is status, result.message
    assert text in result.message


@pytest.mark.parametrize(("slow", "status"), [(15, PASSED), (1000, FAILED)])
def test_a_plant_that_ticks_wrongly_gets_some_further_looks(slow, status):
    """A short delay is tolerated; a plant that is still too slow after twenty observations fails."""
    session = session_of(real_time=True, interval_s=0.2)
    seen_so_far = [seen(tick, received_s=float(tick)) for tick in range(10)]
    times_s = accumulate((1.0 if tick < slow else 0.2 for tick in range(10, 1000)), initial=9.0)
    ticks = [seen(tick, received_s=at_s) for tick, at_s in enumerate(times_s, start=9)][1:]
    further = waited(settle(session, seen_so_far), ticks)
    assert len(further) <= 20
    assert initialization.stream(session, seen_so_far + further).status is status


@pytest.mark.parametrize(
    ("daemon", "status", "counts"),
    [(False, FAILED, True), (True, FAILED, False), (True, INCONCLUSIVE, True), (True, PASSED, True)],
)
def test_what_governing_cures_keeps_no_daemon_from_governing(daemon, status, counts):
    """A KPI outside its limits fails a run; a daemon reports it and continues, but never without evidence."""
    check = session_of(daemon=daemon).may_recover(CheckResult("kpi.gas", status, "as it is"))
    assert (check.status, check.only_reported) == (status, not counts)


@pytest.fixture
def embedded():
    plant = EmbeddedPlant(10, seed=1, clock=VirtualClock())
    for _ in range(20):
        plant.observe(1.0)
    return plant


def test_a_live_ledger_is_audited_in_pages(embedded, monkeypatch):
    """The whole chain is read page by page, up to the tip."""
    monkeypatch.setattr(history_reader, "PAGE_BLOCKS", 7)
    results = waited(transactions._audits(session_of(plant=embedded)))
    assert {result.name for result in results if result.status is not PASSED} == {"ledger.repeats"}  # only ticks
    assert results[0].evidence["blocks"] == 21


def test_a_long_audit_lets_ticks_pass_where_others_wait(embedded, monkeypatch):
    """A daemon's audit reads one page per tick if pages are slow, and ends at the tip with which it began."""
    monkeypatch.setattr(history_reader, "PAGE_BLOCKS", 7)
    loop, read = Loop(), []
    plant = SimpleNamespace(
        ledger=embedded.ledger,
        balance=embedded.balance,
        blocks=lambda *page: (read.append(page[0]), embedded.blocks(*page))[1],
    )
    audit = transactions._audits(session_of(plant=plant, loop=loop, turn_s=-1.0, daemon=True))
    for pages in range(3):
        next(audit)
        assert read == [0, 7, 14][:pages]
        loop.backlog = 2  # ticks that came meanwhile are taken in before the next page is read
        next(audit)
        assert read == [0, 7, 14][:pages]
        loop.backlog = 0
        embedded.observe(1.0)
    results = waited(audit)
    assert {result.name for result in results if result.status is not PASSED} == {"ledger.repeats"}  # only ticks
    assert results[0].evidence["blocks"] == 21


def test_a_chain_with_a_hole_fails(embedded):
    """A block that is missing between two others is caught; short pages and a replica that lags are no hole."""

    def without_block_5(start, _limit):
        return [block for block in embedded.blocks(start, 100) if block["header"]["height"] != 5][:5]

    for blocks, status, text in (
        (lambda start, limit: embedded.blocks(start, limit)[:3], PASSED, "heights 0 to 20"),
        (lambda start, _: embedded.blocks(start, 5) if start < 5 else [], PASSED, "heights 0 to 4"),
        (without_block_5, FAILED, "block 5: states height 6"),
    ):
        plant = SimpleNamespace(ledger=embedded.ledger, balance=embedded.balance, blocks=blocks)
        chain = waited(transactions._audits(session_of(plant=plant, daemon=True)))[0]
        assert chain.status is status
        assert text in chain.message


def test_a_ledger_that_does_not_answer_leaves_every_claim_open():
    """No answer is an error of each audit, never a pass."""
    results = waited(
        transactions._audits(session_of(plant=SimpleNamespace(ledger=Mock(side_effect=PlantUnavailableError("gone")))))
    )
    assert {result.status for result in results} == {ERROR}
    assert {result.name for result in results} == set(check_results.LEDGER_CHECKS)
    assert all(result.required for result in results)


@pytest.mark.parametrize(
    ("loop", "target"),
    [
        (Loop(), "n5"),
        (Loop(recorded=("n5",)), "n4"),
        (Loop(gravity=(0.2, 0.2, 0.2, 0.2, 0.8, math.nan)), "n3"),
        (Loop(active=(True, True, True, True, False, True)), "n2"),
        (Loop(active=(True, False, True, True, False, True)), "n5"),
        (Loop(recorded=TOPOLOGY.nodes), None),
    ],
)
def test_the_dissonance_befalls_a_good_node_of_a_whole_cluster(loop, target):
    """The probe avoids faulty or recorded nodes, and clusters with an isolated node, if it can."""
    assert field._target(session_of(loop=loop)) == target


def test_a_probed_node_that_leaves_decides_nothing():
    """It may leave the plant before it can be isolated."""
    loop = Loop()
    loop.governor.state.epoch = 1
    loop.submit = lambda _: None

    def leave(_fault, **_):
        loop.topology = Topology(TOPOLOGY.nodes[:5], TOPOLOGY.clusters, TOPOLOGY.cluster_of[:5])

    plant = SimpleNamespace(inject=leave, clear=lambda *_, **__: None)
    result = waited(field._gating(session_of(loop=loop, plant=plant)), repeat(seen(1, {"coherence": 0.96})))
    assert result.status is INCONCLUSIVE
    assert "n5, which had an injected dissonance, has left the plant" in result.message


@pytest.mark.parametrize(
    ("isolated_after", "undone", "recovered_after", "status"),
    [(9, True, 5, PASSED), (None, True, 5, FAILED), (9, False, None, FAILED), (9, True, None, FAILED)],
)
def test_gating_needs_the_isolation_the_return_and_the_recovery(isolated_after, undone, recovered_after, status):
    """The message names the step that is missing, and no other."""
    result = field._judge(session_of(), "n5", isolated_after, undone=undone, recovered_after=recovered_after)
    assert result.status is status
    named = [text in result.message for text in ("not isolated", "not restored", "did not recover")]
    assert named == [isolated_after is None, not undone, undone and recovered_after is None]


def test_a_dissonance_that_cannot_be_injected_leaves_no_open_probe():
    """Otherwise the next start would try to undo it."""
    loop, submitted = Loop(), []
    loop.governor.state.epoch, loop.submit = 1, submitted.append
    plant = SimpleNamespace(inject=Mock(side_effect=PlantUnavailableError("gone")))
    assert waited(field._gating(session_of(loop=loop, plant=plant))).status is ERROR
    assert [type(stimulus) for stimulus in submitted] == [ProbeIntended, ProbeEnded]


def corrected(events, *, healthy_from=math.inf):
    """Phase IV corrects `gas`; `events` changes the state at some ticks. Returns its result, and its last tick."""
    loop, submitted, ticks = Loop(phase=Phase.PHASE_IV), [], [0]
    state, record = loop.governor.state, SimpleNamespace(events=[])
    state.trials, state.exhausted_until_s, state.all_groups = 0, 0.0, [state]
    loop.unhealthy = lambda **_: ("gas",) * (ticks[0] < healthy_from)
    loop.submit = lambda stimulus: submitted.append((type(stimulus), ticks[0]))

    def observed():
        for ticks[0] in count(1):
            change = events.get(ticks[0], {})
            if isinstance(change, Event):
                record.events.append(SimpleNamespace(event=change))
            else:
                vars(state).update(change)
            yield SimpleNamespace(assessment=SimpleNamespace(unhealthy=loop.unhealthy))

    result = waited(improvement._corrections(session_of(loop=loop, record=record), ("gas",)), observed())
    assert [kind for kind, _ in submitted] == [CorrectionsOpened, CorrectionsClosed]
    return result, submitted[1][1], ticks[0]


@pytest.mark.parametrize(
    ("events", "healthy_from", "closed_at"),
    [
        ({}, 7, 7),
        ({2: {"phase": Phase.HEALING}, 20: {"phase": Phase.PHASE_IV}}, 7, 20),
        ({9: {"exhausted_until_s": 100.0}}, math.inf, 9),
        ({9: {"phase": Phase.SAFE_MODE}}, math.inf, 9),
        ({}, math.inf, improvement.CORRECTION_TICKS_MAX),
    ],
    ids=["healthy", "a trial is open", "nothing is left to try", "safe mode", "time limit"],
)
def test_corrections_end_when_no_further_one_can_help(events, healthy_from, closed_at):
    """A KPI that is still outside its limit then gets some ticks to follow the last correction."""
    result, closed, ended = corrected({1: {"trials": 1}, **events}, healthy_from=healthy_from)
    assert (result.status, closed, ended > closed) == (PASSED, closed_at, healthy_from > closed_at)


def test_corrections_do_not_pass_without_a_trial():
    """Nothing has shown that the cluster takes one."""
    assert corrected({})[0].status is SKIPPED


def test_lost_kpis_are_no_recovery():
    """After the test fault, the limits must be seen to hold."""
    assert (
        waited(
            field._until_healthy(["coherence"]), repeat(seen(1, {"coherence": math.nan}, persistent=KpiStatus.UNKNOWN))
        )
        is None
    )


def test_a_refused_correction_fails_its_check():
    """The message has the plant's reason."""
    result, *_ = corrected({3: Event(EventKind.ACTION_REFUSED, 3.0, {"reason": "read only"})}, healthy_from=5)
    assert (result.status, result.required, "read only" in result.message) == (FAILED, False, True)


@pytest.mark.parametrize(("fault", "status"), [(None, PASSED), ("refuses one", FAILED), ("loses a token", FAILED)])
def test_the_stress_test_counts_every_token(embedded, monkeypatch, fault, status):
    """Its account is empty afterwards, also if the ledger has failed."""
    monkeypatch.setattr(ledger_stress, "STRESS_TRANSACTIONS", 20)
    loop = Loop()
    loop.topology = loop.assessment.topology = replace(TOPOLOGY, nodes=tuple(f"node-{n:04}" for n in range(6)))

    def commit(transaction):
        is_hit = transaction["id"] == "stress/7"
        answer = embedded.commit({**transaction, "amount": 21} if is_hit and fault == "loses a token" else transaction)
        return CommitAnswer(400, "REJECTED", {}) if is_hit and fault == "refuses one" else answer

    plant = SimpleNamespace(commit=commit, balance=embedded.balance)
    assert waited(ledger_stress.stress(session_of(plant=plant, loop=loop), "stress")).status is status
    assert embedded.balance("stress") == 0


class Unreliable:
    """A ledger that moves `factor` times each amount, and shows its balances `lag` requests late."""

    def __init__(self, plant, factor=1, lag=0):
        self.info = plant.info
        self.sent = []
        self._plant = plant
        self._factor = factor
        self._lag = lag
        self._shown = {}

    def commit(self, transaction):
        self.sent.append(transaction["id"])
        return self._plant.commit(transaction)

    def balance(self, account):
        balances = self._shown.setdefault(account, [0] * self._lag)
        balances.append(self._plant.balance(account) * self._factor)
        return balances.pop(0)


def live_checks(plant):
    loop = Loop()
    loop.submit = Mock()
    loop.topology = loop.assessment.topology = replace(TOPOLOGY, nodes=tuple(f"node-{n:04}" for n in range(6)))
    session = session_of(plant=plant, loop=loop, config=Config(plant={"allow_probes": True}))
    return waited(transactions._live_ledger(session))


def test_nothing_is_sent_after_a_probe_has_moved_too_much(embedded):
    """That includes the stress test and the repayment, and only a person may ask for new probes."""
    ledger = Unreliable(embedded, factor=1000)
    good, *others = live_checks(ledger)
    assert ledger.sent == ["probe/test/good-0"]
    assert has_done_harm(good)
    assert {check.status for check in others} == {INCONCLUSIVE, SKIPPED}


@pytest.mark.parametrize(("lag", "statuses"), [(4, {PASSED}), (1000, {INCONCLUSIVE, SKIPPED})])
def test_balances_that_lag_fail_no_probe(embedded, lag, statuses):
    """The probes wait for them, and have no result if that takes too long."""
    assert {check.status for check in live_checks(Unreliable(embedded, lag=lag))} == statuses


def test_the_probes_are_journaled_and_their_tokens_returned(embedded):
    """The journal has their intent before the first transaction, so that a crash leaves a trace."""
    loop, balances = Loop(), []
    loop.submit = lambda stimulus: balances.append((type(stimulus), embedded.balance("node-0001")))
    config = Config(plant={"probe_sender": "node-0001", "allow_probes": True})
    session = session_of(plant=embedded, loop=loop, config=config, capabilities=EVERYTHING - {Capability.NODES})
    before = embedded.balance("node-0001")
    assert {check.status for check in waited(transactions._live_ledger(session))} == {PASSED}
    assert balances == [(ProbeIntended, before), (ProbeEnded, before - 9)]  # what two payments burn


@pytest.mark.parametrize(("coherence", "unhealthy"), [(0.89, ()), (0.96, ("gas",))])
def test_an_unhealthy_cluster_gets_no_dissonance(coherence, unhealthy):
    """The session has no plant, so an injection would raise an error."""
    loop = Loop()
    loop.unhealthy = lambda: unhealthy
    result = waited(field.field(session_of(loop=loop)), repeat(seen(1, {"coherence": coherence}, gravity=[0.2] * 6)))
    assert (result.checks[-1].name, result.checks[-1].status) == ("field.gating", SKIPPED)


@pytest.mark.parametrize(
    "session",
    [
        {"capabilities": EVERYTHING - {Capability.COMMIT}},
        {"dry_run": True},
        {"config": Config(plant={"allow_probes": False})},
    ],
)
def test_no_token_moves_without_permission(session):
    """The session has no plant, so any transaction would raise an error."""
    assert {check.status for check in waited(transactions._live_ledger(session_of(**session)))} == {SKIPPED}


@pytest.mark.parametrize(
    ("factor", "status", "counts"), [(0.5, PASSED, True), (1.5, FAILED, False), (2.5, FAILED, True)]
)
def test_a_slight_excess_of_entropy_is_left_to_governing(factor, status, counts):
    """From twice its limit on, it fails the phase."""
    value = factor * CATALOGUE["delta_entropy"].limit.healthy
    result = transactions._entropy(session_of(), [seen(tick, {"delta_entropy": value}) for tick in range(5)])
    assert (result.status, not result.only_reported) == (status, counts)


def test_waiting_counts_the_ticks():
    """`until` returns the number of ticks, 0 if the condition already holds, and has a time limit."""
    ticks_made = iter(range(100))
    assert waited(until(session_of(), lambda: True, 5)) == 0
    assert waited(until(session_of(), lambda: next(ticks_made) == 4, 10)) == 4
    assert waited(until(session_of(), lambda: False, 5)) is None


def test_ticks_from_before_do_not_count_on_a_real_plant():
    """A backlog that a slow check has left behind is taken in first, and only then does the patience begin to run."""
    loop = Loop()
    session = session_of(loop=loop, real_time=True)
    lived = []

    def backlog(tick):
        lived.append(tick)
        loop.backlog = max(0, 100 - tick)

    assert waited(until(session, lambda: False, 5), map(backlog, count(1))) is None
    assert len(lived) == 100 + 5 - 1
    lived.clear()
    waited(caught_up(session), map(backlog, count(1)))
    assert len(lived) == 101


def test_a_fleet_beyond_its_limits_is_governed():
    """Isolation can cure a bad server, so Phase I only reports it."""
    answers = CheckResult("plant.answers", PASSED, "")
    failed, unknown = (
        PhaseResult(Phase.PHASE_I, (answers, fleet._reported(CheckResult("kpi.error_ratio", status, ""))))
        for status in (FAILED, INCONCLUSIVE)
    )
    assert failed.verdict is PhaseVerdict.PASSED
    assert unknown.verdict is PhaseVerdict.UNDECIDED


@pytest.mark.proof
@pytest.mark.parametrize(("past_s", "commands"), [(310, [Pause(PAUSE_MAX_S, "")]), (60, [])])
def test_the_only_service_is_paused_like_one_of_several(past_s, commands):
    """A daemon does not enter SAFE_MODE because its servers differ. A short past may only show an incident."""
    only = VirtualFleet(VirtualClock(), ["shop"], 6, faults=[ServerFault(0, 999, "errors", ["s1", "s2"], share=0.3)])
    past, stimuli = [only.observe()[0] for _ in range(past_s)], []
    loop = SimpleNamespace(governor=SimpleNamespace(state=SimpleNamespace(services={})), submit=stimuli.append)
    loop.topology = past[-1].topology
    config = Config.model_validate({"plant": {"kind": "fleet", "url": "http://127.0.0.1:9090"}})
    session = session_of(plant=SimpleNamespace(past=lambda *_: past), loop=loop, config=config, daemon=True)
    assert fleet.check_past(session).status is PASSED
    assert [stimulus.command for stimulus in stimuli] == commands


def test_a_service_whose_servers_differ_is_paused():
    """The others are governed, and it is resumed once its servers can be compared."""
    fleet_of_two = VirtualFleet(
        VirtualClock(),
        ["shop", "search"],
        6,
        faults=[ServerFault(0, 999, "errors", ["s1", "s2"], share=0.3)],
        services=True,
    )
    past = [fleet_of_two.observe()[0] for _ in range(310)]
    stimuli, services = [], {"search": ServiceRecord(pause=PauseRecord(fleet.CHECKER, "", 0.0, 9e9))}
    loop = SimpleNamespace(governor=SimpleNamespace(state=SimpleNamespace(services=services)), submit=stimuli.append)
    loop.topology = past[-1].topology
    config = Config.model_validate({"plant": {"kind": "fleet", "url": "http://127.0.0.1:9090"}})
    session = session_of(plant=SimpleNamespace(past=lambda *_: past), loop=loop, config=config)
    result = fleet.check_past(session)
    assert result.status is PASSED
    assert [stimulus.command for stimulus in stimuli] == [Resume("search"), Pause(PAUSE_MAX_S, "shop")]
    assert "s1, s2" in stimuli[1].reason


def test_services_that_cannot_be_judged_are_named_with_the_reason():
    """They stay as they are, and keep no other service from being governed."""
    observation = seen_fleet(errors([0] * 6, [9, 9, 9, 9, 0, 0]), groups=[0, 0, 0, 0, 1, 1], services=[0] * 4 + [1] * 2)
    assessment = FleetAssessor().assess_nodes(observation)
    result = fleet._evidence(session_of(), assessment)
    assert result.status is PASSED
    assert result.evidence["services"] == {"service-1": "no requests"}
    assert "service-1 (no requests)" in result.message
    small = fleet._size(session_of(), FleetAssessor().assess_nodes(observation))
    assert (small.observed, "group-1" in small.message, "group-0" in small.message) == (1, True, False)


@pytest.mark.parametrize(("requests", "of_run"), [(9, PhaseVerdict.PASSED), (0, PhaseVerdict.UNDECIDED)])
def test_two_servers_are_enough(requests, of_run):
    """A daemon governs them even if one has no measurements; a run then ends without a verdict."""
    assessment = FleetAssessor().assess_nodes(seen_fleet(errors([0, 0], [9, requests]), groups=[0, 0]))
    result = PhaseResult(Phase.PHASE_I, (fleet._evidence(session_of(), assessment),))
    assert result.verdict is of_run
    assert can_go_on_unchecked(result, system_of(config_of("fleet")).essential_checks) is (
        of_run is PhaseVerdict.UNDECIDED
    )


def config_of(kind):
    return SimpleNamespace(plant=SimpleNamespace(kind=kind), is_program=False)


ALL = [f"web-{number + 1}" for number in range(SIZE)]


@pytest.fixture
def ticks_until(tmp_path, monkeypatch):
    """Returns a function that counts the ticks until a new daemon reaches a phase."""
    started = []

    def count(phase, interval_s, **fleet):
        governing = GoverningFleet(tmp_path, monkeypatch, **fleet)
        started.append(governing)
        governing.fleet.named = replace(governing.fleet.named, interval_s=interval_s)
        ticks = 0
        while governing.phase is not phase:
            governing.ticks(1)
            ticks += 1
            assert ticks < 30, governing.daemon.state()
        return ticks

    yield count
    for governing in started:
        governing.die()
        governing.lease.__exit__(None, None, None)


@pytest.mark.parametrize(("interval_s", "ticks"), [(1.0, 10), (5.0, 2), (15.0, 2), (60.0, 2)])
def test_long_scrape_intervals_do_not_delay_governing(ticks_until, interval_s, ticks):
    """It takes ten seconds, or two measurements if these take longer."""
    assert ticks_until(Phase.GOVERNING, interval_s) == ticks


def test_an_ordinary_start_leaves_no_phase_undecided(ticks_until, caplog):
    """A daemon does not wait for lasting KPIs, so it does not miss them."""
    with caplog.at_level("INFO", logger="iace"):
        ticks_until(Phase.GOVERNING, 1.0)
    assert "PHASE_I has ended: passed" in caplog.messages


def test_it_waits_until_servers_have_measurements(ticks_until):
    """A Prometheus that has just started has no window of requests yet."""
    assert ticks_until(Phase.GOVERNING, 15.0, faults=[ServerFault(1, 1, "silent", ALL, share=0.0)]) == 6


@pytest.mark.parametrize(
    "trouble",
    [
        {"faults": [ServerFault(1, 999, "silent", ALL, share=0.0)]},
        {"faults": [ServerFault(1, 999, "silent", ALL[:5], share=0.0)]},
        {"idle": ["shop"]},
        {"size": 3, "held": [("web-3", 0)]},
    ],
)
def test_a_daemon_starts_with_what_it_would_run_with(ticks_until, trouble):
    """Servers without measurements, without requests or in maintenance delay it for ten ticks at most."""
    assert ticks_until(Phase.GOVERNING, 15.0, **trouble) <= 10


@pytest.mark.parametrize("status", [FAILED, INCONCLUSIVE, CheckStatus.ERROR])
def test_a_daemon_only_reports_the_checks_of_a_fleet(ticks_until, monkeypatch, status):
    """It governs without a delay, whatever a check of its connection finds."""
    monkeypatch.setattr(fleet, "connection_checks", lambda *_: [CheckResult("telemetry.round_trip", status, "")])
    assert ticks_until(Phase.GOVERNING, 15.0) == 2


@pytest.mark.parametrize(
    ("kind", "check", "status", "goes_on"),
    [
        ("fleet", "fleet.evidence", CheckStatus.INCONCLUSIVE, True),
        ("fleet", "plant.answers", CheckStatus.ERROR, True),
        ("http", "ledger.audit", CheckStatus.SKIPPED, True),
        ("http", "plant.answers", CheckStatus.ERROR, False),
        ("http", "ledger.audit", CheckStatus.FAILED, False),
    ],
)
def test_only_a_failure_or_an_essential_check_stops_a_daemon(kind, check, status, goes_on):
    """A fleet has no essential check."""
    result = PhaseResult(Phase.PHASE_I, (CheckResult(check, status, ""),))
    assert can_go_on_unchecked(result, system_of(config_of(kind)).essential_checks) is goes_on


@pytest.mark.parametrize(("nodes", "is_read"), [(1_000, True), (10_000, False)])
def test_the_history_of_a_large_fleet_does_not_delay_the_daemon(tmp_path, monkeypatch, nodes, is_read):
    """It only serves averages, which fill up while IACE governs."""
    spans_s = []
    monkeypatch.setattr(NamedFleet, "past", lambda _, span_s, *__: spans_s.append(span_s) or ())
    governing = GoverningFleet(tmp_path, monkeypatch)
    governing.fleet.named = replace(governing.fleet.named, interval_s=5.0, nodes=nodes)
    governing.ticks(1)
    governing.die()
    governing.lease.__exit__(None, None, None)
    assert spans_s == [150.0] * is_read


def test_phase_three_does_not_wait_without_coherence_and_nodes():
    """It has nothing to watch, and ends before the first tick."""
    loop = Loop()
    loop.assessment.unpublished = frozenset({"coherence"})
    loop.unhealthy = tuple
    with pytest.raises(StopIteration) as ended:
        next(field.field(session_of(capabilities=frozenset(), loop=loop)))
    assert ended.value.value.verdict is PhaseVerdict.UNDECIDED
