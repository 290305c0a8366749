"""An event is reported once, with the KPI or node that matters most, and again only if it gets worse."""

import math
from types import SimpleNamespace

import numpy as np
import pytest

from metrics.anomaly.detector import StreamingDetector
from metrics.anomaly.watch import (
    EVENT_MAX_S,
    HOVERING_S,
    QUIET_TICKS,
    WITHHELD_ROWS,
    AnomalyWatch,
    IncidentDetector,
    verdict,
)
from metrics.kpi import CATALOGUE, KpiStatus, KpiVerdict
from metrics.observation import Topology

H, W, C = KpiStatus.HEALTHY, KpiStatus.WARNING, KpiStatus.CRITICAL
USUAL = {"coherence": 0.95, "action_cost": 0.03, "transaction_rate": 1000.0}
NODES = Topology(("a", "b", "c", "d", "e"), ("one",), np.zeros(5, np.intp))


class Scores:
    """Scores of a detector for which the named KPIs begin to be unusual, by so many deviations."""

    def __init__(self, unusual):
        self.score = np.array([unusual.get(name, 0.5) for name in USUAL])
        self.onset = (self.score > 6.0) & (self.score != 9.0)  # at 9 the incident has begun before
        self.usual = np.array(list(USUAL.values()))

    def reason(self, index):
        return f"{self.score[index]:g} deviations"


class Watched:
    """A plant with three KPIs, a tick a second, and five nodes if they are known."""

    def __init__(self, *, nodes=False):
        self.nodes = nodes
        self.watch = AnomalyWatch(CATALOGUE)
        self.now_s = 0.0

    def tick(self, unusual=None, *, persistent=None, bad=(), seconds=1.0, **values):
        """What is reported in a tick, as pairs of KPI or node and severity."""
        self.now_s += seconds
        verdicts = {}
        for name, usual in USUAL.items():
            value, limit = values.get(name, usual), CATALOGUE[name].limit
            status = H if limit is None else limit.status(value)
            verdicts[name] = KpiVerdict(name, value, status, (persistent or {}).get(name, H))
        gravity = np.array([3.0 if node in bad else 0.2 for node in NODES.nodes])
        reading = SimpleNamespace(score=gravity, shown_score=gravity.item, reason=lambda _node: None, symptom=str)
        self.reported = list(self.watch.of_kpis(verdicts, Scores(unusual or {}), self.now_s))
        if self.nodes:
            self.reported += self.watch.of_wells(NODES, reading, gravity > 1.5, self.now_s)
        return [(anomaly.node or anomaly.kpi, anomaly.severity) for anomaly in self.reported]

    def quiet(self, ticks=QUIET_TICKS):
        """Advance without any event."""
        assert [self.tick() for _ in range(ticks)] == [[]] * ticks


def test_kpis_that_begin_together_are_one_line():
    """Of several KPIs the one outside its limit is reported, with its score and the detector's reason."""
    plant = Watched()
    assert plant.tick({"transaction_rate": 20.0, "coherence": 8.0}, transaction_rate=700.0, coherence=0.88) == [
        ("coherence", "warning")
    ]
    assert plant.reported[0].score == 8.0
    assert "8 deviations" in plant.reported[0].reason


def test_consequences_are_reported_only_if_they_are_worse():
    """After a first KPI the others are consequences, until one is critical; after quiet ticks an event is new."""
    plant = Watched()
    assert plant.tick({"coherence": 8.0}, coherence=0.88) == [("coherence", "warning")]
    assert plant.tick({"action_cost": 8.0}, action_cost=0.07) == []
    assert plant.tick(persistent={"action_cost": W}, action_cost=0.07) == []
    assert plant.tick(persistent={"coherence": C}, coherence=0.8) == [("coherence", "critical")]
    assert plant.tick(persistent={"action_cost": C}, action_cost=0.2) == []
    plant.quiet()
    assert plant.tick({"action_cost": 8.0}, action_cost=0.07) == [("action_cost", "warning")]


@pytest.mark.parametrize(
    ("deviations", "value", "is_reported"),
    [(8.0, 0.93, False), (13.0, 0.93, True), (8.0, 0.91, True), (8.0, 0.97, False), (99.0, 0.949, False)],
)
def test_a_kpi_within_its_limits_must_be_more_unusual(deviations, value, is_reported):
    """It is reported if the limit is near, or if it is twice as unusual; a small change never is."""
    plant = Watched()
    assert bool(plant.tick({"coherence": deviations}, coherence=value)) is is_reported


def test_a_kpi_that_hovers_about_its_limit_is_reported_once_an_hour():
    """The same warning is not repeated with every swing."""
    plant = Watched()
    assert plant.tick(persistent={"action_cost": W}) == [("action_cost", "warning")]
    plant.quiet(2 * QUIET_TICKS)
    assert plant.tick(persistent={"action_cost": W}) == []
    plant.quiet()
    assert plant.tick(persistent={"action_cost": W}, seconds=HOVERING_S) == [("action_cost", "warning")]


def test_a_lasting_breach_hides_others_only_at_first():
    """During a breach, a new one counts as a consequence for 15 minutes, and as a separate event after that."""
    plant = Watched()
    breach = {"coherence": W}
    assert plant.tick(persistent=breach) == [("coherence", "warning")]
    for _ in range(QUIET_TICKS + 1):
        assert plant.tick({"action_cost": 8.0}, persistent=breach, action_cost=0.07) == []
    plant.tick(persistent=breach, seconds=EVENT_MAX_S)
    assert plant.tick({"action_cost": 8.0}, persistent=breach, action_cost=0.07) == [("action_cost", "warning")]


def test_a_bad_node_is_reported_after_three_ticks():
    """A single bad tick is chance; after three the node is reported once, with its gravity, and so is the next one."""
    plant = Watched(nodes=True)
    assert plant.tick(bad="b") == []
    plant.quiet(1)
    assert [plant.tick(bad="b") for _ in range(4)] == [[], [], [("b", "warning")], []]
    assert [plant.tick(bad="bd") for _ in range(3)] == [[], [], [("d", "warning")]]
    assert plant.reported[0].score == 3.0


def test_a_bad_node_stands_for_the_kpis_that_it_moves():
    """A KPI is held back for three ticks, in which its cause may show; without one it is reported with its start."""
    plant = Watched(nodes=True)
    plant.quiet(1)
    scores_ = {"action_cost": 8.0}
    assert plant.tick(scores_, action_cost=0.07, bad="b") == []
    assert [plant.tick(bad="b") for _ in range(3)] == [[], [("b", "warning")], []]
    plant.quiet()
    assert plant.tick(scores_, action_cost=0.07) == []
    start_s = plant.now_s
    assert [plant.tick() for _ in range(3)] == [[], [], [("action_cost", "warning")]]
    assert plant.reported[0].at_s == start_s


def test_a_node_that_stays_bad_is_reported_once():
    """It is not reported again within an hour, while another node is."""
    plant = Watched(nodes=True)
    reported = [anomaly for _ in range(360) for anomaly in plant.tick(bad="b", seconds=10.0)]
    assert reported == [("b", "warning")]
    assert [plant.tick(bad="bc") for _ in range(3)] == [[], [], [("c", "warning")]]


def test_a_critical_kpi_does_not_wait():
    """It is reported in its first tick, although a bad node may be the reason."""
    plant = Watched(nodes=True)
    plant.quiet(1)
    assert plant.tick({"coherence": 8.0}, coherence=0.8, bad="b") == [("coherence", "critical")]


def test_a_harmless_change_hides_no_breach():
    """A KPI that was unusual without being reported is reported when it gets worse."""
    plant = Watched()
    assert plant.tick({"coherence": 8.0}, coherence=0.949) == []
    assert plant.tick({"coherence": 5.9}, coherence=0.949) == []
    assert plant.tick({"coherence": 9.0}, coherence=0.88) == [("coherence", "warning")]


def test_many_bad_nodes_are_one_report():
    """Where most nodes are bad the fault is not one of single nodes, and no further node is reported."""
    plant = Watched(nodes=True)
    assert [plant.tick(bad="abcd") for _ in range(3)] == [[], [], [("a", "warning")]]
    assert [plant.tick(bad="abcde") for _ in range(3)] == [[], [], []]


def test_a_node_whose_report_contradicts_its_service_is_reported():
    """The worst contradiction comes first, and each node is reported once."""
    plant = Watched()
    plant.quiet(1)
    contradictions = np.array([0.0, -0.5, 0.4, 0.1, math.nan])
    reported = list(plant.watch.of_nodes(NODES, contradictions, 2.0))
    assert [(anomaly.node, anomaly.score) for anomaly in reported] == [("b", 0.5), ("c", 0.4)]
    assert list(plant.watch.of_nodes(NODES, contradictions, 3.0)) == []


def feed(detector, rows, start=0):
    return [
        detector.update(float(start + t), np.atleast_1d(np.asarray(row, dtype=np.float64)))
        for t, row in enumerate(rows)
    ]


def test_missing_values_begin_no_incident():
    """NaN and infinity never begin an incident, and what comes after them is judged as before."""
    detector = IncidentDetector(2)
    feed(detector, np.random.default_rng(4).normal(5.0, 0.1, (400, 2)))
    for t, missing in enumerate((math.nan, math.inf, -math.inf)):
        scores = detector.update(400.0 + t, np.array([missing, 5.0]))
        assert not scores.onset.any()
        assert math.isnan(scores.score[0])
    assert detector.update(404.0, np.array([9.0, 5.0])).onset.tolist() == [True, False]


def test_the_same_fault_is_an_incident_again():
    """A fault that returns is reported again, since the values of an incident are not learned at first."""
    rng = np.random.default_rng(6)
    rows = rng.normal(0.95, 0.005, 400)
    rows[200:250] -= 0.2
    rows[300:350] -= 0.2
    onsets = [t for t, row in enumerate(feed(IncidentDetector(1), rows)) if row.onset[0]]
    assert onsets == [200, 300]


def test_a_level_that_stays_becomes_normal():
    """A new level is one incident; once it is the habit, going back to the old one is another."""
    rng = np.random.default_rng(7)
    rows = rng.normal(10.0, 1.0, 2000)
    rows[300:] += 20.0
    scores = feed(IncidentDetector(1), rows)
    assert [t for t, row in enumerate(scores) if row.onset[0]] == [300]
    assert scores[300 + WITHHELD_ROWS].score[0] > 10.0
    assert scores[-1].score[0] < 3.0


def test_the_reason_has_the_usual_value_and_the_start():
    """A reason names the side, the recent mean, and the time at which the incident began."""
    detector = IncidentDetector(1)
    feed(detector, np.random.default_rng(8).normal(10.0, 1.0, 200))
    reason = detector.update(200.0, np.array([-15.0])).reason(0)
    assert all(text in reason for text in ("below", " 10,", "200 s"))


NODES_ANOMALY_VERDICT = ("alpha", "beta", "gamma")
KPIS = ("latency", "load")
ROWS = 400


def watch(fault=None, *, silent=None):
    """Scores of the last of ``ROWS`` rows, in which ``fault`` = (node, kpi, size) strikes; ``silent`` never reports."""
    rng = np.random.default_rng(21)
    detector = StreamingDetector(len(NODES_ANOMALY_VERDICT) * len(KPIS))
    for row in range(ROWS):
        values = rng.normal(50.0, 1.0, (len(NODES_ANOMALY_VERDICT), len(KPIS)))
        if silent is not None:
            values[silent] = np.nan
        if fault is not None and row == ROWS - 1:
            values[fault[0], fault[1]] += fault[2]
        scores = detector.update(60.0 * row, values.ravel())
    return scores


def test_the_faulty_node_and_kpi_come_first():
    """A fault in one KPI of one node puts both first, with direction and start."""
    first, *rest = verdict(watch((1, 1, 20.0)), NODES_ANOMALY_VERDICT, KPIS)
    assert first.node == "beta"
    assert first.strength > 3.0 * max(node.strength for node in rest)
    blamed = first.reasons[0]
    assert blamed.kpi == "load"
    assert blamed.share > 0.9
    assert blamed.deviation > 5.0
    assert blamed.distance > 0.0
    assert blamed.view is not None
    assert blamed.since == 60.0 * (ROWS - 1)
    assert not blamed.shift


def test_a_silent_node_is_weak_and_has_no_reason():
    """A node without any reports has strength 0 and no reasons, and does not affect the others."""
    ranking = verdict(watch((1, 1, 20.0), silent=0), NODES_ANOMALY_VERDICT, KPIS)
    assert ranking[0].node == "beta"
    assert ranking[-1].node == "alpha"
    assert ranking[-1].strength == 0.0
    assert ranking[-1].reasons == ()


def test_names_must_fit_the_series():
    """Names that do not multiply to the number of series are refused."""
    with pytest.raises(ValueError, match="expected 3 x 1 series, got 6"):
        verdict(watch(), NODES_ANOMALY_VERDICT, KPIS[:1])
