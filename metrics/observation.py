"""Defines the observation of a plant at one tick, the input of all assessment.

An observation may be incomplete or wrong: a signal may be NaN, a KPI may be missing because its window has not filled,
and a plant without nodes has no signals at all. `assessment.py` judges it.
"""

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from enum import IntEnum, StrEnum
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from metrics.copies import changed
from metrics.errors import BadDataError
from metrics.excuses import Excused
from metrics.figures import Usual
from metrics.kpi import OwnChange
from metrics.parameters import Parameters
from metrics.server_choice import Choice

Floats = NDArray[np.float64]
Bools = NDArray[np.bool_]
Indices = NDArray[np.intp]

NodeId = str
ClusterId = str
ServiceId = str

PerNode = float | Floats
"""A value for all nodes, or float64[N], one for each."""

ONE_SERVICE: tuple[ServiceId, ...] = ("",)  # of a plant whose nodes all do the same work, if nothing names that


class Capability(StrEnum):
    """A capability that a plant offers its controller; steps that need a missing one are skipped and reported."""

    NODES = "nodes"
    ISOLATE = "isolate"
    PARAMETERS = "parameters"
    LEDGER = "ledger"
    COMMIT = "commit"
    FAULTS = "faults"


@dataclass(frozen=True, slots=True)
class ServiceNaming:
    """Translates between the full name of a service and its short one; they differ only for a single service.

    With `backend = "shop"` the service is called "shop" in settings, measurements, decisions and statuses. Its short
    name is "". That is the prefix of its servers' names, and what the journal, commands and some reports contain.

    Attributes:
        only: the name of the balancer's single service; "" if it has several, or no name for it.
    """

    only: ServiceId = ""

    def short(self, service: ServiceId) -> str:
        """The short name of a service."""
        return "" if service == self.only else service

    def full(self, short: str) -> ServiceId:
        """The service with this short name; a full name stays as it is."""
        return short or self.only


@dataclass(frozen=True, slots=True, eq=False)
class Topology:
    """The nodes, and the cluster and the service that each belongs to.

    Attributes:
        nodes: names, in the order of every per-node array.
        clusters: names of the clusters.
        cluster_of: int32[N], index into `clusters` for each node.
        services: full names of the services. A cluster is a part of one.
        service_of: int32[N], index into `services` for each node.
        naming: has the short names of the services.
        index: node name to its index in `nodes`.
        sizes: int64[M], nodes of each cluster, isolated ones included.
    """

    nodes: tuple[NodeId, ...]
    clusters: tuple[ClusterId, ...]
    cluster_of: NDArray[np.int32]
    services: tuple[ServiceId, ...] = ONE_SERVICE
    service_of: NDArray[np.int32] = field(default_factory=lambda: np.zeros(0, np.int32))  # left out for a single one
    naming: ServiceNaming = ServiceNaming()
    index: Mapping[NodeId, int] = field(init=False)
    sizes: NDArray[np.int64] = field(init=False)

    def __post_init__(self) -> None:
        if len(self.service_of) != len(self.nodes):
            object.__setattr__(self, "service_of", np.zeros(len(self.nodes), np.int32))
        object.__setattr__(self, "index", {node: i for i, node in enumerate(self.nodes)})
        sizes = np.bincount(self.cluster_of, minlength=len(self.clusters)).astype(np.int64)
        object.__setattr__(self, "sizes", sizes)

    def as_single_service(self, naming: ServiceNaming) -> Topology:
        """The same nodes as the single service of a balancer."""
        return Topology(self.nodes, self.clusters, self.cluster_of, (naming.only,), naming=naming)

    def short_name(self, service: int) -> str:
        """The short name of the service at this index."""
        return self.naming.short(self.services[service])

    def cluster_service(self, cluster: int) -> int:
        """The index of the service that the cluster at this index is a part of."""
        return int(self.service_of[np.argmax(self.cluster_of == cluster)])

    def same_as(self, other: Topology) -> bool:
        """Whether `other` has the same nodes in the same clusters and services, all in the same order."""
        return self is other or (
            self.nodes == other.nodes
            and self.clusters == other.clusters
            and (self.services, self.naming) == (other.services, other.naming)
            and bool((self.cluster_of == other.cluster_of).all())
            and bool((self.service_of == other.service_of).all())
        )


@dataclass(frozen=True, slots=True, eq=False)
class NodeSignals:
    """The nodes' signals as reported at one tick; one array for each signal, one entry for each node (length N).

    Attributes:
        phase: reported phase θ, rad.
        participation: reported amplitude a, 0 to 1.
        arrivals: transactions that arrived in the tick.
        commits: transactions committed, Y.
        retries: transactions that failed and stay queued, F.
        shed: transactions dropped because the queue was full, X.
        invalid: invalid transactions, V.
        queue: transactions waiting, B.
        balance: tokens.
        active: bool, False where the plant itself holds the node isolated.
    """

    phase: Floats
    participation: Floats
    arrivals: Floats
    commits: Floats
    retries: Floats
    shed: Floats
    invalid: Floats
    queue: Floats
    balance: Floats
    active: NDArray[np.bool_]


SIGNAL_NAMES: tuple[str, ...] = tuple(field.name for field in fields(NodeSignals))


class ReportedGravity(NamedTuple):
    """The gravity that a QECS cluster computes itself: float64[N], NaN where unknown; and its limit, above 0."""

    values: Floats
    limit: float

    def above_limit(self) -> Bools:
        """bool[N], the nodes that the cluster calls bad."""
        return self.values > self.limit


class Counted(StrEnum):
    """What the bad and total counts of a signal are of, worded to follow a share."""

    REQUESTS = "requests"
    TIME = "the time"  # periods of a second or more


class ComparedCounts(NamedTuple):
    """The bad and total counts of each node, and those of its peers in the same time; float64[N] each."""

    bad: Floats
    total: Floats
    peers_bad: Floats
    peers_total: Floats


class ProvenFaults(NamedTuple):
    """The faults that sequential tests have found, float64[N] each; 0 for a node without one."""

    excess: Floats  # above 1 if the fault is proven
    bad: Floats  # requests since it began
    share: Floats  # of the node's requests since then that were bad
    peers_share: Floats
    age_s: Floats
    counts: ComparedCounts | None = None  # behind the shares; None if the test does not report them
    counted: Counted = Counted.REQUESTS
    needs_windows: bool = True  # False if they also hold for a node with too few requests for the signal's windows


class SlowerServers(NamedTuple):
    """The servers whose mean durations have stayed above their peers', float64[N] each."""

    excess: Floats  # above 1 if it is slower, else 0
    age_s: Floats  # since it began to fall behind
    own: Floats  # the geometric mean of its latest means in that time
    peers: Floats  # the same of its peers


class ResponseTimes(NamedTuple):
    """Mean durations of requests, float64[N] each; NaN where unknown."""

    limit_ms: Floats  # above which a period is bad
    own_ms: Floats  # the latest one of each node; only for messages
    peers_ms: Floats  # that of its healthy peers


@dataclass(frozen=True, eq=False)
class RequestCounts:
    """Bad and total requests of each node, in windows that all end at the time of the observation.

    Attributes:
        name: the signal's name in the configuration, such as "errors" or "slow".
        meaning: what makes a request bad, worded to follow a share: "answered with an error", "over 100 ms".
        kpi: the KPI that the whole fleet's share belongs to, "error_ratio" or "slow_ratio".
        windows_s: length of each window, s, ascending.
        bad: float64[W, N], bad requests; NaN where none was ever counted, which means 0 if there are requests.
        of: float64[W, N], all requests; 0 or NaN where there is no evidence.
        worse_by: by how much a node's share of bad requests may exceed its peers'; equal for all nodes of a service.
        warms_up: whether a node that has just been started may look bad without a fault.
        unknown: why nothing is known of any node, where that is so.
        counted: requests, or periods of time. A node with few requests has no periods, and is judged by its other
            signals.
        response_times: the durations behind counts of periods.
        meanings: what makes a request bad in services where that is another duration than in others.
        proven: what tests of each single reading have found; None without a fault, or without such tests.
        is_waiting: whether its errors are requests that have waited for long, which a queue explains as well.
        excess_max: float64[N], the most that the windows can say against each node, where only `proven` may convict it.
        in_doubt: bool[N], the nodes that were drained for a fault that the windows miss, and may still have it.
        descriptions: sentences that describe the faults of some nodes better than their shares do, by index.
        routes: the route that has most of the proven fault of some nodes, by index.
        bounds_s: the duration above which a request is slow, by service, where that is known.
        is_rejection: whether its errors are redirects and 4xx, which a balancer passes on to users like good answers.
        is_scraped: whether it comes from Prometheus while a balancer counts the same requests.
    """

    name: str
    meaning: str
    kpi: str
    windows_s: tuple[float, ...]
    bad: Floats
    of: Floats
    worse_by: PerNode
    warms_up: bool = False
    unknown: str = ""
    counted: Counted = Counted.REQUESTS
    response_times: ResponseTimes | None = None
    meanings: Mapping[ServiceId, str] = field(default_factory=dict)
    proven: ProvenFaults | None = None
    is_waiting: bool = False
    excess_max: Floats | None = None
    in_doubt: Bools | None = None
    descriptions: Mapping[int, str] = field(default_factory=dict)
    bounds_s: Mapping[ServiceId, float] = field(default_factory=dict)
    is_rejection: bool = False
    routes: Mapping[int, str] = field(default_factory=dict)
    is_scraped: bool = False

    @property
    def counts_requests(self) -> bool:
        """Whether `bad` and `of` are requests, and not periods of time."""
        return self.counted is Counted.REQUESTS

    def meaning_in(self, service: ServiceId) -> str:
        """What makes a request of this service bad."""
        return self.meanings.get(service, self.meaning)

    @property
    def middle(self) -> int:
        """Index of the window over which nodes are compared: long enough to rule out chance."""
        return len(self.windows_s) // 2


@dataclass(frozen=True, slots=True, eq=False)
class ServiceRequests:
    """What the clients of each service got, in windows that all end at the time of the observation.

    Attributes:
        windows_s: length of each window, s, ascending.
        requests: float64[W, S], requests that ended in any way; a retried one counts once.
        failed: float64[W, S], those that got an error, timed out, were given up, or were refused by the balancer.
        queued: float64[S], requests that wait in the balancer now; NaN if that is unknown.
        of_servers: float64[W, S], the failures that are counted for single servers, also those that a retry hides.
        of_nodes: float64[W, N], the same for each node, with answers that came too late; None if that is unknown.
        rejected: float64[W, S], the answers with a 4xx; None if that is unknown.
        late: float64[W, S], good answers so late that their users may have left unnoticed; None for none.
        earlier: float64[W, S], failures that count for no node, since they began before it was drained or readmitted.
        past: float64[W, S], the earlier failures that new requests cannot meet, since their node is out or has left.
        elsewhere: float64[W, S], failures at addresses that are no nodes. Only a log has these three; else None.
        by_servers: bool[S], the services whose counts are only the sums of their servers'; None for none.
        counts_waiting: False if the requests at a server that hangs are only estimated, as from a log.
        too_late: float64[W, S], those of `failed` that were answered, but later than most users wait; None for none.
        delayed: float64[W, S], slow requests that no signal of a server shows; None for none.
        cached: float64[W, S], the requests that the balancer has answered from its cache; None if that is unknown.
        unseen: float64[W, S], requests whose results reloads have hidden, at the servers where they hide most results;
            None for none.
        declined: float64[W, N], the answers with a 4xx after which the balancer asked another server, so that no user
            got them; None unless a log shows some.
        uncertain: float64[S], the most requests of the middle window that may have lost their users unnoticed, by
            weaker signs than `late`. They decide nothing. None if the source sees users leave.
        hidden: float64[S], the most requests that reloads may have taken out of the middle window, at any server. They
            decide nothing either. None for none.
    """

    windows_s: tuple[float, ...]
    requests: Floats
    failed: Floats
    queued: Floats
    of_servers: Floats
    of_nodes: Floats | None = None
    rejected: Floats | None = None
    late: Floats | None = None
    earlier: Floats | None = None
    past: Floats | None = None
    elsewhere: Floats | None = None
    by_servers: Bools | None = None
    counts_waiting: bool = True
    too_late: Floats | None = None
    delayed: Floats | None = None
    cached: Floats | None = None
    unseen: Floats | None = None
    declined: Floats | None = None
    uncertain: Floats | None = None
    hidden: Floats | None = None

    @property
    def middle(self) -> int:
        """Index of the window that is long enough to rule out chance."""
        return len(self.windows_s) // 2


@dataclass(frozen=True, slots=True, eq=False)
class Traffic:
    """The work of each node in the latest window, which shows queues without a load gauge; NaN where unknown.

    Attributes:
        window_s: the length of that window.
        started: float64[N], requests a second that were sent to the node.
        ended: float64[N], requests a second that it answered, or that failed.
        errors: float64[N], requests a second that failed.
        open: float64[N], requests that wait for the node's answer.
        waiting: float64[N], the same at the end of the window alone; None if the source has only means.
        is_prompt: bool[N], the nodes whose log shows that at most a single client waits; None without a log.
        durations: float64[W, 2, N], the timed requests and their summed durations in ms, in this window and longer
            ones. They decide nothing.
        queue: float64[W, 2, N], the least and the most that a request of the node's service may have waited in the
            balancer's queue on average, in ms, which `durations` lack. None without a queue. It decides nothing either.
        untimed: float64[W, N], the requests whose time is unknown, as a reload has hidden their ends or their wait in
            the queue is unknown; infinite where long polls or the counts of a peer are left out, or a histogram lacks
            its sum. None for none.
    """

    window_s: float
    started: Floats
    ended: Floats
    errors: Floats
    open: Floats
    waiting: Floats | None = None
    is_prompt: Bools | None = None
    durations: Floats | None = None
    queue: Floats | None = None
    untimed: Floats | None = None


@dataclass(frozen=True, slots=True, eq=False)
class GaugeValues:
    """A gauge of each node for which higher is worse, such as requests in flight.

    Attributes:
        name: the signal's name in the configuration.
        value: float64[N], NaN where unknown.
        worse_by: difference to the median of the peers that is always tolerated, in the gauge's unit.
        times: the multiple of that median that is tolerated.
        lasting: the nodes in which a sequential test has proven a smaller difference; None without such a test.
    """

    name: str
    value: Floats
    worse_by: PerNode
    times: float
    lasting: SlowerServers | None = None


@dataclass(frozen=True, slots=True)
class BalancerNote:
    """A balancer's status of a node that is out of service, or should be.

    Attributes:
        text: continues a sentence that begins with the node: "in maintenance at HAProxy, not by IACE".
        to_do: what to do about it, without a full stop.
        fails_check: whether the node is out of service because its health check fails.
        needs_action: whether an operator should do something about it.
        is_missing_field: whether it reports that an answer of the balancer lacks a field that IACE relies on.
        sees_only_connections: whether it reports that the balancer sees the node's connections, but no requests.
    """

    text: str
    to_do: str
    fails_check: bool = False
    needs_action: bool = True
    is_missing_field: bool = False
    sees_only_connections: bool = False


class Cordon(StrEnum):
    """Whether a host, which is a node of Kubernetes, is closed to new servers."""

    FORBIDDEN = "forbidden"  # IACE has no permission to cordon it
    POSSIBLE = "possible"
    OURS = "ours"
    LIFTED = "lifted"  # an operator has ended IACE's cordon
    BY_OTHERS = "by others"  # an operator has cordoned or removed it


@dataclass(frozen=True, slots=True)
class Placement:
    """What the governor wants of a platform that replaces servers.

    Attributes:
        bad_hosts: the hosts that should get no replacements.
        cordons_s: the hosts that should be cordoned, each with the remaining time.
        paused: the servers that must not be deleted now.
        cordoned: the hosts whose cordon was read back. If it is gone, others have ended it.
        needed: the servers that must not leave before their replacements are ready, even if these cannot start.
    """

    bad_hosts: frozenset[str] = frozenset()
    cordons_s: Mapping[str, float] = field(default_factory=dict)
    paused: frozenset[NodeId] = frozenset()
    cordoned: frozenset[str] = frozenset()
    needed: frozenset[NodeId] = frozenset()


class Prevented(StrEnum):
    """What an obstacle keeps the controller from doing."""

    DETECTION = "detection"  # of faults in some requests, or in all
    DRAIN = "drain"
    READMISSION = "readmission"
    PROBATION = "probation"  # a server can return, but could not be drained again immediately


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Something at a balancer that keeps the controller from acting, whether or not a server is bad.

    Attributes:
        prevents: what is not possible.
        text: the cause and its remedy, worded to follow a colon, without a full stop.
        nodes: the servers that it concerns.
    """

    prevents: Prevented
    text: str
    nodes: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class MissingSource:
    """A source of evidence that does not answer, while others do.

    Attributes:
        name: its address, which stays the same when the reason changes.
        text: a sentence that names the source and the reason.
    """

    name: str
    text: str

    @classmethod
    def because(cls, name: str, reason: object) -> MissingSource:
        """The source with a reason that does not name it."""
        return cls(name, f"{name}: {reason}")


@dataclass(frozen=True, slots=True)
class MissingData:
    """Data that a source should have of some servers in service.

    Attributes:
        nodes: the servers; empty if all of them lack it.
        text: what is missing and why, worded to follow the names of the servers and a colon.
        to_do: what to do about it, without a full stop.
        may_hang: whether the servers have stopped answering requests, while their peers go on.
        may_be_wrong: whether their answers may be wrong or late, also where all signals have data and show no fault.
    """

    nodes: frozenset[NodeId]
    text: str
    to_do: str
    may_hang: bool = False
    may_be_wrong: bool = False


@dataclass(frozen=True, eq=False)
class Servers:
    """What the balancers say of the nodes of a fleet. The governor gets it unchanged.

    Attributes:
        admitted: bool[N], configured to take part, by an administrator or by this controller, which verifies its
            actions with it.
        serving: bool[N], receives requests; an admitted node that fails its health check does not.
        held: bool[N], drained by another party than this controller.
        partly: bool[N], receives only a part of its share of requests, as on probation; None for no node.
        notes: the balancers' status of nodes that are out of service, or about to be.
        unused: servers that are no nodes at present, such as a waiting backup or a free slot, each with the reason.
        replaced: names that refer to another machine than at the last observation.
        restarted: nodes that have been down since this controller isolated them, and are up again.
        watched_only: nodes that only operators may drain, because of their balancer; each with the reason.
        not_drainable: those of them that their balancer does not let IACE drain, not even for an operator.
        rollbacks: for the nodes of a recent rollout, the command that undoes it.
        disposable: isolated nodes that others replace, and that do not return.
        replaceable: nodes that an isolation would make disposable.
        deleted: disposable nodes that no longer exist.
        released: disposable nodes whose replacements start before they are deleted.
        given_up: nodes whose replacements have lately ended without their deletion.
        cordons: the state of each bad host; None if the balancer places no servers.
        adjustable: nodes whose weight IACE can lower.
        chosen_by_times: nodes of a balancer that prefers quick ones, and may leave a healthy one without requests.
        reduced: nodes whose weight this controller has lowered, as an isolation in part.
        reweighted: nodes that it had reduced, until an operator changed one of the weights.
        has_backup: nodes that serve alone, and whose requests a healthy backup would get if they were drained.
        backups: nodes that get requests only in place of others.
        backed_up: drained nodes whose service falls back to a backup if none of their peers can take requests.
        attributes: what else is known of each node, such as its zone, by the names in `common_causes.Attribute`.
        obstacles: what keeps the controller from acting at present.
        addresses: "host:port" of each node, if its balancers agree on one.
        open_requests: of the nodes that this controller has drained and that have any; None if that is unknown.
        failing_check: nodes whose latest health check has failed, except those that others have drained.
        stopped, hanging_check: those of them for which it has found no process, and for which it has timed out.
        keeping_clients: nodes whose clients stay with them, as far as their balancer's settings show that.
        repaired: nodes that this controller is repairing, or has on probation after that.
        with_sessions: nodes that this controller has drained, and that their balancer can also close to their sessions.
        in_maintenance: nodes for which it has done that.
        hiding_takeover: nodes that this controller keeps out by a state whose repetition by an operator would not show.
        unavailable: nodes that have answered all of their latest logged requests with 502, 503 or 504.
        with_own_errors: nodes whose latest logged errors had another status, which no start explains.
        hitting_many_clients: nodes with a fault that a log has proven by the requests of many clients.
        session_commands: the shell command that moves a node's sessions, for nodes that this controller has isolated.
        request_limits: the most requests that the balancers send a node at once, for the nodes with a known limit.
        probation_shares: the part of its weight that each node has on probation or as a precaution, if that is known.
        chosen_by_load: nodes of a balancer that prefers the least busy one, as `leastconn` does.
        choices: what chooses the requests of a node, for the nodes of which the balancer or a log says anything.
        moving_others: nodes whose drain also moves the requests of others, as a hash is rebuilt without them.
        losing_sessions: nodes whose drain ends their users' sessions, as the balancer gives these another cookie.
    """

    admitted: Bools
    serving: Bools
    held: Bools
    partly: Bools | None = None
    notes: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    unused: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    replaced: frozenset[NodeId] = frozenset()
    restarted: frozenset[NodeId] = frozenset()
    watched_only: Mapping[NodeId, str] = field(default_factory=dict)
    not_drainable: frozenset[NodeId] = frozenset()
    rollbacks: Mapping[NodeId, str] = field(default_factory=dict)
    disposable: frozenset[NodeId] = frozenset()
    adjustable: frozenset[NodeId] = frozenset()
    reduced: frozenset[NodeId] = frozenset()
    reweighted: frozenset[NodeId] = frozenset()
    has_backup: frozenset[NodeId] = frozenset()
    attributes: Mapping[NodeId, Mapping[str, str]] = field(default_factory=dict)
    chosen_by_times: frozenset[NodeId] = frozenset()
    obstacles: tuple[Obstacle, ...] = ()
    addresses: Mapping[NodeId, str] = field(default_factory=dict)
    open_requests: Mapping[NodeId, int] | None = None
    failing_check: frozenset[NodeId] = frozenset()
    repaired: frozenset[NodeId] = frozenset()
    with_sessions: frozenset[NodeId] = frozenset()
    in_maintenance: frozenset[NodeId] = frozenset()
    stopped: frozenset[NodeId] = frozenset()
    hanging_check: frozenset[NodeId] = frozenset()
    keeping_clients: frozenset[NodeId] = frozenset()
    replaceable: frozenset[NodeId] = frozenset()
    deleted: frozenset[NodeId] = frozenset()
    cordons: Mapping[str, Cordon] | None = None
    unavailable: frozenset[NodeId] = frozenset()
    with_own_errors: frozenset[NodeId] = frozenset()
    request_limits: Mapping[NodeId, int] = field(default_factory=dict)
    hitting_many_clients: frozenset[NodeId] = frozenset()
    session_commands: Mapping[NodeId, str] = field(default_factory=dict)
    released: frozenset[NodeId] = frozenset()
    given_up: frozenset[NodeId] = frozenset()
    probation_shares: Mapping[NodeId, float] = field(default_factory=dict)
    chosen_by_load: frozenset[NodeId] = frozenset()
    choices: Mapping[NodeId, Choice] = field(default_factory=dict)
    moving_others: frozenset[NodeId] = frozenset()
    losing_sessions: frozenset[NodeId] = frozenset()
    backups: frozenset[NodeId] = frozenset()
    backed_up: frozenset[NodeId] = frozenset()
    hiding_takeover: frozenset[NodeId] = frozenset()

    @classmethod
    def all_serving(cls, count: int) -> Servers:
        """So many nodes, all of which are in service."""
        return cls(np.ones(count, np.bool_), np.ones(count, np.bool_), np.zeros(count, np.bool_))

    def active(self) -> Bools:
        """bool[N], the nodes that take part: admitted, serving and not held."""
        return self.admitted & self.serving & ~self.held

    def return_obstacle(self, node: NodeId) -> Obstacle | None:
        """What keeps an isolated node from being readmitted; None if nothing does."""
        blocking = (obstacle for obstacle in self.obstacles if obstacle.prevents is Prevented.READMISSION)
        return next((obstacle for obstacle in blocking if node in obstacle.nodes), None)

    def gets_part(self, node: int) -> bool:
        """Whether the node at this index gets only a part of its share of requests."""
        return self.partly is not None and bool(self.partly[node])


@dataclass(frozen=True, eq=False)
class Counts:
    """What the sources have counted of the nodes of a fleet; the detector judges it.

    Attributes:
        requests, gauges: the signals.
        evidence_s: float64[N], time since the node was started or re-admitted; longer windows are no evidence, as they
            include requests from before.
        wider: int32[N], a larger group that contains the node's own, used for nodes without peers; None if there is
            none.
        bad_min: fewest bad requests in a window that can be critical; equal for all nodes of a service.
        load: float64[N], how busy each node is as a share of its capacity, NaN if unknown; None if it is not measured.
        up_s: float64[N], time since a node was started, or enabled by another party than this controller; infinite if
            unknown, None for all.
        warm_up_s: for how long after that slowness is no fault; less for a node that keeps restarting.
        repeated: bool[N], has the same requests as at the last tick, because the node is scraped less often than most;
            None for no node.
        not_comparable: nodes that these counts cannot compare well enough to isolate one, each with the reason.
        not_judged: faults that no signal of a node shows, and which signal would.
        missing: sources of evidence that do not answer, each with the reason, while others do.
        missing_data: what sources that answer lack.
        service_requests: what clients got, by the balancers' own counters; None without these.
        traffic: the work of each node; None if no source measures durations.
        activity: the reading that the signals end with, for saved incidents; None unless all signals follow from such
            readings.
        traits: what the balancer's counters can show; None without these.
        early_signs: nodes with a clear sign of a fault that is not proven yet, each with the name of the signal.
        slower: the response times of the nodes that are slower than their peers beyond chance. It decides nothing.
        usual: what is usual for each service that has had requests.
        slow_by_usual: what is slow beside that, in the services that have a slowdown; None without any. The signals
            in `requests` compare a server with its peers instead, and follow them if all become slow.
        rejected_shares: float64[N], the least share of each node's answers that have a 4xx, by its own metrics; None
            if none has many.
    """

    requests: tuple[RequestCounts, ...]
    gauges: tuple[GaugeValues, ...]
    evidence_s: Floats
    wider: NDArray[np.int32] | None = None
    bad_min: PerNode = 5.0
    load: Floats | None = None
    up_s: Floats | None = None
    warm_up_s: PerNode = 0.0
    repeated: Bools | None = None
    not_comparable: Mapping[NodeId, str] = field(default_factory=dict)
    not_judged: Mapping[NodeId, BalancerNote] = field(default_factory=dict)
    missing: tuple[MissingSource, ...] = ()
    missing_data: tuple[MissingData, ...] = ()
    service_requests: ServiceRequests | None = None
    traffic: Traffic | None = None
    activity: Activity | None = None
    traits: CounterTraits | None = None
    early_signs: Mapping[NodeId, str] = field(default_factory=dict)
    slower: Mapping[NodeId, str] = field(default_factory=dict)
    usual: Mapping[ServiceId, Usual] = field(default_factory=dict)
    slow_by_usual: RequestCounts | None = None
    rejected_shares: Floats | None = None

    def named(self, signal: str) -> RequestCounts | None:
        """The counts of the signal with this name; None if there is none, or if it is a gauge."""
        return next((counts for counts in self.requests if counts.name == signal), None)


@dataclass(frozen=True, slots=True, eq=False)
class Fleet:
    """Servers that do the same work, at one tick.

    Attributes:
        servers: what the balancers say.
        counts: what the sources have counted.
        excuses: what the detector has learned from the past of the servers that may look bad without a fault.
    """

    servers: Servers
    counts: Counts
    excuses: Mapping[NodeId, Excused] = field(default_factory=dict)

    def with_servers(self, **changes: Any) -> Fleet:  # noqa: ANN401 - fields of `Servers`
        """Return a copy with other values in `servers`."""
        return Fleet(changed(self.servers, **changes), self.counts, self.excuses)

    def with_counts(self, **changes: Any) -> Fleet:  # noqa: ANN401 - fields of `Counts`
        """Return a copy with other values in `counts`."""
        return Fleet(self.servers, changed(self.counts, **changes), self.excuses)

    def watched_because(self, node: NodeId) -> str:
        """Why only operators may isolate this node; "" if the controller may."""
        reason = self.servers.watched_only.get(node) or self.counts.not_comparable.get(node)
        return reason or (self.excuses[node].text if node in self.excuses else "")


NO_SERVERS = Servers.all_serving(0)  # of a plant without a balancer
NO_COUNTS = Counts((), (), np.zeros(0))  # of a plant that counts no requests


@dataclass(frozen=True, slots=True, eq=False)
class Observation:
    """The plant at one tick.

    Attributes:
        tick: the plant's own tick number.
        plant_time_s: the plant's own time, s; policy, windows and trials are measured in it.
        received_s: the controller's monotonic time of receipt, s.
        kpis: the KPIs that the plant publishes, by catalogue name; NaN or absent means unknown.
        topology: None for a plant without nodes.
        signals: None for a plant without nodes.
        parameters: the current parameters; None if the plant does not report them.
        safe_mode: the plant's own safe-mode flag; None if it reports none.
        fleet: the nodes of a fleet; None for any other plant. A plant has `signals` or `fleet`, never both.
        doubted: whether the evidence as a whole is suspect, so that no model may learn from it.
        own_changes: what the controller has changed so recently that the plant is still settling.
        reported_gravity: None unless a QECS cluster brings its own.
        bad_state: the plant's own word for its state, such as "CRITICAL", if that is an alarm; else "".
        unreadable: why each declared KPI without a value has none, such as "is null".
        blind: those of them that are missing for a cause in the monitoring, which says nothing of the program.
    """

    tick: int
    plant_time_s: float
    received_s: float
    kpis: Mapping[str, float]
    topology: Topology | None = None
    signals: NodeSignals | None = None
    parameters: Parameters | None = None
    safe_mode: bool | None = None
    fleet: Fleet | None = None
    doubted: bool = False
    own_changes: frozenset[OwnChange] = frozenset()
    reported_gravity: ReportedGravity | None = None
    bad_state: str = ""
    unreadable: Mapping[str, str] = field(default_factory=dict)
    blind: frozenset[str] = frozenset()


def fleet_of(observation: Observation) -> tuple[Fleet, Topology]:
    """The fleet and the nodes of an observation; `BadDataError` if it is not that of a fleet."""
    if observation.fleet is None or observation.topology is None:
        raise BadDataError(f"tick {observation.tick}: expected the signals of a fleet, got none")
    return observation.fleet, observation.topology


class Count(IntEnum):
    """The rows of `Activity.counts`."""

    STARTED = 0  # requests that were sent to the server, with retries
    ENDED = 1  # those that were answered, or failed
    ERRORS = 2  # answers with 5xx, refused connections, broken and missing answers, requests moved to another server
    GIVEN_UP = 3  # requests that clients gave up
    WAITING = 4  # requests in flight at the end
    ANSWERED = 5
    TOOK_MS = 6  # sum of the durations of the answered requests
    REDIRECTED = 7  # answers with 3xx
    REJECTED = 8  # answers with 4xx that have reached their clients
    NOT_CONNECTED = 9  # errors because no connection could be opened
    # The other rows are of a whole service: add them up over its servers. They are 0 where the balancer lacks them.
    SERVICE_REQUESTS = 10  # requests of clients that ended in any way, each once however often it was retried
    SERVICE_FAILED = 11  # those that got a 5xx from a server or from the balancer, timed out, or were given up
    SERVICE_QUEUED = 12  # requests that wait in the balancer at the end
    SERVICE_REJECTED = 13  # answers with 3xx or 4xx whose server is unknown


ANSWER_S = 2.0  # a request that waits for longer counts as unanswered
LEVELS = (Count.WAITING, Count.SERVICE_QUEUED)  # the rows that are not added up over time


def in_both(before: Sequence[Hashable], now: Sequence[Hashable]) -> tuple[Indices, Indices]:
    """Indices in `before` and in `now` of the names that are in both."""
    if before == now:  # as at nearly every tick
        return np.arange(len(now)), np.arange(len(now))
    position = {name: i for i, name in enumerate(before)}
    pairs = [(position[name], i) for i, name in enumerate(now) if name in position]
    source, target = np.array(pairs, dtype=np.intp).reshape(-1, 2).T
    return source, target


def columns_of[AnyFloat: np.floating[Any]](
    values: NDArray[AnyFloat], names: tuple[str, ...], servers: tuple[str, ...]
) -> NDArray[AnyFloat]:
    """The columns of these `servers`, in their order; NaN for a server that is missing in `names`."""
    if names == servers:
        return values
    positions = {name: position for position, name in enumerate(names)}
    padded = np.concatenate([values, np.full((len(values), 1), np.nan, values.dtype)], axis=1)
    return padded[:, [positions.get(name, -1) for name in servers]]


@dataclass(frozen=True, slots=True, eq=False)
class Activity:
    """What each server did since the reading before: what a source counts, and what is stored."""

    at_s: float  # time of day at the end, s
    length_s: float
    servers: tuple[str, ...]
    counts: NDArray[np.float32]  # float32[len(Count), N]; NaN for a server of which there was no earlier reading
    # float64[N], the requests that a reload has left to a process that the source cannot read. They are not stored.
    unseen: Floats | None = None
    # The servers of services with long polls, whose durations are rounded and lack these. This is not stored either.
    coarsely_timed: frozenset[str] = frozenset()
    sent_bytes: Floats | None = None  # float64[N], of the answers, if the source counts them; not stored either

    @classmethod
    def of(
        cls, at_s: float, length_s: float, servers: Sequence[str], server_counts: Mapping[str, Mapping[Count, float]]
    ) -> Activity:
        """The activity of these servers, from the `server_counts` of each by its name.

        A server that is missing there has no data. A row that is missing is 0.
        """
        counts = np.full((len(Count), len(servers)), np.nan, np.float32)
        for column, server in enumerate(servers):
            if server in server_counts:
                counts[:, column] = [server_counts[server].get(row, 0.0) for row in Count]
        return cls(at_s, length_s, tuple(servers), counts)


@dataclass(frozen=True, slots=True)
class CounterTraits:
    """What the detector must know about the source of an `Activity`, as `ServerCounters` declares it."""

    took_error_ms: float = 512.0
    sees_clients_leave: bool = False
    counts_open_requests: bool = True
    with_own_clients: frozenset[NodeId] = frozenset()
