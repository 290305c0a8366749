"""Decides whether a service is healthy, and finds what keeps it from that without raising an alert.

Only the status shows these conditions. They read each service's account, so they are found on demand, not at each tick.
"""

from collections import defaultdict
from collections.abc import Mapping

import numpy as np

from metrics.fleet.service_limits import answers_too_late, has_failed_until_now, is_too_slow
from metrics.kpi import ERROR_RATIO, SLOW_RATIO, Kpi
from metrics.observation import ServiceId
from state.governor_inputs import NodeView
from state.nodes.guards.guards import Guard
from state.problems.problem import Condition, SubjectKind, Wait
from state.problems.service_conditions import ServiceConditions
from state.status import ServerState, ServerStatus, Status

_AFTER_UNDOING = (Guard.NO_HELP, Guard.NEEDED_NODE, Guard.CAPACITY_UNDONE)


class ServiceHealth:
    """The health of the services at a tick.

    Attributes:
        doubts: why the users of a service may be failing or waiting, although it has no condition as a whole.
        notable_servers: the indices of the servers that a person should look at, the most urgent first, by service.
    """

    def __init__(
        self, status: Status, view: NodeView, catalogue: Mapping[str, Kpi], conditions: ServiceConditions
    ) -> None:
        self._status = status
        self._view = view
        self._catalogue = catalogue
        self._conditions = conditions
        self.notable_servers = _notable_servers(status, view)
        self.doubts: dict[ServiceId, Condition] = {}
        for index, name in enumerate(view.topology.services):
            if name not in conditions.by_service and (doubt := self._doubt(name, index)) is not None:
                self.doubts[name] = doubt
        is_unjudged = view.findings.incomparable() | (view.active & view.findings.unmeasured())
        self._with_unjudged_servers = set(np.unique(view.topology.service_of[is_unjudged]).tolist())

    def is_healthy(self, index: int) -> bool:
        """Return whether all servers of a service are judged good, and its account shows that users are served."""
        name = self._view.topology.services[index]
        if name in self._conditions.by_service or name in self.doubts or name in self.notable_servers:
            return False
        if index in self._with_unjudged_servers or self._status.services[name].is_idle:
            return False
        account = self._view.findings.account(index)
        kpi = self._catalogue.get(ERROR_RATIO)
        if account is None or kpi is None or kpi.alert_limit is None:
            return False
        slow = self._catalogue.get(SLOW_RATIO)
        if slow is not None and slow.alert_limit is not None and account.slow_share > slow.alert_limit.healthy:
            return False  # that proves no problem yet, but no health either
        return account.sees_users and not account.may_have_lost_users and account.share <= kpi.alert_limit.healthy

    def _doubt(self, name: ServiceId, index: int) -> Condition | None:
        figures: dict[str, object]
        if errors := self._conditions.limits.get(name, {}).get(ERROR_RATIO):
            # A bad server explains these failures, so the alert is that of the server.
            case = "failures" if errors.main_source is None else "failures_at_server"
            figures = {"case": case, "limits": {ERROR_RATIO: errors}, "server": errors.main_source}
        elif unproven_case := self._unproven_case(index):
            figures = {"case": unproven_case}
        else:
            return None
        return Condition(SubjectKind.SERVICE, name, "", name, wait=Wait.NEVER, figures=figures)

    def _unproven_case(self, index: int) -> str | None:
        """Why users may be failing or waiting, although no failures are known to continue."""
        findings = self._view.findings
        account = findings.account(index)
        if account is None:
            return None
        if account.blind_spot and answers_too_late(findings, index, self._catalogue):
            return "late_answers"
        if account.has_unseen:
            return "unseen_answers"
        if has_failed_until_now(findings, index, self._catalogue):
            return "recent_failures"
        if account.slow_share > 0.0 and is_too_slow(findings, index, self._catalogue):
            return "many_slow"
        return None


def _notable_servers(status: Status, view: NodeView) -> Mapping[ServiceId, list[int]]:
    """Those whose isolation waits for approval come first, then bad, reduced, isolated and down ones."""
    ranked = []
    for name, server in status.servers.items():
        index = view.topology.index.get(name)
        if index is None:
            continue
        is_active = view.active[index]
        is_bad = name in status.confirmed or _has_relapsed(server)
        reasons = (
            name in status.requests,
            is_active and is_bad and server.weight_share is None,
            is_active and server.weight_share is not None,
            not is_active and server.state is not ServerState.OUT_ELSEWHERE,
            not is_active,
        )
        if any(reasons):
            ranked.append((reasons.index(True), index, server.service))
    by_service = defaultdict[ServiceId, list[int]](list)
    for _, index, service in sorted(ranked):
        by_service[service].append(index)
    return dict(by_service)


def _has_relapsed(server: ServerStatus) -> bool:
    """Whether a server has returned and looks bad. Its fault is known, so the status waits for no new confirmation."""
    was_undone = server.refusal is not None and server.refusal.guard in _AFTER_UNDOING
    return (was_undone or server.state is ServerState.PROBATION) and server.looks_bad
