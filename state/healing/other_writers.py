"""Notices that something else sets the parameters back to their earlier values.

That is usually a restart, after which the search sets the values that had healed the system again. But
resets that follow IACE's writes closely, again and again, come from a rival writer, such as a deployment tool. Healing
cannot win against that, and each attempt disturbs the system. So it stops, and says why.
"""

from collections.abc import Mapping

from state.governor_inputs import Draft
from state.healing import HealingPolicy
from state.journal.records import DurableState, Trial
from state.machine import event_fields as ev

OTHER_WRITER = "other_writer"  # the guard
CLOSE_S = 120.0  # after a write of IACE, in which a reset may be the answer to it
RESETS_MAX = 3  # close ones in a row, each within `backoff_max_s` of the one before
REASON = "something else keeps setting the parameters back, such as a deployment tool"
REMEDY = "find that writer; let it leave these parameters alone, or give it better values"


def note_reset(
    draft: Draft, policy: HealingPolicy, present: Mapping[str, float], replaced: Trial | None = None
) -> None:
    """Record it if values of IACE have become the earlier ones again: kept values, or those of a `replaced` trial."""
    state = draft.state
    values = {name: tuned.usual for name, tuned in state.tuned.items() if present.get(name) == tuned.usual}
    if replaced is not None:
        changed = (name for name, value in replaced.previous.items() if value != replaced.proposed[name])
        values |= {name: present[name] for name in changed if present.get(name) == replaced.previous[name]}
    if values and state.healing is not None:
        is_close = replaced is not None or draft.now_s - (state.healing.changed_s or 0.0) <= CLOSE_S
        resets = recent_resets(state, policy, draft.now_s) + 1 if is_close else 0
        draft.record(ev.ParametersReset, values=values, resets=resets, notations=policy.stored_notations)


def recent_resets(state: DurableState, policy: HealingPolicy, now_s: float) -> int:
    """How often in a row a reset has followed a write closely; 0 if the last time is long ago."""
    record = state.healing
    if record is None or record.reset_s is None or now_s - record.reset_s >= policy.backoff_max_s:
        return 0
    return record.resets or 0
