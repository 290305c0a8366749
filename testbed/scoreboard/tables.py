"""Turns scores into the scoreboard's tables and lines."""

import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from state.machine.event import EventKind
from testbed.audit.situations import Kind
from testbed.audit.surprises import surprises
from testbed.scoreboard.cases import Case, fault_of
from testbed.scoreboard.kinds import by_kind
from testbed.scoreboard.losses import losses_s
from testbed.scoreboard.scores import Score
from testbed.scoreboard.totals import Difference, parts, percent, summable, totals_of
from testbed.simulated.random_fleets import Fleet

Rows = Iterator[Sequence[object]]  # the first is the header

LISTED_LOSS_MIN = 0.005  # of the oracle's gain
SHOWN_FACTS = ("node", "weight_share", "cause", "guard", "helped", "reason")


def tables(scores: Sequence[Score], copies: Sequence[Score] = ()) -> dict[str, Rows]:
    """All tables, by name; `copies` are the further runs of `kinds.py`."""
    by_part = {part: own_scores for part, own_scores in parts(scores).items() if own_scores}
    all_tables = {}
    for part, own_scores in by_part.items():
        groups = defaultdict(lambda: defaultdict(list))
        for score in own_scores:
            for aspect, value in _aspects(score.case):
                groups[aspect][value].append(score)
        for aspect, by_value in groups.items():
            all_tables[f"{part}_by_{aspect}"] = _gains(f"{part} by {aspect}", dict(sorted(by_value.items())))
    return all_tables | {
        "actions": _actions(by_part),
        "violations": _violations(scores),
        "losses": _losses(by_part),
        "kinds": _gains("kind of case", by_kind(scores, copies)),
        "totals": _gains("all", by_part),
    }


def comparison(differences: Sequence[Difference], commit: str) -> Rows:
    """The paired differences from another commit; those of gains are in points."""
    yield "paired", commit, "now", "difference", "95 % interval"
    for title, before, after, low, high, is_gain in differences:
        text, scale, form = (percent, 100, "+z.1f") if is_gain else (str, 1, "+z.0f")
        yield (
            title,
            text(before),
            text(after),
            f"{scale * (after - before):{form}}",
            f"{scale * low:{form}} to {scale * high:{form}}",
        )


def last_line(scores: Sequence[Score]) -> str:
    """The totals of the fleets, and the situations of the audit that have an untrue claim."""
    fleets = totals_of(parts(scores)["fleets"])
    return (
        f"gain {percent(fleets.gain)}, summed {percent(fleets.summed)}, "
        f"worse off {fleets.worse_off} of {fleets.cases}, worst {percent(fleets.worst)}, "
        f"untrue {totals_of(scores).untrue}"
    )


def described(score: Score, *, with_events: bool) -> Iterator[str]:
    """The lines about one case."""
    yield f"{'fleet' if isinstance(score.case, Fleet) else 'situation'} of {score.case}"
    action = score.reference.action
    oracle = "moves sessions" if action.moves_sessions else f"keeps {percent(action.share)} of the weight"
    yield (
        f"  {'WORSE OFF: ' if score.harm else ''}a request costs {score.unaided_s:.3f} s without IACE, "
        f"{score.unaided_s - score.gain_s:.3f} s with it, "
        f"{score.unaided_s - score.possible_s:.3f} s if the oracle {oracle}"
    )
    yield from (f"  WRONG, {violation.rule}: {violation.text}" for violation in (*score.untrue, *score.broken))
    for event in score.run.events if with_events else ():
        facts = " ".join(str(event.data[name]) for name in SHOWN_FACTS if name in event.data)
        yield f"  {event.at_s:5.0f} s {event.kind} {facts}"


def _aspects(case: Case) -> Iterator[tuple[str, str]]:
    """The rows that a case belongs to; numbers are padded so that they sort."""
    service = case.service
    fault = fault_of(case)
    yield "load", f"{100 * service.load:2.0f} %"
    if isinstance(case, Fleet):
        yield "source", case.source if service.has_weights else f"{case.source}, no weights"
        yield "method", service.balance
        yield "fault", fault.fault if fault else "none"
    else:
        yield "source", case.setup
        yield "affinity", case.affinity
        is_shared = any(change.kind is Kind.BACKEND for change in case.changes)
        yield "fault", fault.fault if fault else Kind.BACKEND if is_shared else "none"
        yield from (("complication", name) for name in surprises(case) or ["none of these"])
    yield "users", f"give up after {service.patience_s:2.0f} s"
    yield "users", f"retry in {100 * service.retry_share:2.0f} %"


def _gains(title: str, groups: dict[str, list[Score]]) -> Rows:
    has_claims = any(score.run.record for scores in groups.values() for score in scores)
    yield (
        title,
        "cases",
        "the oracle gains in",
        "gain",
        "summed",
        "worse off",
        "worst",
        *(["untrue"] if has_claims else []),
    )
    for name, scores in groups.items():
        totals = totals_of(scores)
        row = [" ".join(name.split()), totals.cases, totals.gaining, percent(totals.gain), percent(totals.summed)]
        row += [totals.worse_off, percent(totals.worst)]
        yield [*row, totals.untrue if scores[0].run.record else "not audited"] if has_claims else row


def _actions(by_part: dict[str, list[Score]]) -> Rows:
    yield (
        "servers",
        "bad",
        "confirmed",
        "isolated",
        "healthy",
        "confirmed",
        "isolated",
        "changes of weights: median, most",
    )
    for part, scores in by_part.items():
        counts = [sum(column) for column in zip(*map(_servers, scores), strict=True)]
        changes = [score.run.weight_changes for score in scores]
        yield part, *counts, f"{statistics.median(changes):g}, {max(changes)}"


def _servers(score: Score) -> Iterator[int]:
    """All, the confirmed and the isolated servers of a case: first of the bad ones, then of the healthy ones."""
    bad = set(fault.servers) if (fault := fault_of(score.case)) else set()
    for servers in (bad, {f"web{number + 1}" for number in range(score.case.service.servers)} - bad):
        yield len(servers)
        for kind in (EventKind.GRAVITY_WELL_CONFIRMED, EventKind.ISOLATION_INTENDED):
            yield len(servers & {event.data["node"] for event in score.run.events if event.kind is kind})


def _violations(scores: Sequence[Score]) -> Rows:
    yield "untrue claim or broken promise", "situations"
    rules = (
        rule for score in scores for rule in dict.fromkeys(finding.rule for finding in (*score.untrue, *score.broken))
    )
    yield from Counter(rules).most_common()


def _losses(by_part: dict[str, list[Score]]) -> Rows:
    """Each column adds up to the oracle's summed gain."""
    columns = {}
    for part, scores in by_part.items():
        if possible_s := sum(score.possible_s for score in summable(scores)):
            columns[part] = Counter()
            for score in summable(scores):
                columns[part].update({stage: loss_s / possible_s for stage, loss_s in losses_s(score).items()})
    listed = {stage for column in columns.values() for stage, share in column.items() if abs(share) >= LISTED_LOSS_MIN}
    yield "where the oracle's gain went", *columns
    yield "reached by IACE", *(percent(1.0 - column.total()) for column in columns.values())
    for stage in sorted(listed, key=lambda stage: -sum(column[stage] for column in columns.values())):
        yield stage, *(percent(column[stage]) for column in columns.values())
    yield (
        "all others",
        *(percent(sum(column[stage] for stage in column.keys() - listed)) for column in columns.values()),
    )
