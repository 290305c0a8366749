"""Finds what needs repair or another value: nodes, the budgets that keep them in service, and parameters.

The nodes that need repair are repeated gravity wells, and those still isolated at the end. Nodes with the same cause
share a finding: thirty nodes of a failed rack are one repair.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from controller.config.policies import healing_policy
from controller.config.settings import Config
from controller.proposals.expected_effects import Confidence
from controller.proposals.findings import Finding, Situation, span
from controller.runtime.doctor_findings import listed
from controller.views.history.blocked import Blocked
from controller.views.history.isolations import Step
from controller.views.history.trials import TrialSummary
from controller.views.report.event_text import Vocabulary, vocabulary
from controller.views.report.plant_calendar import PlantCalendar
from controller.views.report.run_record import Refused, RunRecord
from controller.views.telemetry.counters import heaviest
from metrics.number_text import quantity
from state.journal.records import POLICY
from state.machine import event_fields as ev
from state.machine.event import EventKind
from state.machine.event_fields import is_a
from state.nodes.guards.guards import Guard

SHARE_MAX = 0.5  # with half of the nodes isolated, the others no longer outvote them
RATE_FACTOR = 2.0
RATE_SHARE, RATE_PER_MINUTE = "isolation.rate_share", "isolation.rate_per_minute"
RATE_WAIT_TICKS = 10  # a shorter wait for a token is what a rate limit is for

_BUDGETS: Mapping[Guard, str] = {
    Guard.BUDGET_CLUSTER: "isolation.cluster_fraction_max",
    Guard.BUDGET_FRACTION: "isolation.fraction_max",
    Guard.BUDGET_ABSOLUTE: "isolation.absolute_max",
    Guard.QUORUM: "isolation.quorum",
    Guard.EVIDENCE_NODES: "isolation.evidence_nodes_min",
}


def budget_findings(record: RunRecord, blocked: Sequence[Blocked], situation: Situation) -> Iterator[Finding]:
    """Budgets that kept confirmed wells in service, with the lowest value that would have allowed their isolation.

    Isolations that were blocked under another limit are no evidence about this one, nor are those before a proposed
    change of the guard's limit was applied.

    A limit is raised only as far as the refused isolations need, and to at most half of the nodes. If no value solves
    the problem, or a replay of the run shows no difference, the proposal is to repair the nodes.
    """
    config, nodes = situation.config, record.nodes
    blocked = [isolation for isolation in blocked if isolation.at_s >= situation.since("budget", isolation.guard)]
    refusals = [
        refusal
        for refusal in record.under_present_limits()
        if refusal.first_s >= situation.since("budget", refusal.latest.guard)
    ]
    for guard, path in _BUDGETS.items():
        limit = getattr(config.isolation, path.partition(".")[2])
        if limit is None:
            continue  # the limit was set once, and is not any more
        refusals_here = [refusal for refusal in _refused(refusals, guard) if math.isclose(refusal.latest.limit, limit)]
        blocked_here = [
            isolation for isolation in blocked if isolation.guard == guard and math.isclose(isolation.limit, limit)
        ]
        if blocked_here or refusals_here:
            yield _budget(guard, (path, limit), blocked_here, refusals_here, nodes)
    delayed = [refusal for refusal in _refused(refusals, Guard.RATE) if refusal.longest >= RATE_WAIT_TICKS]
    if delayed:
        yield _rate(delayed, config, nodes)


def _refused(refusals: Sequence[Refused], guard: Guard) -> list[Refused]:
    return [refusal for refusal in refusals if refusal.latest.rule == "isolate" and refusal.latest.guard == guard]


def _budget(
    guard: Guard, setting: tuple[str, float], blocked: Sequence[Blocked], refusals: Sequence[Refused], nodes: int
) -> Finding:
    path, limit = setting
    observed = [isolation.observed for isolation in blocked] + [refusal.worst for refusal in refusals]
    subjects = sorted({isolation.subject for isolation in blocked} | {refusal.latest.subject for refusal in refusals})
    names = listed(subjects)
    needed = f"which would have needed a setting of {span(observed)}"
    reason = f"{path} ({quantity(limit)}) kept {names} from being isolated, {needed}."
    repair = Finding(
        kind="budget",
        title=f"Repair {names}, which {path} keeps in service",
        summary=f"{reason} Do not raise the limit that far: repair these nodes, or add healthy ones, so that the same "
        "limit allows more isolations.",
        subjects=(guard.value,),
        nodes=tuple(subjects),
        in_service=True,
        evidence={
            "blocked": [isolation.as_dict() for isolation in blocked],
            "refusals": [refusal.as_dict() for refusal in refusals],
        },
    )
    simultaneous = max((refusal.together for refusal in refusals), default=1)
    raised = _raised(guard, max(observed), simultaneous, nodes)
    if raised is None:
        return repair
    allowed = "one more node of a cluster" if guard is Guard.BUDGET_CLUSTER and len(subjects) > 1 else "these nodes"
    effect = f"{quantity(raised)} would allow IACE to isolate {allowed}; other guards may still refuse."
    return _raise(repair, path, (limit, raised), reason, effect)


def _rate(refused: Sequence[Refused], config: Config, nodes: int) -> Finding:
    """The rate limit; the larger of its two settings applies."""
    policy = config.isolation
    subjects = sorted({refusal.latest.subject for refusal in refused})
    names = listed(subjects)
    by_share = policy.rate_share * nodes >= policy.rate_per_minute
    path, limit = (RATE_SHARE, policy.rate_share) if by_share else (RATE_PER_MINUTE, policy.rate_per_minute)
    per_minute = max(policy.rate_share * nodes, policy.rate_per_minute)
    reason = (
        f"{path} ({quantity(limit)}, at {nodes} nodes {quantity(per_minute)} isolations a minute) delayed the "
        f"isolation of {names} by {span([float(refusal.longest) for refusal in refused])} ticks."
    )
    repair = Finding(
        kind="budget",
        title=f"Repair {names}, delayed by {path}",
        summary=f"{reason} Repair these nodes: until they are isolated they serve, and affect others.",
        subjects=(Guard.RATE.value,),
        nodes=tuple(subjects),
        in_service=True,
        evidence={"refusals": [refusal.as_dict() for refusal in refused]},
    )
    raised = limit * RATE_FACTOR
    if by_share and raised >= 1.0:
        return repair
    effect = f"At {quantity(raised)} nodes are isolated {RATE_FACTOR:g} times as fast."
    return _raise(repair, path, (limit, raised), reason, effect)


def _raise(repair: Finding, path: str, values: tuple[float, float], reason: str, effect: str) -> Finding:
    """The proposal to raise a limit, or `repair` if a replay shows no difference."""
    raised = quantity(values[1])
    return replace(
        repair,
        title=f"Raise {path} to {raised}, or add nodes",
        summary=f"{reason} {effect} Raise it only if the remaining nodes can carry the load; adding healthy nodes has "
        "the same effect.",
        settings={path: values},
        risk=Confidence(
            "medium", "more nodes may be isolated at the same time, or faster; the others must carry the load"
        ),
        instead=replace(
            repair,
            summary=f"{reason} A replay of this run with {raised} gave the same result, so there is no evidence that "
            "raising it would help: repair these nodes, or add healthy ones.",
        ),
    )


def _raised(guard: Guard, observed: float, simultaneous: int, nodes: int) -> float | None:
    """The lowest limit at which the guard allows the isolations, None if the limit should not be raised.

    The observed value includes the next node to isolate. If the guard refused several nodes at the same time, their
    number is added; for a cluster's budget only the next one, because their clusters are unknown here.
    """
    if guard is Guard.BUDGET_ABSOLUTE:
        return int(observed) + simultaneous - 1
    if guard not in (Guard.BUDGET_CLUSTER, Guard.BUDGET_FRACTION):
        return None  # too few active or trusted nodes for the quorum or the evidence: no limit solves that
    more = (simultaneous - 1) / nodes if guard is Guard.BUDGET_FRACTION and nodes else 0.0
    needed = math.ceil(round((observed + more) * 1e4, 6)) / 1e4
    return needed if needed <= SHARE_MAX else None


def node_findings(record: RunRecord, isolations: Sequence[Step], situation: Situation) -> Iterator[Finding]:
    """Nodes that repeatedly became wells, and nodes still isolated at the end, unless they are already proposed.

    Only isolations by the policy are evidence, since operators have their own reasons. A node whose isolation did not
    help is not the one to repair. Isolations before a longer back-off was proposed and applied for a node do not count,
    so the back-off is not raised again before a node has returned under the new one.
    """
    by_node: dict[str, list[Step]] = {}
    for isolation in isolations:
        is_evidence = isolation.by == POLICY and isolation.probe is None and isolation.helped is not False
        is_recent = isolation.intended_at_s >= situation.since("node", _again(isolation.node))
        if is_evidence and isolation.verified and is_recent:
            earlier = by_node.get(isolation.node, [])  # the last step stands for a whole isolation
            by_node[isolation.node] = [*(earlier[:-1] if isolation.is_next_step else earlier), isolation]
    already_proposed = {name for kind, name in situation.already_proposed if kind == "node"}
    returning: list[list[Step]] = []
    still_isolated: dict[str, list[Step]] = {}
    for node, isolations_of_node in by_node.items():
        if _again(node) in already_proposed or (len(isolations_of_node) == 1 and node in already_proposed):
            continue
        if len(isolations_of_node) > 1:
            returning.append(isolations_of_node)
        elif isolations_of_node[-1].out:
            still_isolated.setdefault(heaviest(isolations_of_node[-1].components), []).append(isolations_of_node[-1])
    if returning:
        in_force_s = max((at_s for (kind, _), at_s in situation.since_s.items() if kind == "node"), default=-math.inf)
        yield _returning(returning, situation.config, in_force_s)
    yield from (_still_out(cause, group, record.calendar) for cause, group in still_isolated.items())


def _again(node: str) -> str:
    return f"{node} again"


def _returning(by_node: Sequence[Sequence[Step]], config: Config, in_force_s: float) -> Finding:
    """Nodes of which each was isolated more than once; a longer back-off helps against all of them.

    `in_force_s` is the time since which the present back-off applies, if it was proposed.
    """
    nodes = [isolations[-1].node for isolations in by_node]
    if len(by_node) == 1:
        (isolations,) = by_node
        state = "still isolated at the end" if isolations[-1].out else "back in service at the end"
        description = f"{nodes[0]} of {isolations[-1].cluster} was isolated {len(isolations)} times and {state}"
    else:
        times = [float(len(isolations)) for isolations in by_node]
        still_isolated = sum(isolations[-1].out for isolations in by_node)
        description = (
            f"{listed(nodes)} were isolated {span(times)} times each, and {still_isolated} of {len(nodes)} "
            "are still isolated at the end"
        )
    pronoun, is_repaired = ("it", "it is repaired") if len(nodes) == 1 else ("them", "they are repaired")
    base = config.isolation.backoff_base_s
    longer = min(config.isolation.backoff_max_s, 2 * base)
    repair = Finding(
        kind="node",
        title=f"Repair or replace {listed(nodes)}",
        summary=f"{description}; isolation does not repair {pronoun}.",
        subjects=tuple(map(_again, nodes)),
        evidence={"isolations": [isolation.as_dict() for isolations in by_node for isolation in isolations]},
        nodes=tuple(nodes),
    )
    tried = any(sum(isolation.intended_at_s >= in_force_s for isolation in isolations) > 1 for isolations in by_node)
    if longer <= base or not tried:
        return repair
    return replace(
        repair,
        summary=f"{repair.summary} Until {is_repaired}, a longer back-off keeps them from returning so often.",
        settings={"isolation.backoff_base_s": (base, longer)},
        risk=Confidence("low", "isolated nodes stay out longer; the number of isolated nodes is still limited"),
        instead=repair,
    )


def _still_out(cause: str, isolations: Sequence[Step], calendar: PlantCalendar) -> Finding:
    """Nodes that were isolated once, for the same cause, and have not returned."""
    nodes = [isolation.node for isolation in isolations]
    ends_s = [isolation.until_s for isolation in isolations]
    end = calendar.text(max(ends_s))
    if len(isolations) == 1:
        description = f"{nodes[0]} of {isolations[0].cluster} was isolated ({isolations[0].reason}) and was"
        outlook = "It returns on probation, unless a fault is still visible."
    else:
        gravities = span([isolation.gravity for isolation in isolations])
        details = f"gravity {gravities}: {listed(nodes)}"
        description = f"{len(nodes)} nodes were isolated, mainly for their {cause} ({details}), and were"
        outlook = "Each returns on probation, unless a fault is still visible."
    return Finding(
        kind="node",
        title=f"Repair {listed(nodes)}",
        summary=f"{description} still isolated at the end, until {end} unless renewed. {outlook}",
        subjects=tuple(nodes),
        evidence={"isolations": [isolation.as_dict() for isolation in isolations]},
        nodes=tuple(nodes),
    )


def step_finding(record: RunRecord, trials: Sequence[TrialSummary], situation: Situation) -> Iterator[Finding]:
    """The parameters worth a trial for KPIs that ended outside their limits, or the reason why there are none.

    If healing has found no better setting, its reason is reported.

    With an identified environment, a trial has the parameters for which the gray box predicts the best result;
    without one, the first step of a search, unless one has been made at these values.
    If the KPIs are no evidence about the parameters, the finding gives the reason instead.
    """
    given_up = list(_exhausted(record, situation))
    yield from given_up
    if not situation.unhealthy:
        return
    terms = vocabulary(record.system)
    obstacle = _obstacle(situation, terms) or (_untunable(situation) if terms.tunable else None)
    trial = None
    is_best = situation.environment is not None and any(not moment["failed"] for moment in _moments(given_up))
    if obstacle is None and situation.parameters is not None and not is_best:
        from controller.proposals.next_trial import next_trial  # noqa: PLC0415 - fleets have no parameters

        trial = next_trial(record, trials, situation, situation.parameters)
    if trial is not None:
        yield trial
    elif not given_up:
        names = ", ".join(situation.unhealthy)
        if obstacle is None and terms.tunable and situation.environment is None:
            obstacle = "it has no model of this system, and its search has not confirmed a better setting so far"
        yield Finding(
            kind="kpi",
            title=f"{names} outside limits",
            summary=_untreatable_kpis(names, obstacle, terms),
            subjects=("limits",),
            nodes=tuple(situation.wells),
            in_service=True,
            evidence={"unhealthy": list(situation.unhealthy)},
            passing=bool(situation.under_way),
        )


def _moments(findings: Sequence[Finding]) -> Iterator[Mapping[str, object]]:
    return (moment for finding in findings for moment in finding.evidence["moments"])


def _untunable(situation: Situation) -> str | None:
    """Why no parameter can be changed for these KPIs, None if one can."""
    if situation.parameters is None:
        return "the system does not show its parameters"
    if not situation.settable:
        return "the system's parameters cannot be changed"
    policy = healing_policy(situation.config)
    if not policy.with_approval().movable(situation.parameters):
        return "it may change no parameter"
    if policy.limits.targets.keys().isdisjoint(situation.unhealthy):
        return "no parameter affects these KPIs"
    return None if situation.contradiction is None else str(situation.contradiction)


def _untreatable_kpis(names: str, obstacle: str | None, terms: Vocabulary) -> str:
    """Advice about KPIs outside their limits if no parameter can help."""
    if terms.tunable:
        reason = obstacle or "no setting in their whole range is expected to do clearly better"
        return (
            f"{names} ended outside limits, but IACE proposes no change of the parameters, because {reason}. Solve "
            "that, or find what changed in the system's environment."
        )
    shared = "look at what all nodes share: a database, a release, the network, the load."
    if obstacle:
        return f"{names} ended outside limits, and {obstacle}. Solve that, or {shared}"
    return f"{names} ended outside limits, and no node was confirmed as far worse than its peers: {shared}"


def _exhausted(record: RunRecord, situation: Situation) -> Iterator[Finding]:
    """Report that healing has no more parameters to try, with its reason, unless the KPIs have recovered."""
    last = None
    for recorded in record.events:
        if recorded.event.kind is EventKind.HEALING_EXHAUSTED:
            last = recorded
        elif recorded.event.kind is EventKind.LIMITS_RECOVERED or (
            is_a(recorded.event, ev.TrialKept) and recorded.event.data.get("healed")
        ):
            last = None
    if last is None or not is_a(last.event, ev.HealingExhausted):
        return
    data = last.event.data
    until_s = float(data["until_s"])
    is_over = situation.now_s >= until_s
    if not situation.unhealthy and is_over:
        return
    cause = f" Likely cause: {data['cause']}." if data.get("cause") else ""
    suspects = "the load, and at what has changed" if record.is_of_program else "demand, capacity, nodes and clocks"
    remedy = data.get("remedy") or f"look at {suspects}"
    moments = [{"seq": last.seq, "at_s": last.event.at_s, **data}]
    yield Finding(
        kind="kpi",
        title="Solve what healing could not",
        summary=f"Healing has needed help since {record.calendar.text(last.event.at_s)}: {data['reason']}."
        f"{cause} What a person could do: {remedy}.",
        subjects=("healing",),
        conditions=situation.parameters,
        nodes=tuple(situation.wells),
        in_service=True,
        evidence={"unhealthy": list(situation.unhealthy), "moments": moments},
    )


def _obstacle(situation: Situation, terms: Vocabulary) -> str | None:
    """Why the KPIs are no evidence about the parameters now, None if they are."""
    if situation.under_way:
        return f"{situation.under_way} is under way"
    if situation.doubted:
        return terms.doubted
    wells = [well for well in situation.wells if not (terms.tunable and well in situation.blocked)]
    return f"{listed(wells)} {terms.still_bad}" if wells else None
