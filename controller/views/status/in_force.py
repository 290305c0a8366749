"""Says which unverified values apply. Every message and `iace status` have this sentence while any do."""

from collections.abc import Iterable, Mapping

from controller.views.status.daemon_status import DaemonStatus
from metrics.notation import PLAIN
from state.journal.records import Trial


def in_force(status: DaemonStatus) -> str:
    """Return the open trials with their values and the owner's, without a full stop; "" if there is none.

    It says what IACE has requested, because even values that the system has confirmed may not act yet.
    """
    return ". ".join(_sentence(status, trial) for trial in status.durable.unverified_trials)


def _sentence(status: DaemonStatus, trial: Trial) -> str:
    title = f"Trial {trial.number}, open since {status.calendar.text(trial.started_s)}"
    # Until a step is confirmed, the one before it may apply.
    step = next((values for values in (trial.proposed, trial.superseded) if values and _changed(trial, values)), None)
    if trial.superseded and _changed(trial, trial.superseded) and trial.rollback_key is not None:
        is_shown = trial.superseded.items() <= (status.parameters or {}).items()
        step = trial.superseded if is_shown else step
    tried = "" if step is None else _beside_owners(status, trial, step, _changed(trial, step))
    remains = f", so {tried} may still apply" if tried else ""
    if trial not in status.durable.open_trials:
        return f"Trial {trial.number}: its rollback has failed, and IACE repeats it{remains}"
    if trial.rollback_key is not None:
        return f"{title}: IACE has requested its rollback, not confirmed yet{remains}"
    unconfirmed = "" if trial.applied else ", not confirmed yet"
    if step is trial.proposed and trial.requested is not None:
        return f"{title}: the system has made {tried} of what IACE has requested"
    if step is trial.proposed:
        return f"{title}: IACE has requested {tried}{unconfirmed}"
    earlier = _beside_owners(status, trial, trial.previous, trial.previous)
    return f"{title}: IACE has requested the earlier values for now, {earlier}{unconfirmed}{remains}"


def _changed(trial: Trial, values: Mapping[str, float]) -> list[str]:
    return [name for name, value in values.items() if trial.previous.get(name, value) != value]


def _beside_owners(status: DaemonStatus, trial: Trial, values: Mapping[str, float], names: Iterable[str]) -> str:
    """These values, each with the owner's, and with the one before the trial if IACE had healed that."""
    texts = []
    for name in names:
        previous = trial.previous[name]
        tuned = status.durable.tuned.get(name)
        usual = tuned.usual if tuned is not None and tuned.healed == previous else previous
        is_declared = name in status.healing.known_names  # a trial may outlast that
        text = (status.healing if is_declared else status.record.past().trials).notations.get(name, PLAIN).text
        before = "" if previous in (usual, values[name]) else f", before the trial: {text(previous)}"
        texts.append(f"{name} = {text(values[name])} (yours: {text(usual)}{before})")
    return ", ".join(texts)
