"""Defines the answers on services, and on what their bad servers share."""

from typing import Annotated, NotRequired, TypedDict

from controller.views.answers.changes import ServiceChangeFields
from controller.views.answers.common import (
    AT,
    BAD,
    NOT_JUDGED,
    SERVER,
    SERVICE,
    WEIGHT_SHARE,
    AccountFields,
    NoteFields,
)
from controller.views.answers.records import PauseFields
from controller.views.answers.servers import NodeFields
from controller.views.answers.usual import UsualFields


class BadNodeFields(TypedDict):
    """A server that is bad and still gets requests."""

    node: Annotated[str, "Its name.", SERVER]
    reason: Annotated[str | None, "Its evidence in words.", BAD]
    why: Annotated[str, "Why it has its status."]
    outlook: NotRequired[Annotated[str | None, "The end of `why`, on its isolation; null if it does not look bad now."]]
    weight_share: Annotated[float | None, f"{WEIGHT_SHARE}, if its weight is reduced; else null.", None]
    limited_by: NotRequired[Annotated[str | None, "If its weight is reduced: the limit that prevents a drain.", None]]
    balancer_note: NotRequired[Annotated[NoteFields | None, "What its balancer says about it.", None]]
    since: Annotated[str | None, "When IACE last changed its status; null if it has not.", AT]


class ServiceAdviceFields(TypedDict):
    """What to do about a service."""

    to_do: Annotated[str | None, "What the operator should do; null if nothing.", f"Repair {SERVER}"]
    steps: NotRequired[Annotated[list[str], "`to_do` step by step.", [f"Repair {SERVER}"]]]
    shared_with: NotRequired[Annotated[list[str], "The services that fail together, if the first step names them.", []]]


class SpeedFields(TypedDict):
    """How long the users of a service wait."""

    slow_requests: NotRequired[
        Annotated[int | None, "By a log: its requests that took far longer than at other servers; else null.", None]
    ]
    response_ms: NotRequired[
        Annotated[float | None, "The mean response time of its requests at all servers; null: not known.", 42.0]
    ]
    response_window_s: NotRequired[Annotated[float | None, "The time that `response_ms` covers.", 15.0]]


class ServiceFields(ServiceAdviceFields, SpeedFields, UsualFields):
    """A service: servers that do the same work."""

    service: Annotated[str, "Its name; the only service may have none.", SERVICE]
    nodes: Annotated[int, "Its servers.", 8]
    out: Annotated[int, "Servers out of service, including those drained by others.", 1]
    bad: Annotated[int, "Servers in service that are far worse than their peers.", 0]
    reduced: NotRequired[Annotated[int, "Servers in service whose weight IACE has reduced.", 0]]
    unseen: Annotated[int, "Servers in service without measurements.", 0]
    on_probation: NotRequired[Annotated[list[str], "Up to 3 servers that have returned, and are on probation.", []]]
    on_probation_total: NotRequired[Annotated[int, "How many servers are on probation.", 0]]
    too_few: Annotated[bool, "Whether it has too few servers for one to be isolated."]
    mode: Annotated[str, "What is done about a bad server: observe, approve or act."]
    inactive: Annotated[str | None, "Why the mode has no effect now, as in a dry run; else null."]
    approvals: Annotated[int, "Isolations that wait for approval.", 0]
    pause: Annotated[PauseFields | None, "Its own pause; null without one."]
    deployment: Annotated[PauseFields | None, "Its announced deployment; null without one."]
    error_ratio: Annotated[float | None, "Share of failed requests in its `account`; null: not known."]
    account: NotRequired[Annotated[AccountFields | None, "Its latest requests; null if nothing counts failures."]]
    is_healthy: NotRequired[Annotated[bool, "Whether IACE knows no problem, and its account is within the limits."]]
    slow_ratio: Annotated[float | None, "Share of slow requests; null: not known."]
    slow_share_of: NotRequired[
        Annotated[str | None, "What `slow_ratio` is a share of: requests, or the time.", "requests"]
    ]
    unjudged: Annotated[str | None, "Why its servers cannot be compared; else null."]
    not_judged: NotRequired[Annotated[NoteFields | None, NOT_JUDGED, None]]
    counts_connections: NotRequired[Annotated[bool, "Whether its figures count TCP connections.", False]]
    worst_nodes: Annotated[list[str], "Up to 3 servers that cause its problem.", [SERVER]]
    bad_nodes: NotRequired[Annotated[list[BadNodeFields], "The worst servers that still get requests."]]
    problem: Annotated[str | None, "Null if none is known.", BAD]
    alert: NotRequired[
        Annotated[str | None, "The alert for a problem of the service as a whole; else null.", "IaceOutage"]
    ]
    is_only_slow: NotRequired[
        Annotated[bool, "Whether its problem may be a passing queue: some slowness, and no failures or release.", False]
    ]
    cause: NotRequired[
        Annotated[str | None, "What its bad servers share, as in the state's `causes`; else null.", None]
    ]
    changes: NotRequired[Annotated[list[ServiceChangeFields], "What others have lately changed, oldest first.", []]]
    changed: NotRequired[
        Annotated[str | None, "What changed just before its servers went bad, unless `problem` says it.", None]
    ]
    servers: NotRequired[
        Annotated[list[NodeFields], "Only for one service: up to 20 servers that are not healthy.", []]
    ]
    obstacles: NotRequired[Annotated[list[str], "Only for one service: what keeps IACE from acting on it.", []]]


class CauseFields(TypedDict):
    """A value that bad servers share more often than chance explains."""

    attribute: Annotated[
        str, "Such as kubernetes_node, host, zone, version, start_time, or a label.", "kubernetes_node"
    ]
    value: Annotated[str, "The value of the attribute.", "node-17"]
    text: Annotated[str, "The cause in a sentence.", "5 of 6 bad servers run on node-17, none of the 40 healthy ones"]
    reason: Annotated[str, "The evidence of one of these servers.", f"{SERVER}: {BAD}"]
    does: Annotated[str, "What IACE does about them.", "has isolated all of them"]
    to_do: Annotated[
        str, "What the operator should do.", "Move all pods off the node: kubectl drain node-17 --ignore-daemonsets"
    ]
    servers: Annotated[list[str], "The bad servers that have it.", [SERVER]]
    isolated: Annotated[int, "How many of them are isolated, or have a reduced weight.", 5]
    services: Annotated[dict[str, int], "How many of them each service has.", {SERVICE: 1}]
    healthy: Annotated[int, "Healthy servers that have it.", 0]
    held_back: NotRequired[
        Annotated[str, "Why some of them are still in service, and what to do; empty if none is.", ""]
    ]
    harms_users: NotRequired[
        Annotated[bool, "Whether one of them gets requests in a service whose users are harmed, or about to be.", False]
    ]
    chance: Annotated[float, "Upper bound of the probability that unrelated servers share anything so clearly.", 0.001]


class ServiceCountsFields(TypedDict):
    """How many services there are."""

    total: Annotated[int, "All services.", 3]
    healthy: Annotated[int, "Services with `is_healthy`.", 2]
    unconfirmed: NotRequired[Annotated[int, "Services without a bad server whose account does not show health.", 0]]
    unseen: NotRequired[Annotated[int, "Services without a problem that lack measurements of some servers.", 0]]
    unjudged: NotRequired[Annotated[int, "Services without a problem whose servers cannot be compared.", 0]]


class NotJudgedFields(NoteFields):
    """Faults that no signal shows, with the signal that would."""

    services: Annotated[list[str], "Up to 5 services that this concerns.", [SERVICE]]
    count: Annotated[int, "How many services it concerns.", 1]


class ObstacleFields(TypedDict):
    """Something that keeps IACE from seeing, draining or readmitting servers."""

    prevents: Annotated[str, "detection, drain, readmission or probation.", "drain"]
    text: Annotated[str, "The obstacle in a sentence."]
    services: Annotated[list[str], "The services that it concerns.", [SERVICE]]
    servers: Annotated[int, "How many servers it concerns.", 8]
