"""Writes a run as a JUnit file: a suite for each phase, a case for each check, and one for the outcome.

CI systems distinguish passed, failed, error and skipped, and treat skipped as green. So an inconclusive check is an
error, and so is a required check that was skipped, because its phase is undecided then. A dry-run check never counts:
whatever its result, it is marked as skipped. Times are plant seconds, without wall-clock time, so that equal runs
give equal files.
"""

import re
from collections.abc import Iterable, Sequence
from xml.etree import ElementTree as ET

from controller.views.report.run_record import RunRecord
from state.exit_codes import CheckResult, CheckStatus, Outcome

# The characters that XML forbids; the inverse, "all but the allowed ones", takes ten times as long to compile.
_NOT_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")
_COUNTED = {"failure": "failures", "error": "errors", "skipped": "skipped"}


def junit_xml(record: RunRecord) -> bytes:
    """The file's bytes, UTF-8. Raises ValueError if the run has not ended."""
    suites = []
    for result in record.phases:
        name, length_s = f"iace.{result.phase}", max(0.0, result.ended_s - result.started_s)
        suites.append(_suite(name, [_case(name, check) for check in result.checks], length_s))
    suites.append(_suite("iace.run", [_outcome(record.final_outcome())], 0.0))
    return _junit_file(suites)


def junit_of_checks(name: str, checks: Iterable[CheckResult]) -> bytes:
    """The bytes of a file with a single suite, UTF-8."""
    return _junit_file([_suite(name, [_case(name, check) for check in checks], 0.0)])


def _junit_file(suites: Sequence[ET.Element]) -> bytes:
    root = ET.Element("testsuites", name="iace")
    for attribute in ("tests", "failures", "errors"):  # all that Jenkins' schema, junit-10.xsd, allows here
        root.set(attribute, str(sum(int(suite.get(attribute, "0")) for suite in suites)))
    root.extend(suites)
    ET.indent(root)
    return b'<?xml version="1.0" encoding="utf-8"?>\n' + ET.tostring(root, encoding="unicode").encode() + b"\n"


def _suite(name: str, cases: Iterable[ET.Element], time_s: float) -> ET.Element:
    suite = ET.Element("testsuite", name=name)
    suite.extend(cases)
    suite.set("tests", str(len(suite)))
    for tag, attribute in _COUNTED.items():
        suite.set(attribute, str(len(suite.findall(f"testcase/{tag}"))))
    suite.set("time", f"{time_s:.3f}")
    return suite


def _case(suite: str, check: CheckResult) -> ET.Element:
    case = ET.Element("testcase", classname=suite, name=_clean(check.name), time=f"{check.duration_s:.3f}")
    tag = _tag(check)
    if tag is not None:
        child = ET.SubElement(case, tag, message=_clean(f"{check.ending}: {check.message}"))
        if tag != "skipped":
            child.set("type", check.status.value)
        child.text = _clean(_detail(check))
    return case


def _tag(check: CheckResult) -> str | None:
    if check.status is CheckStatus.PASSED:
        return None
    if check.only_reported or (check.status is CheckStatus.SKIPPED and not check.required):
        return "skipped"
    return "failure" if check.status is CheckStatus.FAILED else "error"


def _detail(check: CheckResult) -> str:
    lines = [check.message]
    if check.observed is not None:
        lines.append(f"observed: {check.observed} {check.unit}".rstrip())
    if check.threshold is not None:
        lines.append(f"threshold: {check.threshold} {check.unit}".rstrip())
    lines += [f"{name}: {value}" for name, value in check.evidence.items()]
    return "\n".join(lines)


def _outcome(outcome: Outcome) -> ET.Element:
    case = ET.Element("testcase", classname="iace.run", name="outcome", time="0.000")
    if not outcome.coherent:
        message = f"exit code {int(outcome.code)} {outcome.code.name}"
        failure = ET.SubElement(case, "failure", message=message, type=outcome.code.name)
        failure.text = _clean("\n".join(outcome.causes))
    return case


def _clean(text: str) -> str:
    """`text` without the characters that XML forbids, which a plant's messages may contain."""
    return _NOT_XML.sub("\ufffd", text)
