"""Words the conditions of IACE itself, of its repair programs and of KPIs, which `controller_conditions.py` finds."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from controller.views.alerting.alerts import Alert, Wording, by_name, kpi_title, safe_mode_exit, wrong_side
from controller.views.report.event_text import assignments, bounds_text, failed_program_text, named, times
from controller.views.report.likely_cause import likely_cause, remedy
from controller.views.status.daemon_status import DaemonStatus, safe_mode_text
from controller.views.status.in_force import in_force
from metrics.kpi import CATALOGUE
from metrics.number_text import counted, percent, quantity
from metrics.shell_text import iace_command
from metrics.store.sqlite import BYTES_A_MIB
from state.journal.records import APPROVED_SEARCH, ProposalStatus
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING
from state.machine.event_fields import only
from state.problems.problem import Condition, SubjectKind

Figures = Mapping[str, Any]

_WITHOUT_NODES = "Find out what changed in the system when this began: `{history}` shows the course"
_PHASE_CHECKS = ("ledger.probe.", "ledger.stress", "field.", "telemetry.")  # governing does not repeat these
_RUN_AGAIN = (
    "Remove the cause. Then stop the daemon, and let `iace run` pass this check, with the same data directory and "
    "--allow-probes or --allow-fault-injection"
)


def controller_wording(status: DaemonStatus, condition: Condition) -> Wording:
    """Return the sentence of a condition's alert, filled with its figures, and the advice."""
    alert = alert_for(status, condition.alert)
    values = {**condition.figures, "changes_nothing": "" if in_force(status) else " and changes nothing"}
    if words := _broken_limit if condition.kind is SubjectKind.KPI else _WORDS.get(alert.name):
        values |= words(status, condition.figures)
    to_do = values.get("to_do") or status.terms.fill(alert.to_do)
    return Wording(status.terms.fill(alert.sentence, **values), to_do, values.get("cause", ""))


def alert_for(status: DaemonStatus, name: str) -> Alert:
    """Return an alert with the texts for the governed system."""
    return by_name()[name].for_program() if status.record.is_of_program else by_name()[name]


def cause_in_cluster(status: DaemonStatus) -> str:
    """Return what explains the bad KPIs of a QECS cluster; "" if nothing does."""
    return likely_cause(status.assessment, status.parameters, status.policies.common.gravity_critical)


def _remedy_in_cluster(status: DaemonStatus) -> str:
    """What to do about `cause_in_cluster`, as a sentence."""
    return _capitalised(remedy(status.assessment, status.parameters, status.policies.common.gravity_critical))


def _capitalised(text: str) -> str:
    return text[:1].upper() + text[1:]


def _broken_limit(status: DaemonStatus, figures: Figures) -> Figures:
    kpi = figures["kpi"]
    limit = figures["limit"]
    is_critical = figures["is_critical"]
    words = {
        "title": kpi_title(kpi),
        "side": wrong_side(limit),
        "level": "critical" if is_critical else "healthy",
        "value": quantity(limit.critical if is_critical and limit.critical is not None else limit.healthy),
        "now": quantity(figures["now"]),
        "cause": cause_in_cluster(status),
    }
    if kpi.name == "action_cost" and words["cause"]:  # the alert's own advice only guesses the cause
        words["to_do"] = _remedy_in_cluster(status)
    topology = None if status.assessment is None else status.assessment.topology
    has_nodes = topology is not None and bool(topology.clusters)
    if (kpi.is_own or kpi.name in CATALOGUE) and not has_nodes:  # the alert's own advice is about nodes
        words["to_do"] = _WITHOUT_NODES.format(history=iace_command("history", kpi.name))
        policies = (status.healing.of_group(status.healing.group_of(t.previous)) for t in status.durable.open_trials)
        if any(kpi.name in policy.limits.targets for policy in policies):
            words["to_do"] = f"IACE is trying other values, and says so if it gives up. {words['to_do']}"
    for proposal in status.durable.proposals.values():
        if proposal.status is ProposalStatus.PROPOSED and proposal.parameters is not None:
            words["to_do"] = _how_to_approve(proposal.id)
    return words


def _how_to_approve(proposal: str) -> str:
    approve = iace_command("proposals approve", proposal, "--reason", "TEXT")
    return f"Start the proposed trial: {approve}. More: {iace_command('proposals show', proposal)}"


def _waiting_proposal(status: DaemonStatus, figures: Figures) -> Figures:
    proposal = figures["proposal"]
    broken = () if status.assessment is None else status.assessment.unhealthy()
    why = f"{named(broken)} {'is outside its limit' if len(broken) == 1 else 'are outside their limits'}. "
    what = "a search that begins with" if proposal.direction == APPROVED_SEARCH else "a trial of"
    what += f" {assignments(proposal.parameters, status.healing.notations)}"
    if present := {name: value for name, value in (proposal.previous or {}).items() if name in proposal.parameters}:
        what += f" (now {assignments(present, status.healing.notations)})"
    return {"why": why if broken else "", "what": what, "to_do": _how_to_approve(proposal.id)}


def _unknown_kpi(_status: DaemonStatus, figures: Figures) -> Figures:
    healing = "heals by the other KPIs" if figures["has_others"] else "can read none of your KPIs, heals by none"
    to_do = (
        f"Let the system or the query give {figures['subject']} as a number, or remove [kpi.{figures['subject']}] "
        "from the configuration. To check: iace doctor"
    )
    return {"effect": f"It {healing}, and verifies nothing", "to_do": to_do}


def _silencing_step(status: DaemonStatus, _figures: Figures) -> Figures:
    records = status.durable.healing_records
    lowest = {name: value for record in records for name, value in (record.lowest or {}).items()}
    highest = {name: value for record in records for name, value in (record.highest or {}).items()}
    bounds = bounds_text(lowest, highest, status.healing.notations)
    return {"bounds": bounds if records else "its values"}


def _exhausted(status: DaemonStatus, _figures: Figures) -> Figures:
    """Why healing has stopped. If others undo its values, the cluster is not to blame."""
    stops = (recorded.event for recorded in reversed(status.record.events))
    data = next((event.data for event in only(stops, ev.HealingExhausted)), None)
    if data is not None and data.get("remedy") and "cause" not in data:
        return {"why": f"IACE has stopped healing: {data['reason']}", "to_do": _capitalised(data["remedy"])}
    why = "IACE has found no parameters that hold all limits"
    return {"why": why, "cause": cause_in_cluster(status), "to_do": _remedy_in_cluster(status)}


def _not_leading(status: DaemonStatus, figures: Figures) -> Figures:
    if not figures["held_by"]:
        return {"why": "it is not the leader"}
    otherwise = "stop one of the two" if status.record.is_of_program else "configure different servers for each"
    to_do = f"Nothing, if this one is a standby: it takes over when the other one stops. Otherwise {otherwise}"
    return {"why": f"another controller governs: {figures['held_by']}", "to_do": to_do}


def _safe_mode(_status: DaemonStatus, figures: Figures) -> Figures:
    return {"why": figures["safe_mode"].reason, "to_do": safe_mode_exit(figures["safe_mode"].cause)}


def _journal_failed(_status: DaemonStatus, figures: Figures) -> Figures:
    to_do = "Check the PostgreSQL database of journal.url: iace doctor. IACE continues by itself once it answers"
    return {"to_do": to_do} if figures["is_shared"] else {}


def _disk(_status: DaemonStatus, figures: Figures) -> Figures:
    return {"free": figures["free_bytes"] / BYTES_A_MIB, "least": figures["minimum_bytes"] / BYTES_A_MIB}


def _anomaly(_status: DaemonStatus, figures: Figures) -> Figures:
    return {"times": times(figures["value"])}


def _unseen(_status: DaemonStatus, figures: Figures) -> Figures:
    if gap := figures.get("gap"):
        return {"what": f"{named(sorted(gap.nodes))}: {gap.text}" if gap.nodes else gap.text, "to_do": gap.to_do}
    servers = counted(figures["value"], "server")
    return {"what": f"IACE has no measurements of {servers} in service, so it would not detect a failure there"}


def _failed_program(_status: DaemonStatus, figures: Figures) -> Figures:
    program = figures["program"]
    step = ("--step", str(program.step)) if program.step > 1 else ()
    test = iace_command("repair", program.node, *step, "--reason", "TEXT")
    to_do = f"Correct the program or its permissions, then test it: {test}"
    return {"what": failed_program_text(program), "to_do": to_do}


def _damaged_ledger(status: DaemonStatus, figures: Figures) -> Figures:
    failures = figures["failures"]
    description = "; ".join(f"{text} ({name})" for name, text in failures.items())
    return {"what": description, "to_do": _how_to_check_again(status, figures, failures)}


def _failed_check(status: DaemonStatus, figures: Figures) -> Figures:
    return {"to_do": _how_to_check_again(status, figures, [figures["subject"]])}


def _how_to_check_again(status: DaemonStatus, figures: Figures, names: Iterable[str]) -> str:
    """How a person gets these failed checks repeated; "" if the alert's own advice is enough."""
    if not any(name.startswith(_PHASE_CHECKS) for name in names):
        return ""
    if status.safe_mode is not None and figures["phase_failed"]:
        return safe_mode_exit(status.safe_mode.cause)
    if status.phase in BEFORE_GOVERNING:
        return "Wait for the end of the phase, which is being repeated"
    return _RUN_AGAIN


# By alert, the values of its sentence that are no figures. `to_do` replaces its advice, and `cause` is the likely one.
_WORDS: Mapping[str, Callable[[DaemonStatus, Figures], Figures]] = {
    "IaceLeadershipLost": _not_leading,
    "IaceTicksMissed": lambda _, figures: {"share": percent(figures["value"])},
    "IaceSafeMode": _safe_mode,
    "IaceConfigRefused": lambda _, figures: {"why": " ".join(figures["value"].split())},
    "IacePlantDown": lambda status, _: {"source": status.terms.source},
    "IaceLedgerDamaged": _damaged_ledger,
    "IaceClusterCheckFailed": _failed_check,
    "IaceJournalFailed": _journal_failed,
    "IaceDiskFull": _disk,
    "IaceDiskFilling": _disk,
    "IaceAnomaly": _anomaly,
    "IaceAnomalyCritical": _anomaly,
    "IaceHealingExhausted": _exhausted,
    "IaceProposalWaiting": _waiting_proposal,
    "IaceStepSilencedKpis": _silencing_step,
    "IaceKpiUnknown": _unknown_kpi,
    "IaceRepairProgramFailed": _failed_program,
    "IaceEvidenceMissing": _unseen,
    "IaceStorm": lambda status, figures: {"why": safe_mode_text(status, figures["safe_mode"])},
}
