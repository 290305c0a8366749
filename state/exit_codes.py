"""Derives the exit code from what happened in a run, by one fixed precedence.

Exit codes are permanent contracts with scripts and pipelines. `decide` is a pure function that returns the first cause
in the order of `PRECEDENCE`: a bug precedes a failed store, which precedes a broken configuration, and so on down
to the findings about the governed system itself, and the lack of a verdict.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import NamedTuple

from metrics import errors
from state.machine.event import Phase


class CheckStatus(StrEnum):
    """How one check ended, from best to worst."""

    PASSED = "passed"
    SKIPPED = "skipped"
    INCONCLUSIVE = "inconclusive"
    ERROR = "error"
    FAILED = "failed"


TAKEN_ON_TRUST = "taken_on_trust"  # in the evidence of a check: what it has assumed, as a list of texts
NO_RESULT = (CheckStatus.SKIPPED, CheckStatus.INCONCLUSIVE, CheckStatus.ERROR)


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One check with its evidence.

    Attributes:
        name: permanent name, e.g. "ledger.chain".
        status: how it ended.
        message: the result in words; a refusal by the plant is quoted.
        observed: the value that was judged, or None.
        threshold: the limit that it was compared with, or None.
        unit: unit of both.
        evidence: further values, JSON-able.
        required: True where the phase cannot pass without it.
        only_reported: True where it does not count for the verdict on its phase.
        duration_s: plant seconds that it took.
    """

    name: str
    status: CheckStatus
    message: str
    observed: float | str | None = None
    threshold: float | str | None = None
    unit: str = ""
    evidence: Mapping[str, object] = field(default_factory=dict)
    required: bool = True
    only_reported: bool = False
    duration_s: float = 0.0

    @property
    def ending(self) -> str:
        """The status in words; marks a check that did not pass but does not count."""
        reported = self.only_reported and self.status is not CheckStatus.PASSED
        return f"{self.status}, only reported" if reported else self.status.value


class PhaseVerdict(StrEnum):
    """The verdict on a phase."""

    PASSED = "passed"
    SKIPPED = "skipped"
    UNDECIDED = "undecided"
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class PhaseResult:
    """A phase and all its checks.

    A phase has the worst status of its checks, passed < skipped < inconclusive < error < failed. A dry-run check is
    reported and never counts. A *required* check must pass: if it is skipped, inconclusive or in error, the phase is
    undecided, which never counts as passed. A phase that needs no check and has passed none is skipped.
    """

    phase: Phase
    checks: tuple[CheckResult, ...]
    started_s: float = 0.0
    ended_s: float = 0.0
    needs_operator: bool = False  # repeating the failed phase would do harm, so only a person may ask for it

    @property
    def status(self) -> CheckStatus:
        """The worst status among the checks that count; a phase without any is inconclusive."""
        effective = [check.status for check in self.checks if not check.only_reported]
        return max(effective, key=tuple(CheckStatus).index, default=CheckStatus.INCONCLUSIVE)

    @property
    def verdict(self) -> PhaseVerdict:
        """FAILED if any check failed, UNDECIDED if a required one has not passed, else PASSED or SKIPPED."""
        if self.status is CheckStatus.FAILED:
            return PhaseVerdict.FAILED
        if self.undecided():
            return PhaseVerdict.UNDECIDED
        return PhaseVerdict.PASSED if self.counts()["passed"] else PhaseVerdict.SKIPPED

    def counts(self) -> dict[str, int]:
        """How many checks ended how; those that are inconclusive or met an error are both "undecided"."""
        statuses = [check.status for check in self.checks]
        return {
            "passed": statuses.count(CheckStatus.PASSED),
            "failed": statuses.count(CheckStatus.FAILED),
            "skipped": statuses.count(CheckStatus.SKIPPED),
            "undecided": statuses.count(CheckStatus.INCONCLUSIVE) + statuses.count(CheckStatus.ERROR),
        }

    def failed(self) -> tuple[CheckResult, ...]:
        """The checks that failed and count."""
        return tuple(c for c in self.checks if c.status is CheckStatus.FAILED and not c.only_reported)

    def undecided(self) -> tuple[CheckResult, ...]:
        """The required checks that neither passed nor failed."""
        effective = [check for check in self.checks if not check.only_reported]
        undecided = tuple(c for c in effective if c.required and c.status in NO_RESULT)
        return undecided if effective else (_NO_CHECKS,)


_NO_CHECKS = CheckResult("none", CheckStatus.INCONCLUSIVE, "the phase ran no check that counts towards its verdict")


class ExitCode(IntEnum):
    """The permanent exit codes of `iace run` and, when it ends, `iace govern`; the manual prints their docstrings."""

    COHERENT_LOCK = 0
    """Success. For `iace canary`, the new version is as good as the old one.

    In a run, every phase passed or was skipped, no KPI stayed outside its limits, no confirmed bad server is left in
    service, and the cluster raises no alarm."""
    FINDING = 1
    """`iace doctor`, `backtest`, `canary` or `simulate` found a problem, or the daemon refused a command or does not
    know its subject. `iace run` and `iace govern` never end so."""
    USAGE = 2
    """The command line is wrong. Flags cannot be abbreviated."""
    PHASE_I_FAILED = 10
    """Core initialisation failed: a module is offline, the stream has gaps, telemetry cannot be read back, or
    coherence, GAS or RSI is outside its limits. Fix what the failed check names."""
    PHASE_II_FAILED = 20
    """Ledger integrity and entropy burn failed: the ledger was robbed, changed, forked or inflated, contains wash
    trades, or answers wrongly. Do not trust it, and compare it with an earlier copy."""
    PHASE_III_FAILED = 30
    """Field security failed: coherence is unstable, the gravity field is abnormal, or a test fault was not isolated and
    undone. Do not use the cluster until the phase passes."""
    PHASE_IV_FAILED = 40
    """Proposals and self-healing failed: a proposal or a correction could not be carried out. Check the disk space and
    the permission to write."""
    CRITICAL_DISSONANCE = 50
    """KPIs are outside their limits at the end, or the cluster raises its own alarm. There are too many problems,
    healing needs more time, or IACE was not allowed to act. With 5 or 10 nodes, noise in the action cost can also cause
    it."""
    ISOLATION_BLOCKED = 51
    """A confirmed bad server is still in service, because of a guard or a dry run. With `--fail-on-isolation`, also one
    that has recovered since. Repair the named servers."""
    SAFE_MODE = 60
    """The run ended in SAFE_MODE: the sensors contradict the service, most servers look bad at the same time, or an
    action failed. Check them in this order."""
    INCONCLUSIVE = 61
    """There is too little evidence for a verdict, for example because of the deadline, missing permission for probes,
    missing measurements, or too few requests. Provide what the message names."""
    BAD_DATA = 65
    """A scenario, recording, journal or ledger cannot be read. Repair the named file."""
    PLANT_UNAVAILABLE = 69
    """The governed system or the source of data does not answer, or its answer is invalid.

    Start it, or correct its address or the named
    selector."""
    INTERNAL_ERROR = 70
    """IACE has a bug. Report it with the named crash file."""
    STORE_FAILED = 74
    """The journal, the telemetry or the report cannot be written. Free disk space."""
    NOT_LEADER = 75
    """Another controller governs the same system, or uses the same directory. Stop it, or use another `--data-dir` and
    `--report`."""
    NOT_PERMITTED = 77
    """IACE lacks the permission for a file or directory."""
    CONFIG_INVALID = 78
    """The configuration is invalid. `iace config check` lists all mistakes."""
    INTERRUPTED = 130
    """Ctrl-C stopped IACE, which has cleaned up."""
    TERMINATED = 143
    """SIGTERM stopped IACE, which has cleaned up."""


# In the order of precedence. The first matching class counts, so a subclass precedes its base.
_ERROR_CODES: Mapping[type[errors.IaceError], ExitCode] = {
    errors.InvariantBreachError: ExitCode.INTERNAL_ERROR,
    errors.StoreFailedError: ExitCode.STORE_FAILED,
    errors.NotLeaderError: ExitCode.NOT_LEADER,
    errors.NotPermittedError: ExitCode.NOT_PERMITTED,
    errors.ConfigInvalidError: ExitCode.CONFIG_INVALID,
    errors.BadDataError: ExitCode.BAD_DATA,
    errors.PlantError: ExitCode.PLANT_UNAVAILABLE,
}

PRECEDENCE: tuple[ExitCode, ...] = (
    *_ERROR_CODES.values(),
    ExitCode.INTERRUPTED,
    ExitCode.TERMINATED,
    ExitCode.PHASE_I_FAILED,
    ExitCode.PHASE_II_FAILED,
    ExitCode.PHASE_III_FAILED,
    ExitCode.SAFE_MODE,
    ExitCode.ISOLATION_BLOCKED,
    ExitCode.CRITICAL_DISSONANCE,
    ExitCode.PHASE_IV_FAILED,
    ExitCode.INCONCLUSIVE,  # what is not known takes nothing away from a proven failure
)

# The codes up to 60 judge the governed system, except a proposal that could not be written (40) and errors of use.
VERDICTS = frozenset(code for code in ExitCode if code <= ExitCode.SAFE_MODE)
VERDICTS -= {ExitCode.FINDING, ExitCode.USAGE, ExitCode.PHASE_IV_FAILED}


@dataclass(frozen=True, slots=True)
class Facts:
    """The facts that determine the outcome of a run.

    Attributes:
        phases: results of the phases that were run, in order.
        errors: the errors that stopped the run; any that is not an `IaceError` is a bug.
        signal: the code of the signal that stopped the run, or None.
        undecided: reasons why the run has no verdict (deadline, an isolation that was never verified, ...).
        safe_mode: why SAFE_MODE held at the end, or None.
        blocked: bad nodes that a guard still forbade to isolate at the end, each as "node (guard)".
        unhealthy: KPIs persistently outside their limits at the end.
        blocked_subjects: the names of the nodes and clusters in `blocked`.
        likely_cause: what explains a cluster's bad KPIs at the end; "" if nothing does.
        bad_in_service: the other confirmed bad nodes and clusters that still serve, as in a dry run.
        alarm: the alarm that the cluster itself raises at the end, in words; "" without one.
        success: what exit code 0 means, for a run that has left out phases; "" for the usual one.
    """

    phases: tuple[PhaseResult, ...] = ()
    errors: tuple[BaseException, ...] = ()
    signal: ExitCode | None = None
    undecided: tuple[str, ...] = ()
    safe_mode: str | None = None
    blocked: tuple[str, ...] = ()
    unhealthy: tuple[str, ...] = ()
    blocked_subjects: tuple[str, ...] = ()
    likely_cause: str = ""
    bad_in_service: tuple[str, ...] = ()
    alarm: str = ""
    success: str = ""


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a run ended.

    Attributes:
        code: the exit code.
        causes: every cause as text, the deciding one first.
        phase: the phase whose result is the deciding cause; None for another cause.
        blocked_subjects: the bad nodes and clusters that a guard kept in service at the end.
    """

    code: ExitCode
    causes: tuple[str, ...]
    phase: Phase | None = field(default=None, compare=False)
    blocked_subjects: tuple[str, ...] = field(default=(), compare=False)

    @property
    def coherent(self) -> bool:
        """True for exit code 0 alone."""
        return self.code is ExitCode.COHERENT_LOCK

    @property
    def status_code(self) -> str:
        """The status for QECS clients, which have only two: a run without a verdict gets the second one."""
        return "200_COHERENT_LOCK" if self.coherent else "500_CRITICAL_DISSONANCE"

    @property
    def judged(self) -> bool:
        """Whether the run has a verdict; if not, it was stopped, failed itself or had too little data."""
        return self.code in VERDICTS

    @property
    def verdict(self) -> str:
        """The verdict as shown to users: the status, or "NO_VERDICT"."""
        return self.status_code if self.judged else "NO_VERDICT"


def code_of(error: BaseException) -> ExitCode:
    """The exit code of a single error; any that is not an `IaceError` is a bug."""
    if isinstance(error, errors.RequestRefusedError):
        return ExitCode.FINDING
    return next((code for kind, code in _ERROR_CODES.items() if isinstance(error, kind)), ExitCode.INTERNAL_ERROR)


def decide(facts: Facts) -> Outcome:
    """The outcome of a run: the first cause in `PRECEDENCE` gives the exit code, and all are listed."""
    causes = sorted(_causes(facts), key=lambda cause: PRECEDENCE.index(cause.code))
    if not causes and not any(result.phase is Phase.PHASE_IV for result in facts.phases):
        return Outcome(ExitCode.INCONCLUSIVE, ("the run ended before Phase IV",))
    if not causes:
        has_skipped = any(result.verdict is PhaseVerdict.SKIPPED for result in facts.phases)
        phases = "no phase failed" if has_skipped else "every phase passed"
        success = facts.success or f"{phases}, and no KPI stayed outside its limits"
        return Outcome(ExitCode.COHERENT_LOCK, (success, *_taken_on_trust(facts.phases)))
    texts = [cause.text for cause in causes]
    if facts.likely_cause and causes[0].code in VERDICTS and any(cause.is_of_health for cause in causes):
        texts.append(f"likely cause: {facts.likely_cause}")
    return Outcome(causes[0].code, tuple(texts), causes[0].phase, facts.blocked_subjects)


def _taken_on_trust(phases: Iterable[PhaseResult]) -> list[str]:
    evidence = (check.evidence.get(TAKEN_ON_TRUST) for result in phases for check in result.checks)
    return [f"taken on trust: {'; '.join(texts)}" for texts in evidence if isinstance(texts, list)]


_NOT_OF_HEALTH = ("ledger.", "plant.", "stream.", "telemetry.")  # the beginnings of such checks' names


class _Cause(NamedTuple):
    code: ExitCode
    text: str
    phase: Phase | None = None
    is_of_health: bool = True  # whether the likely cause may explain it


def _causes(facts: Facts) -> list[_Cause]:
    causes = [_Cause(code_of(error), _sentence(error)) for error in facts.errors]
    if facts.signal is not None:
        causes.append(_Cause(facts.signal, f"stopped by signal ({facts.signal.name})"))
    for result in facts.phases:
        if result.verdict is PhaseVerdict.FAILED:
            texts = "; ".join(f"{check.name}: {check.message}" for check in result.failed())
            code = ExitCode[f"{result.phase}_FAILED"]
            is_of_health = not all(check.name.startswith(_NOT_OF_HEALTH) for check in result.failed())
            causes.append(_Cause(code, f"{result.phase} failed: {texts}", result.phase, is_of_health))
        elif result.verdict is PhaseVerdict.UNDECIDED:
            texts = "; ".join(f"{check.name} {check.status}: {check.message}" for check in result.undecided())
            causes.append(_Cause(ExitCode.INCONCLUSIVE, f"{result.phase} is undecided: {texts}", result.phase))
    causes += [_Cause(ExitCode.INCONCLUSIVE, reason) for reason in facts.undecided]
    if facts.safe_mode is not None:
        causes.append(_Cause(ExitCode.SAFE_MODE, f"in SAFE_MODE: {facts.safe_mode}"))
    if facts.blocked:
        causes.append(_Cause(ExitCode.ISOLATION_BLOCKED, f"isolation blocked by a guard: {', '.join(facts.blocked)}"))
    if facts.unhealthy:
        causes.append(_Cause(ExitCode.CRITICAL_DISSONANCE, f"outside limits at the end: {', '.join(facts.unhealthy)}"))
    if facts.alarm:
        causes.append(_Cause(ExitCode.CRITICAL_DISSONANCE, facts.alarm, is_of_health=False))
    if facts.bad_in_service:
        # No guard has kept them, so the harm that they do says more than the code of a blocked isolation.
        code = ExitCode.CRITICAL_DISSONANCE if facts.unhealthy else ExitCode.ISOLATION_BLOCKED
        causes.append(_Cause(code, f"confirmed as bad, and still in service: {', '.join(facts.bad_in_service)}"))
    return causes


def _sentence(error: BaseException) -> str:
    return str(error) if isinstance(error, errors.IaceError) else f"{type(error).__name__}: {error}"
