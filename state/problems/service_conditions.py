"""Finds the condition that a service has as a whole, from the governor's status and the limits of its requests.

The figure `case` of such a condition names its row of `[problems]` in `texts.toml`. Without that figure, it has the
sentence and the advice of its alert.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import cached_property

import numpy as np

from metrics.figures import Slowdown
from metrics.fleet.detector.signals import REJECTED
from metrics.fleet.detector.warm_ups import WARM_UP_S
from metrics.fleet.service_limits import OverLimit, over_limits
from metrics.fleet.service_times import known_ms, mean_times
from metrics.kpi import ERROR_RATIO, SLOW_RATIO, Kpi, kpi_alert
from metrics.observation import ServiceId
from state.governor_inputs import NodeView
from state.journal.records import DurableState, IsolationRequest
from state.machine import event_fields as ev
from state.machine.event import BEFORE_GOVERNING
from state.nodes.changes.change import NOTICED_S
from state.nodes.slowness import slowdowns
from state.problems.harm import TOLERATED_RATE, HarmRate, HarmRates, stays_bad, with_backlog
from state.problems.problem import Condition, SubjectKind, Wait
from state.status import HELD_OUT, ServerState, ServerStatus, ServiceState, ServiceStatus, Status

OUTAGE = "IaceOutage"
APPROVAL = "IaceApprovalWaiting"
REDUCED = "IaceTrafficReduced"
CONTAINED = "IaceCommonCauseContained"
BAD = "IaceGravityWell"  # also for most servers of a service, if they differ from the best while users are fine
RELEASE_FAILING = "IaceReleaseFailing"
_OF_MOST_SERVERS = (OUTAGE, RELEASE_FAILING)


def is_for_service(request: IsolationRequest) -> bool:
    """Return whether a request for approval is the problem of a service: about a zone, a backup or a cordon."""
    return bool(request.servers or request.to_backup or request.to_cordon)


def is_failing_together(condition: Condition) -> bool:
    """Return whether the condition of a service is that most of its servers fail, or its newest ones."""
    return "outage" in condition.figures or "release" in condition.figures


def news_of(server: ServerStatus) -> str:
    """Return what a page tells of a bad server. It is news again if the server has had to return after a drain."""
    return f"{server.server} after {server.isolations} isolations"


class ServiceConditions:
    """The services of a tick. A healthy one is only passed over.

    Args:
        status, view, state: the governor's decision, its servers, and the durable state.
        catalogue: the KPIs with their present limits.
        confirmations: the data of the event that has last confirmed each group to be bad.

    Attributes:
        is_fleet: whether there are any services.
        limits: the shares of bad requests that are above their limits, by service and KPI; none while IACE starts.
        zones: the condition of each bad zone, which is that of its service too.
        by_service: the most specific condition of each service that has any.
        displaced: the outages and failing releases that a decision or a zone has displaced; only the status shows them.
        harm_rates: how fast the users of each service are harmed, where that adds up.
    """

    def __init__(
        self,
        status: Status,
        view: NodeView,
        state: DurableState,
        catalogue: Mapping[str, Kpi],
        confirmations: Mapping[str, ev.GravityWellConfirmed],
    ) -> None:
        self._status = status
        self._view = view
        self._state = state
        self._catalogue = catalogue
        self._confirmations = confirmations
        self.is_fleet = bool(view.findings.counts.requests) or view.findings.service_shares() is not None
        self._is_governing = self.is_fleet and state.phase not in BEFORE_GOVERNING
        self.limits: Mapping[ServiceId, Mapping[str, OverLimit]] = {}
        self._slowdowns: Mapping[ServiceId, Slowdown] = {}
        self._backlogs: Collection[ServiceId] = ()
        if self._is_governing:
            deploying = {status.naming.full(name) for name, record in state.services.items() if record.deployment}
            self.limits = over_limits(view.findings, view.topology, view.active, catalogue, deploying)
            self._slowdowns = slowdowns(state, view)
            self._backlogs = with_backlog(view)
        self.zones = {condition.figures["zone"]: condition for condition in self._of_zones()}
        self.displaced: list[Condition] = []
        self.by_service = self._by_service() if self.is_fleet else {}
        self.harm_rates = {} if state.phase in BEFORE_GOVERNING else self._harm_rates()

    def of_harm(self, name: ServiceId) -> Condition | None:
        """Return a condition for harm that none of a service's other conditions can page for."""
        if not (limits := self.limits.get(name)):
            return None
        source = _worst(limits).main_source
        case = "failures" if source is None else "failures_at_server"
        condition = _condition(name, _limit_alert(limits), case, limits=limits, server=source, is_of_servers=True)
        bad = [server for server in self._serving(name) if server.server in self._status.confirmed]
        return replace(condition, news=tuple(map(news_of, bad)))

    def _harm_rates(self) -> dict[ServiceId, HarmRate]:
        """Where the source cannot see the harm, bad servers that stay count as great harm."""
        status = self._status
        view = self._view
        with_bad = {server.service for server in status.servers.values() if stays_bad(server, status, view)}
        with_bad.update(name for name, condition in self.by_service.items() if condition.page_as in _OF_MOST_SERVERS)
        if not self.is_fleet and not status.confirmed.union(status.blocked).isdisjoint(view.topology.clusters):
            with_bad.update(view.topology.services)
        meter = HarmRates(view, self._catalogue)
        harm_rates = {}
        for name in sorted({*self.limits, *self._slowdowns, *self._backlogs, *with_bad}):
            index = view.topology.services.index(name)
            limits = self.limits.get(name, {})
            rates = []
            if ERROR_RATIO in limits:
                rates.append(meter.of_failures(index, limits[ERROR_RATIO]))
            is_warming_up = name in self.by_service and not self.by_service[name].alert
            if (SLOW_RATIO in limits or name in self._slowdowns) and not is_warming_up:
                rates.append(meter.of_slowness(index, limits.get(SLOW_RATIO), self._slowdowns.get(name)))
            if name in self._backlogs:
                rates.append(HarmRate(1.0, SLOW_RATIO, may_be_queue=True))
            # The account shows slowness, also where it misses failures.
            is_only_slow = name in self._slowdowns or (name in self.by_service and self.by_service[name].is_only_slow)
            if name in with_bad and not is_only_slow and meter.is_unseen(index):
                rates.append(HarmRate(1.0))
            counting = [rate for rate in rates if rate.rate > TOLERATED_RATE]
            if counting:
                harm_rates[name] = max(counting, key=lambda rate: (not rate.may_be_queue, rate.rate))
        return harm_rates

    def is_only_slow(self, name: ServiceId) -> bool:
        """Return whether a service has only slowness, which neither its usual time nor a deployment confirms."""
        if name in self.by_service:
            return self.by_service[name].is_only_slow
        bad = [server for server in self._servers[name] if server.looks_bad]
        are_slow = bool(bad) and all(server.finding.signal in self._slow_signals for server in bad)
        return are_slow and self._may_be_queue(name)

    def _may_be_queue(self, name: ServiceId) -> bool:
        has_failures = ERROR_RATIO in self.limits.get(name, ())
        return not (has_failures or name in self._slowdowns or self._status.services[name].deployment)

    def _by_service(self) -> dict[ServiceId, Condition]:
        status = self._status
        conditions = {}
        for index, (name, service) in enumerate(status.services.items()):
            is_notable = service.state is not ServiceState.HEALTHY or name in self.limits or name in self._slowdowns
            if is_notable and (condition := self._of_requests(service, index)) is not None:
                conditions[name] = replace(condition, is_only_slow=condition.is_only_slow and self._may_be_queue(name))
        for name in self._backlogs:
            late = _condition(name, kpi_alert(SLOW_RATIO, "Unhealthy"), "late_answers")
            conditions.setdefault(name, replace(late, page_as=kpi_alert(SLOW_RATIO, "Critical"), is_only_slow=True))
        # A bad zone or a decision says more about what to do than the failures that come with it.
        for condition in (*self.zones.values(), *self._of_backups()):
            earlier = conditions.get(condition.service)
            if earlier is not None and is_failing_together(earlier):
                self.displaced.append(replace(earlier, wait=Wait.NEVER))
            conditions[condition.service] = condition
        # While a pod on a bad host still gets requests, the problem of that pod is the more urgent one.
        for condition in self._of_hosts():
            if not self._has_suspect(condition.service):
                conditions.setdefault(condition.service, condition)
        return {
            name: self._with_servers(condition) for name, condition in conditions.items() if name in status.services
        }

    def _of_requests(self, service: ServiceStatus, index: int) -> Condition | None:
        """The condition of a service whose requests or servers are bad. `is_only_slow` marks all slowness here."""
        name = service.service
        limits = self.limits.get(name, {})
        if service.failing_at_stops and ERROR_RATIO in limits:
            return _over_limits(name, "stops", limits, stopped=service.failing_at_stops)
        condition = self._of_most_servers(service, index, limits.get(ERROR_RATIO))
        if condition is None and limits:
            condition = self._of_limits(service, limits)
        if self._is_governing:
            condition = self._of_storm(service, index, is_described=condition is not None) or condition
        if condition is not None and not condition.is_only_slow:
            return condition
        if name in self._slowdowns:
            condition = self._with_slowdown(condition, name, index)
        return None if condition is None else self._with_more_requests(condition)

    def _of_most_servers(self, service: ServiceStatus, index: int, errors: OverLimit | None) -> Condition | None:
        """An outage, a failing release or a bad group; `errors` says whether too many of its requests fail."""
        name = service.service
        if (outage := service.outage) is not None:
            alert = kpi_alert(SLOW_RATIO if outage.is_slow else ERROR_RATIO, "Unhealthy")
            case = "only_server_fails" if outage.busy == 1 else "outage"
            return _paging_as(OUTAGE, _condition(name, alert, case, outage=outage))
        if service.release is not None:
            return _paging_as(RELEASE_FAILING, _condition(name, BAD, "release", release=service.release))
        if not service.bad_groups:
            return None
        view = self._view
        # A group stays confirmed after its measurements have stopped, which shows nothing about it now.
        groups = map(view.topology.clusters.index, service.bad_groups)
        has_evidence = ~(view.active & view.findings.unseen())
        measured = [group for group in groups if has_evidence[view.topology.cluster_of == group].any()]
        return self._of_group(service, index, measured[-1], errors) if measured else None

    def _of_group(self, service: ServiceStatus, index: int, number: int, errors: OverLimit | None) -> Condition:
        view = self._view
        name = service.service
        group = view.topology.clusters[number]
        reason = view.findings.cluster_reason(number)
        signal = view.findings.cluster_signal(number)
        if group not in self._status.groups_looking_bad and group in self._confirmations:
            # It recovers, so its worst figure of this tick may be a harmless one.
            reason = self._confirmations[group].get("reason")
            signal = self._confirmations[group].get("signal") or signal
        is_slow = signal in self._slow_signals
        is_alone = self._sizes[index] == 1
        alert = kpi_alert(SLOW_RATIO, "Unhealthy") if is_slow else BAD
        case = "slow_group" if is_slow else "bad_group"
        is_whole_service = group == name or len(view.topology.clusters) == 1
        condition = _condition(
            name,
            alert,
            "only_server_bad" if is_alone else case,
            reason=reason,
            group="" if is_whole_service else group,
            has_drained=any(server.state in HELD_OUT for server in self._servers[name]),
            besides=[errors] if errors is not None and is_slow else [],
        )
        return replace(_paging_as(OUTAGE, condition), is_only_slow=is_slow)

    def _of_limits(self, service: ServiceStatus, limits: Mapping[str, OverLimit]) -> Condition | None:
        """Too many failed or slow requests; None if a single server that looks bad explains them."""
        view = self._view
        name = service.service
        worst = _worst(limits)
        note = view.servers.notes.get(worst.main_source or "")
        if service.deployment is not None:  # IACE drains none of the new servers
            case = "deploying"
        elif self._has_confirmed(name) or self._has_suspect(name) or self._is_treated(name):
            return None
        elif worst.is_at_balancer:
            case = "at_balancer"
        elif worst.main_source is not None:
            is_partly_out = note is not None and view.is_partly_out(view.topology.index[worst.main_source])
            case = "partly_out" if is_partly_out else "one_source"
        else:
            has_single_cause = any(over.is_at_balancer or over.main_source is not None for over in limits.values())
            case = "over_limit" if has_single_cause else "no_single_cause"
        condition = _over_limits(name, case, limits, server=worst.main_source, note=note)
        return replace(condition, is_only_slow=ERROR_RATIO not in limits)

    def _of_storm(self, service: ServiceStatus, index: int, *, is_described: bool) -> Condition | None:
        """Too many bad servers to drain one; None if another condition, which `is_described`, says enough."""
        view = self._view
        name = service.service
        # A server that is only watched may differ by design.
        servers = [
            server for server in service.in_storm if not view.findings.watched_because(view.topology.index[server])
        ]
        has_other_explanation = service.deployment or service.release or name in self._waiting
        if not servers or has_other_explanation:
            return None
        worst = self._status.servers[servers[0]].finding
        # Servers that reject pass their health checks and log no errors, so operators need their names in any case.
        if (is_described or self._has_confirmed(name)) and worst.signal != REJECTED:
            return None
        size = self._sizes[index]
        return _paging_as(
            OUTAGE, _condition(name, BAD, "storm", bad=servers, server=servers[0], finding=worst, size=size)
        )

    def _with_slowdown(self, condition: Condition | None, name: ServiceId, index: int) -> Condition:
        """The condition of a service that is slower than usual, which may have another one about slowness."""
        slowdown = self._slowdowns[name]
        if condition is None:
            condition = _condition(name, kpi_alert(SLOW_RATIO, "Unhealthy"), "slowdown")
            condition = replace(condition, page_as=kpi_alert(SLOW_RATIO, "Critical"))
        if self._is_warming_up(index, slowdown) and ERROR_RATIO not in self.limits.get(name, ()):
            condition = replace(condition, alert="", page_as="", wait=Wait.NEVER)
        figures = {
            **condition.figures,
            "slowdown": self._as_users_see_it(slowdown, index),
            "earlier_ms": self._view.findings.counts.usual[name].measured_ms,
        }
        return replace(condition, figures=figures)

    def _as_users_see_it(self, slowdown: Slowdown, index: int) -> Slowdown:
        """A slowdown with the mean of all requests, if that is known. The time of a typical server lacks any queue."""
        topology = self._view.topology
        times = mean_times(self._view.findings.counts, topology.service_of.astype(np.intp), len(topology.services))
        time_ms = known_ms(times.time_ms[index])
        return slowdown if time_ms is None else replace(slowdown, time_ms=time_ms)

    def _with_more_requests(self, condition: Condition) -> Condition:
        """The condition of a slow service, with a rise in its requests that came at the same time."""
        usual = self._view.findings.counts.usual.get(condition.service)
        rise = None if usual is None else usual.more_requests
        return condition if rise is None else replace(condition, figures={**condition.figures, "more_requests": rise})

    def _is_warming_up(self, index: int, slowdown: Slowdown) -> bool:
        """Whether a slowdown is new, and most servers have started since. Restarts during a lasting one end nothing."""
        counts = self._view.findings.counts
        if counts.up_s is None or slowdown.at_s - slowdown.since_s >= WARM_UP_S:
            return False
        members = self._view.active & (self._view.topology.service_of == index)
        has_started_since = counts.up_s < slowdown.at_s - slowdown.calm_until_s + NOTICED_S
        warming_up = np.count_nonzero(members & has_started_since & (counts.up_s < counts.warm_up_s))
        return bool(2 * warming_up > np.count_nonzero(members))

    def _of_zones(self) -> Iterator[Condition]:
        """Each bad zone that waits for approval, or that IACE moves requests away from."""
        status = self._status
        for zone, request in status.requests.items():
            if request.servers:
                yield _condition(request.service, APPROVAL, "zone_waits", zone=zone, reason=request.reason)
        for zone, shift in status.zones.items():
            members = [server for server in status.servers.values() if server.zone == zone]
            shares = [server.weight_share for server in members if server.weight_share]
            condition = _condition(shift.service, REDUCED, "zone_shift", zone=zone, reason=shift.reason, shares=shares)
            yield replace(condition, wait=Wait.USUAL)

    def _of_backups(self) -> Iterator[Condition]:
        for server, request in self._status.requests.items():
            if request.to_backup:
                yield _condition(request.service, APPROVAL, "backup_waits", server=server, reason=request.reason)

    def _of_hosts(self) -> Iterator[Condition]:
        """Each bad node of Kubernetes. A service whose requests are bad has another condition."""
        for host, record in self._state.hosts.items():
            service = self._status.naming.full(record.service)
            if host in self._status.requests:
                yield _condition(service, APPROVAL, "host_waits", host=host, reason=record.reason)
            else:
                case = "cordoned" if record.is_cordoned else "bad_host"
                yield _condition(service, CONTAINED, case, host=host, reason=record.reason)

    def _with_servers(self, condition: Condition) -> Condition:
        """The condition with the zones, backups and servers that have no problem of their own beside it."""
        status = self._status
        name = condition.service
        waiting = [
            key for key, request in status.requests.items() if request.service == name and is_for_service(request)
        ]
        zones = [zone for zone, shift in status.zones.items() if shift.service == name]
        reduced = [server.server for server in self._servers[name] if server.weight_share and server.zone in zones]
        return replace(condition, servers=(*waiting, *zones, *sorted(reduced)))

    @cached_property
    def _servers(self) -> Mapping[ServiceId, list[ServerStatus]]:
        by_service = defaultdict[ServiceId, list[ServerStatus]](list)
        for server in self._status.servers.values():
            by_service[server.service].append(server)
        return by_service

    @cached_property
    def _sizes(self) -> list[int]:
        sizes: list[int] = np.bincount(self._view.topology.service_of, minlength=len(self._status.services)).tolist()
        return sizes

    @cached_property
    def _slow_signals(self) -> set[str]:
        return {counts.name for counts in self._view.findings.counts.requests if counts.kpi == SLOW_RATIO}

    @cached_property
    def _waiting(self) -> set[ServiceId]:
        return {request.service for request in self._status.requests.values()}

    def _serving(self, name: ServiceId) -> Iterator[ServerStatus]:
        index = self._view.topology.index
        for server in self._servers[name]:
            if server.server in index and self._view.active[index[server.server]]:
                yield server

    def _has_suspect(self, name: ServiceId) -> bool:
        return any(server.looks_bad and server.weight_share is None for server in self._serving(name))

    def _is_treated(self, name: ServiceId) -> bool:
        """Whether one of its servers has a lower weight, or waits for approval."""
        return name in self._waiting or any(server.state is ServerState.REDUCED for server in self._serving(name))

    def _has_confirmed(self, name: ServiceId) -> bool:
        """Whether one of its servers is known to be bad, and has its full weight. In a bad group none is confirmed."""
        confirmed = self._status.confirmed
        topology = self._view.topology
        for server in self._serving(name):
            group = topology.clusters[topology.cluster_of[topology.index[server.server]]]
            is_bad = server.server in confirmed or (server.looks_bad and group in confirmed)
            if is_bad and server.state is not ServerState.REDUCED:
                return True
        return False


def _condition(service: ServiceId, alert: str, case: str, **figures: object) -> Condition:
    return Condition(SubjectKind.SERVICE, service, alert, service, figures={"case": case, **figures})


def _worst(limits: Mapping[str, OverLimit]) -> OverLimit:
    return max(limits.values(), key=lambda over: over.is_critical)


def _limit_alert(limits: Mapping[str, OverLimit]) -> str:
    return kpi_alert(_worst(limits).kpi, "Unhealthy")


def _over_limits(service: ServiceId, case: str, limits: Mapping[str, OverLimit], **figures: object) -> Condition:
    condition = _condition(service, _limit_alert(limits), case, limits=limits, **figures)
    return replace(condition, page_as=kpi_alert(_worst(limits).kpi, "Critical"))


def _paging_as(alert: str, condition: Condition) -> Condition:
    """A condition of most servers, which is news after a page that knew only of bad requests, or of single servers."""
    return replace(condition, page_as=alert, news=(f"{condition.service} {alert}",))
