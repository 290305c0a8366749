"""Says in plain words what a run did in a QECS cluster: which node was bad, how soon it was out, and whether it helped.

Every sentence comes from the run's record. That record has the start of a scenario's fault, but not the nodes that the
fault has hit. So a sentence may say that an isolation followed a fault, and never that the node had that fault.
"""

from collections.abc import Sequence

from controller.views.history.blocked import Blocked
from controller.views.history.history import History
from controller.views.history.isolations import Step
from controller.views.history.trials import Trials
from controller.views.report.event_text import named, vocabulary, why_refused
from controller.views.report.run_record import RunRecord
from metrics.number_text import counted
from metrics.time_text import duration
from state.governor import Refusal
from state.journal.records import POLICY
from state.machine.event import EventKind

SUBJECTS_MAX = 5  # bad nodes or clusters that get their own sentences


def what_happened(record: RunRecord) -> list[str]:
    """One paragraph for the self-test, one for each bad node or cluster, and one for healing."""
    history = record.past()
    confirmations = history.confirmations
    steps = [step for step in history.isolations.steps if step.probe is None and step.by == POLICY]
    subjects = list(dict.fromkeys([*confirmations, *(step.node for step in steps)]))

    paragraphs = _self_test(history)
    for subject in subjects[:SUBJECTS_MAX]:
        isolations = [step for step in steps if step.node == subject and step.verified]
        if isolations:
            delay = _delay(isolations[0], history)
            sentences = [f"IACE found that {subject} was bad, and isolated it{delay}.", *_result(isolations, record)]
        else:
            sentences = [f"IACE found that {subject} was bad.", *_why_not_isolated(subject, record, history)]
        paragraphs.append(" ".join(sentences))
    if further_subjects := subjects[SUBJECTS_MAX:]:
        paragraphs.append(f"IACE also found these to be bad: {named(further_subjects)}.")

    # A run that ended in an early phase, or a cluster that shows no nodes, proves nothing about its nodes.
    has_governed = any(recorded.event.kind is EventKind.WINDOW_ENDED for recorded in record.events)
    if not subjects and has_governed and record.nodes:
        paragraphs.append("IACE found no other node to isolate." if paragraphs else "IACE found no node to isolate.")
    return [*paragraphs, *_healing(history.trials, "program" if record.is_of_program else "cluster")]


def _self_test(history: History) -> list[str]:
    """The isolation of phase III, which a reader would otherwise take for a real fault."""
    tested = [step for step in history.isolations.steps if step.probe is not None and step.verified]
    if not tested:
        return []
    step = tested[-1]
    actions = "and isolated it" if step.restored_at_s is None else "isolated it, and brought it back"
    return [f"As a self-test, IACE made {step.node} fail, {actions}."]


def _delay(step: Step, history: History) -> str:
    """How soon the cluster showed the node as isolated; "" if the record has no time to count from."""
    earlier = [event for event in history.confirmations.get(step.node, ()) if event.at_s <= step.intended_at_s]
    bad_since_s = earlier[-1].data.get("finding", {}).get("since_s") if earlier else None
    if bad_since_s is None or step.verified_at_s is None:
        return ""
    fault_times = [event.at_s for event in history.probes if event.data["probe"].startswith("scenario/")]
    # With several faults, IACE does not know which one to count from. A real fault's start is unknown altogether.
    if len(fault_times) == 1 and fault_times[0] <= bad_since_s:
        return f" {duration(step.verified_at_s - fault_times[0])} after the scenario's fault began"
    return f" {duration(step.verified_at_s - bad_since_s)} after it began to look bad"


def _result(isolations: Sequence[Step], record: RunRecord) -> list[str]:
    """Whether the latest isolation of a node has helped, and whether the node has returned."""
    latest = isolations[-1]
    sentences = []
    isolation = "that"
    if len(isolations) > 1:
        sentences.append(f"It was isolated {len(isolations)} times in all.")
        isolation = "the last isolation"
    if latest.helped is None:
        sentences.append(f"IACE could not tell whether {isolation} helped.")
    else:
        sentences.append(f"{isolation.capitalize()} {latest.benefit}.")
    if latest.restored_at_s is not None:
        sentences.append(f"The node returned at {record.calendar.text(latest.restored_at_s)}.")
    return sentences


def _why_not_isolated(subject: str, record: RunRecord, history: History) -> list[str]:
    """What became of a bad node or cluster without a verified isolation; nothing if the record does not say."""
    attempts = [step for step in history.isolations.steps if step.node == subject and step.probe is None]
    if attempts:
        failure = attempts[-1].failure
        return [f"Its isolation failed: {failure}." if failure else "The cluster did not confirm its isolation."]
    refusals = [refused.latest for refused in record.refusals.values() if refused.latest.rule == "isolate"]
    candidates: list[Refusal | Blocked] = [*refusals, *history.blocked]
    obstacles = [obstacle for obstacle in candidates if obstacle.subject == subject]
    if not obstacles:
        return []
    latest = max(obstacles, key=lambda obstacle: obstacle.at_s)
    return [f"IACE did not isolate it: {why_refused(latest, vocabulary(record.system))}."]


def _healing(all_trials: Trials, system: str) -> list[str]:
    """How many changes of the parameters IACE tried and kept. `healing_result` adds what they achieved."""
    trials = all_trials.tried
    if not trials:
        return []
    kept = sum(trial.outcome == "kept" for trial in trials)
    paragraph = f"IACE tried {counted(len(trials), 'change')} of the {system}'s parameters, and kept {kept or 'none'}."
    if all_trials.was_undone:
        paragraph += f" The {system} did worse than before healing, so IACE decided to restore your values."
    return [paragraph]
