"""Defines the status: the answer of `/api/control/state`, which `iace status` shows.

To add a field, add it to `ControllerFields` and to `state` in `controller/views/status/daemon_status.py`.
"""

from typing import Annotated, NotRequired, TypedDict

from controller.views.answers.common import AT, NODE, OUTDATED, SERVER, SERVICE, SYSTEM, WEIGHT_SHARE
from controller.views.answers.events import ChangeFields
from controller.views.answers.problems import HeldBackFields, ProblemFields
from controller.views.answers.records import (
    ApprovalFields,
    ExemptNodeFields,
    IntentFields,
    PauseFields,
    TrialFields,
    ZoneFields,
)
from controller.views.answers.servers import ClusterFields, OutFields
from controller.views.answers.services import (
    CauseFields,
    NotJudgedFields,
    ObstacleFields,
    ServiceCountsFields,
    ServiceFields,
)


class SafeModeFields(TypedDict):
    """Why the controller is in SAFE_MODE, and what ends that."""

    reason: Annotated[str, "The reason as the journal has it."]
    cause: Annotated[str | None, "The kind of event that led there.", "STORM_DETECTED"]
    since_s: Annotated[float, "`since` in plant time."]
    text: NotRequired[Annotated[str, "The reason in the terms of the governed system."]]
    way_out: Annotated[str, "What ends it."]
    since: Annotated[str | None, "When it began.", AT]


class BlockedFields(TypedDict):
    """A bad server or group that a safety guard keeps in service."""

    subject: Annotated[str, "The server or group.", NODE]
    guard: Annotated[str, "The guard that last refused its isolation.", "budget_cluster"]
    harms_users: NotRequired[Annotated[bool, "Whether the users of its service are harmed, or about to be.", True]]


class ReducedFields(TypedDict):
    """A server with a reduced weight."""

    node: Annotated[str, "Its name.", SERVER]
    service: Annotated[str, "Its service.", SERVICE]
    weight_share: Annotated[float | None, f"{WEIGHT_SHARE}.", 0.1]
    zone: Annotated[str | None, "The zone with which it was reduced; null if the fault is its own.", None]


class UnseenFields(TypedDict):
    """The nodes in service without evidence."""

    count: Annotated[int, "How many there are.", 1]
    nodes: Annotated[list[str], "Their names; at most 100.", [NODE]]
    forbids: Annotated[str | None, "The guard that forbids isolations since too few others are left; else null.", None]


class UncheckedFields(TypedDict):
    """A check that has neither passed nor failed."""

    check: Annotated[str, "Its name.", "ledger.chain"]
    reason: Annotated[str, "Why it has no result.", "the plant does not show its ledger"]


class WaitingFields(TypedDict):
    """An approved proposal that has not been carried out yet."""

    proposal: Annotated[str, "Its id.", "p-0123456789ab"]
    waits_for: Annotated[str, "What it waits for.", "a reload with its settings"]
    guard: Annotated[str | None, "The guard that refuses its trial; else null.", None]


class SearchFields(TypedDict):
    """The search for better values of parameters that affect the same KPIs."""

    parameters: Annotated[list[str], "Those that it changes.", ["pool_size"]]
    kpis: Annotated[list[str], "Those that it holds within their limits.", ["wait_ms"]]
    activity: Annotated[str, "What it is doing.", "watching the limits"]
    receipt: Annotated[str | None, "What it has cost and gained for the latest problem; null before the first.", None]


class NotationFields(TypedDict):
    """How the values of a parameter are written. A size is in bytes, a time in seconds, and a word counts from 1."""

    unit: Annotated[str, "The unit in its declaration; empty without one.", "MB"]
    is_time: Annotated[bool, "Whether that is a unit of time.", False]
    words: Annotated[list[str], "Its choices, if they are words.", []]


class TunableFields(TypedDict):
    """A declared parameter."""

    name: Annotated[str, "Its name.", "lambda1"]
    value: Annotated[float | None, "Its present value; null if the system shows none.", 0.45]
    usual: Annotated[float | None, "The owner's value, while one that healing has kept applies; else null.", 0.3]
    min: Annotated[float, "The lowest value that IACE sets.", 0.01]
    max: Annotated[float, "The highest one.", 1.0]
    whole: Annotated[bool, "Whether its values are whole numbers.", False]
    mode: Annotated[str, "observe, approve or act.", "act"]
    notation: Annotated[NotationFields, "How its values are written."]


class TrialCountsFields(TypedDict):
    """How many trials of parameters there were."""

    started: Annotated[int, "All trials so far.", 2]
    failed_in_a_row: Annotated[int, "The latest trials that were rolled back, or did not help.", 0]


class RefusalCountFields(TypedDict):
    """How often a guard has refused an action."""

    rule: Annotated[str, "The action.", "restore"]
    guard: Annotated[str, "The guard.", "not_clean"]
    count: Annotated[int, "Its refusals since the daemon's start.", 12]


class JournalTipFields(TypedDict):
    """The end of the journal."""

    seq: Annotated[int, "The sequence number of the last event.", 42]
    hash: Annotated[str, "The hash of the last event."]


class ControllerFields(TypedDict):
    """The part of the status that describes the controller; `daemon_status.state` produces it."""

    version: Annotated[str, "The daemon's version of IACE.", "2.1.0"]
    phase: Annotated[str, "GOVERNING is normal; SAFE_MODE and PAUSED change nothing.", "GOVERNING"]
    phase_number: Annotated[int, "The permanent number of the phase, for dashboards.", 4]
    meaning: Annotated[str, "The phase in words.", "every server is compared with its peers"]
    came_from: Annotated[str, "The phase to which ISOLATING, HEALING, SAFE_MODE and PAUSED return.", "GOVERNING"]
    held_by: NotRequired[Annotated[str | None, "Another controller that acts instead of this one; else null.", None]]
    undecided: NotRequired[Annotated[str | None, "Why no decision is possible at present; else null.", None]]
    connected: Annotated[bool, "Whether the plant answers.", True]
    unreachable: NotRequired[Annotated[str | None, "Why the plant cannot be reached; else null."]]
    plant: Annotated[str, "The address or name of the governed system.", "http://127.0.0.1:8600"]
    system: Annotated[str, SYSTEM, "fleet"]
    dry_run: Annotated[bool, "Whether IACE only reports what it would do.", False]
    epoch: Annotated[int, "Rises with each controller that takes over; actions of earlier ones are refused.", 1]
    tick: Annotated[int | None, "The number of the latest tick; null before the first.", 3600]
    plant_time_s: Annotated[float, "The plant's time now.", 3600.0]
    time: Annotated[float | None, "Unix time of the latest measurement, or of now before the first.", 1769860800.0]
    safe_mode: Annotated[SafeModeFields | None, "Null unless it is in SAFE_MODE."]
    pause: Annotated[PauseFields | None, "The pause of the whole controller; null without one."]
    trial: Annotated[TrialFields | None, "The open trial of parameters, or one of them; null without one.", None]
    in_flight: Annotated[list[IntentFields], "Actions whose effect has not been read back yet.", []]
    wells: Annotated[list[str], "Servers and groups in service that are confirmed to be bad.", []]
    blocked: Annotated[list[BlockedFields], "Bad servers and groups that a safety guard keeps in service.", []]
    reduced: NotRequired[Annotated[list[ReducedFields], "Servers with a reduced weight.", []]]
    zones: NotRequired[Annotated[list[ZoneFields], "Zones that requests are moved away from.", []]]
    idle_services: NotRequired[
        Annotated[list[str], "Services that have no server in service and need none, such as an idle colour.", []]
    ]
    exemptions: Annotated[list[ExemptNodeFields], "Exemptions from isolation, including those that begin later.", []]
    isolation_tokens: Annotated[float, "How many isolations the rate limit allows now.", 3.0]
    nodes: Annotated[int, "All nodes.", 20]
    out: Annotated[int, "Nodes out of service.", 1]
    unseen: NotRequired[Annotated[UnseenFields, "Nodes in service without evidence."]]
    unhealthy: Annotated[list[str], "KPIs that are persistently outside a limit.", []]
    parameters: Annotated[dict[str, float] | None, "The parameters of a cluster or a program; else null.", None]
    tunables: Annotated[list[TunableFields], "The parameters that healing may change; empty for a fleet."]
    searches: Annotated[list[SearchFields], "The search of each group of parameters.", []]
    waiting: Annotated[list[WaitingFields], "Approved proposals that have not been carried out yet.", []]
    trials: Annotated[TrialCountsFields, "The trials of parameters so far."]
    refusals: Annotated[list[RefusalCountFields], "How often each guard has refused each action."]
    journal: Annotated[JournalTipFields, "The last event."]


class SummaryFields(TypedDict, total=False):
    """The part of the status that says what is wrong; `problem_summary.summary` produces it."""

    out_nodes: Annotated[list[OutFields], "The nodes out of service, with reason and end; at most 100."]
    worst_cluster: Annotated[ClusterFields | None, "Null if no cluster is conspicuous."]
    problems: Annotated[list[ProblemFields], "All problems, the most severe first."]
    in_force: Annotated[str | None, "The open trial with its values and the owner's, as a sentence; else null.", None]
    held_back: Annotated[list[HeldBackFields], "Actions refused at present, with the reason."]
    unknown: Annotated[list[str], "KPIs without current values.", []]
    unpublished: Annotated[list[str], "The KPIs of `unknown` that a QECS cluster does not publish at all.", []]
    worse_since: Annotated[str | None, "Start of the first problem.", AT]
    changes: Annotated[list[ChangeFields], "What was done and changed since shortly before `worse_since`."]


class StateFields(ControllerFields, SummaryFields, total=False):
    """The controller's state."""

    services: Annotated[
        list[ServiceFields], "All if they are at most 8; else up to 100 with a problem, pause or deployment."
    ]
    service_counts: Annotated[ServiceCountsFields | None, "Of a fleet: how many services there are; else null.", None]
    healthy_services: Annotated[list[str], "The names of the healthy services of a fleet, if they are at most 40."]
    unchecked: Annotated[
        list[UncheckedFields], "Checks of a QECS cluster or a program that have neither passed nor failed.", []
    ]
    not_judged: Annotated[list[NotJudgedFields], "Faults that no signal shows.", []]
    obstacles: Annotated[list[ObstacleFields], "What keeps IACE from acting.", []]
    slower_nodes: Annotated[
        list[str], "Servers that are slower than their peers, too slightly or briefly to drain.", []
    ]
    causes: Annotated[list[CauseFields], "What the bad servers share, the best explanation first."]
    approvals: Annotated[list[ApprovalFields], "Isolations that wait for approval."]
    settings_problems: Annotated[list[str], "Settings without their full effect, and damage to stored data.", []]
    not_healed: Annotated[str | None, "Why the system's parameters cannot be used for healing; else null.", None]
    outdated: Annotated[str | None, OUTDATED, None]
    is_late: NotRequired[Annotated[bool, "Whether it is outdated only because the next tick is late.", False]]
