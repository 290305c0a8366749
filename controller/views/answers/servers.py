"""Defines the answers on single servers, and on their clusters or groups."""

from typing import Annotated, NotRequired, Required, TypedDict

from controller.views.answers.common import (
    AT,
    BAD,
    CLUSTER,
    LATER,
    NODE,
    NOT_JUDGED,
    SERVICE,
    SYSTEM,
    WEIGHT_SHARE,
    AccountFields,
    NoteFields,
)
from controller.views.answers.records import ExemptionFields

NO_EVIDENCE = "out, leaving, starting, no_requests, no_answers, only_server, few_requests, no_data"
_STAGES = "requested, draining, saving_evidence, ready, running, starting, on_trial, not_helped or abandoned"
_STATUSES = 'healthy, suspect, isolating, isolated, reduced, probation, unseen, "out, not by us" or "not in use"'
OUT_ELSEWHERE = "out, not by us"  # in the API; metrics and stores count such a server as isolated


class NodeStanding(TypedDict):
    """The fields of a node by which lists are filtered and sorted. They are quick to find for thousands of nodes."""

    node: str
    service: str
    cluster: str
    status: str
    active: bool
    gravity: float | None


class SignalFields(TypedDict):
    """One signal of a server, compared with its peers; unknown values are null."""

    signal: Annotated[str, "Its name.", "errors"]
    own: Annotated[float | None, "The server's share of bad requests, or its value of a gauge.", 0.3]
    peers: Annotated[float | None, "The value of its peers.", 0.004]
    everyone: Annotated[float | None, "The share of bad requests of the whole service.", 0.04]
    without: Annotated[float | None, "The share of the service without this server.", 0.004]
    text: Annotated[str, "`own` and `peers` in words."]
    effect: Annotated[str, "`everyone` and `without` in words; empty if the server makes no difference."]


class RepairFields(TypedDict):
    """The repair of a bad server."""

    stage: Annotated[str | None, f"Of its latest repair ({_STAGES}); null without one.", "running"]
    step: Annotated[int | None, "The step of that repair, from 1 on.", 1]
    guard: Annotated[str | None, "The guard that forbids its repair now; null if none does.", None]
    needs_person: Annotated[bool, "Whether no step has helped.", False]
    text: Annotated[str, "The same in words.", "a repair is running"]


class OutFields(TypedDict, total=False):
    """A node that is out of service."""

    node: Required[Annotated[str, "Its name.", NODE]]
    cluster: Required[Annotated[str, "Cluster, or group of a fleet.", CLUSTER]]
    status: Required[Annotated[str, f"{_STATUSES}.", "isolated"]]
    why: Required[Annotated[str, "Why it has this status.", f"isolated by IACE: {BAD}"]]
    reason: Annotated[
        str | None, "Its evidence in words; if it is isolated, the evidence at that time.", "errors: 12 %"
    ]
    since_s: Annotated[float | None, "`since` in plant time."]
    since: Annotated[str | None, "When IACE last changed its status; null if it has not.", AT]
    until_s: Annotated[float | None, "`until` in plant time."]
    until: Annotated[str | None, "End of the isolation unless it is renewed.", LATER]
    by: Annotated[str | None, "policy, or the operator who requested its latest isolation.", "policy"]
    offences: Annotated[int, "Recent isolations by the policy; by default without a server's failed probations.", 1]
    flapping: Annotated[bool, "Whether it was isolated so often that only an operator can readmit it.", False]
    balancer_note: Annotated[NoteFields | None, "What its balancer says about it.", None]
    disposable: Annotated[bool, "Whether another server replaces it, so that it does not return.", False]
    partly_out: Annotated[bool, "True if others have taken it out, but a balancer still uses it; else absent.", False]
    stays_out: Annotated[str, "What IACE does, if it will not try the server after its back-off; else absent."]
    repair: Annotated[RepairFields, "Its repair; absent unless one is due, under way, or has not helped."]


class StageFields(TypedDict):
    """What IACE has done to a node, as far as the governed system has confirmed it."""

    name: Annotated[str, "The stage of its life cycle.", "drained"]
    cause: Annotated[str, "What has led there: the origin of a step, the cause of a return, or a trigger.", "detector"]
    owner: Annotated[str, "Who has brought it there: policy, an operator's name, or others.", "policy"]


class FailuresFields(TypedDict):
    """The failed requests for which a server looks bad."""

    bad: Annotated[int, "The requests that failed.", 19]
    requests: Annotated[int, "All of its requests in that time.", 24]
    share: Annotated[float, "The share that `reason` states.", 0.79]


class NodeFields(OutFields, total=False):
    """A node. One that is not in use, such as a waiting backup, has only a few fields."""

    service: Annotated[str, "Its service; empty if that has no name.", SERVICE]
    gravity: Annotated[float | None, "|g|; null: not known.", 3.91]
    reported_gravity: Annotated[float, "The cluster's own gravity of the node, if that is above the cluster's limit."]
    components: Annotated[dict[str, float | None], "The score of each signal or part of |g|; null: not known."]
    signals: Annotated[list[SignalFields], "Of a fleet: each signal with the value of the peers."]
    reason_signal: Annotated[str, "The signal that `reason` is about; empty without one.", "errors"]
    unjudged: Annotated[str | None, f"Of a fleet: why there is no evidence ({NO_EVIDENCE}); else null."]
    trusted: Annotated[bool, "Whether its latest measurements are used."]
    active: Annotated[bool, "Whether it gets requests.", False]
    down: Annotated[bool, "Whether it is out of service only because its health check fails."]
    guard: Annotated[str | None, "The guard that keeps it in service, or out of it; null if none does.", "backoff"]
    weight_share: Annotated[float | None, f"{WEIGHT_SHARE}, if its status is reduced; else null.", None]
    limited_by: Annotated[
        str | None, "If its status is reduced: the limit that prevents its isolation, in words.", None
    ]
    requests_per_s: Annotated[float | None, "Of a fleet: its latest requests a second; null: not known.", 12.4]
    error_ratio: Annotated[float | None, "The share of them that failed; null without requests, or not known.", 0.3]
    failures: NotRequired[Annotated[FailuresFields, "The counts behind `reason`, if that is about present failures."]]
    response_ms: Annotated[float | None, "Their mean response time; null without answers, or not known.", 42.0]
    weight: Annotated[float | None, "Of a fleet: the part of its configured weight that it has; null: not known.", 1.0]
    exemption: Annotated[ExemptionFields | None, "Its exemption from isolation; null without one.", None]
    stage: NotRequired[Annotated[StageFields, "Absent while it is simply serving."]]
    remaining_requests: NotRequired[
        Annotated[AccountFields, "The requests that still reach it although it is out of service, if there are any."]
    ]
    not_judged: Annotated[NoteFields | None, NOT_JUDGED, None]
    outlook: Annotated[str | None, "If it is bad and in service: the end of `why`, on its isolation; else null.", None]
    does: Annotated[str, "Only in /api/explain: what IACE does about it.", "watches it"]
    to_do: Annotated[str, "Only in /api/explain: what the operator should do.", "Nothing"]
    obstacles: Annotated[
        list[str], "Only in /api/explain: what keeps IACE from seeing, draining or readmitting it.", []
    ]


class NodesAnswer(TypedDict):
    """The nodes that match a query."""

    system: NotRequired[Annotated[str, SYSTEM, "fleet"]]
    total: Annotated[int, "How many match, whatever the limit."]
    nodes: Annotated[list[NodeFields], "Those out of service first, then the worst."]


class ClusterFields(TypedDict):
    """A cluster, or a group of a fleet."""

    cluster: Annotated[str, "Its name.", CLUSTER]
    nodes: Annotated[int, "Its nodes.", 8]
    out: Annotated[int, "Nodes out of service.", 1]
    bad: Annotated[int, "Nodes in service that are far worse than their peers.", 2]
    unseen: Annotated[int, "Nodes in service without evidence.", 0]
    at_fault: Annotated[bool, "Whether the cluster as a whole is the cause.", False]
    gravity: Annotated[float | None, "|g| of the whole; null: not known.", 0.48]
    limit: Annotated[float, "The critical |g|.", 1.5]
    worst_nodes: Annotated[list[str], "Up to 5 nodes that are out of service, bad or unseen.", [NODE, "node-0004"]]
    worst_gravity: Annotated[float | None, "The highest |g| of its nodes; null: not known.", 3.91]
    worst_reason: Annotated[str | None, "The cluster's own gravity of its worst node, if that is too high.", None]
    reason: Annotated[str | None, "The problem of the cluster as a whole.", None]
    stands_out: Annotated[bool, "Whether it is at fault, or has nodes that are out of service, bad or unseen."]
    does: NotRequired[Annotated[str, "Only in /api/explain: what IACE does about it.", "watches it"]]
    does_not: NotRequired[Annotated[str, "Only in /api/explain: what IACE does not do, and why."]]
    to_do: NotRequired[Annotated[str, "Only in /api/explain: what the operator should do.", "Nothing"]]


class ClustersAnswer(TypedDict):
    """All clusters or groups."""

    system: Annotated[str, SYSTEM, "fleet"]
    clusters: Annotated[list[ClusterFields], "The worst first."]
