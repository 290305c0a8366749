"""Joins the findings in a log that are one: the faults of one incident, and those that repeat in a pattern."""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

from controller.backtest.documents import LogFinding
from controller.backtest.logs.incidents import Scope
from metrics.fleet.requests.faults import FaultKind
from state.journal.repetitions import Occurrence, Repetition, Symptom, UtcOffset, as_incidents, find_repetitions

_SYMPTOMS = {
    **dict.fromkeys((FaultKind.ERRORS, FaultKind.GIVEN_UP, FaultKind.SILENT), Symptom.FAILING),
    **dict.fromkeys((FaultKind.SLOW, FaultKind.SLOW_TAIL), Symptom.SLOW),
}


class Course(NamedTuple):
    """The start and the end of each time in which a finding has shown, and whether its server left right after."""

    bursts: Sequence[tuple[float, float]]
    has_left: bool = False


def joined_findings(
    findings: Sequence[LogFinding], courses: Sequence[Course], end_s: float, utc_offset: UtcOffset
) -> Iterator[LogFinding]:
    """The findings of a log that ends at `end_s`.

    Each kind of fault counts other requests as bad, so kinds stay apart. Clients cannot be told apart.
    """
    by_kind = defaultdict[str, list[int]](list)
    for index, finding in enumerate(findings):
        if finding["scope"] == Scope.CLIENT:
            yield finding
        else:
            by_kind[finding["kind"]].append(index)
    for indices in by_kind.values():
        remaining = set(indices)
        bursts = (burst for index in indices for burst in _occurrences(findings[index], courses[index], index))
        for repetition in find_repetitions(bursts, end_s, utc_offset):
            if explained := remaining.intersection(repetition.indices):
                remaining -= explained
                yield _of_pattern(repetition, _incidents(findings, explained))
        yield from _incidents(findings, remaining)


def _occurrences(finding: LogFinding, course: Course, index: int) -> Iterator[Occurrence]:
    for number, (since_s, until_s) in enumerate(course.bursts, start=1):
        yield Occurrence(
            finding["server"] or finding["route"] or "",
            finding["service"],
            _SYMPTOMS.get(FaultKind(finding["kind"]), Symptom.OTHER),
            since_s,
            until_s,
            lasts=finding["lasts"] and number == len(course.bursts) and not course.has_left,
            has_left=course.has_left,
            is_server=finding["scope"] == Scope.SERVER,
            index=index,
        )


def _incidents(findings: Sequence[LogFinding], indices: Iterable[int]) -> list[LogFinding]:
    """One finding for each incident among the findings at these positions."""
    wholes = {index: Course([(findings[index]["since_s"], findings[index]["until_s"])]) for index in sorted(indices)}
    groups = as_incidents(
        occurrence for index, course in wholes.items() for occurrence in _occurrences(findings[index], course, index)
    )
    return [_of_incident([findings[occurrence.index] for occurrence in group]) for group in groups]


def _of_pattern(repetition: Repetition, incidents: Sequence[LogFinding]) -> LogFinding:
    parts = [part for incident in incidents for part in incident.get("parts", [incident])]
    example = _typical(incidents).copy()
    example.pop("parts", None)
    subject = repetition.subject if len(repetition.subjects) > 1 else "it"
    text = f"{subject} {repetition.predicate}"
    return {**_summed(parts, example), "text": text, "pattern": repetition.pattern.value, "example": example}


def _of_incident(parts: Sequence[LogFinding]) -> LogFinding:
    return _summed(parts, _typical(parts)) if len(parts) > 1 else parts[0]


def _typical(findings: Sequence[LogFinding]) -> LogFinding:
    """The first finding that is proven if any is, and not much smaller than the largest."""
    candidates = [finding for finding in findings if finding["is_proven"]] or findings
    bad_max = max(finding["bad"] or 0 for finding in candidates)
    return next(finding for finding in candidates if 2 * (finding["bad"] or 0) >= bad_max)


def _summed(parts: Sequence[LogFinding], typical: LogFinding) -> LogFinding:
    """One finding with the time and the requests of all, and the other fields of a typical one."""
    return {
        **typical,
        "since_s": min(map(itemgetter("since_s"), parts)),
        "proven_s": min((part["proven_s"] for part in parts if part["proven_s"] is not None), default=None),
        "until_s": max(map(itemgetter("until_s"), parts)),
        "lasts": any(map(itemgetter("lasts"), parts)),
        "requests": sum(part["requests"] or 0 for part in parts),
        "bad": sum(part["bad"] or 0 for part in parts),
        "retried": sum(map(itemgetter("retried"), parts)),
        "parts": list(parts),
    }
