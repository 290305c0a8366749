"""Prices the move of a bad server's sessions, in seconds of its users' time.

This is a linear cost model. A failed request costs its user `PATIENCE_S`, a slow one its extra wait, and a lost session
the setting `session_price_s`. Sticky sessions are worth moving if that saves more than it costs: see
`Sessions.saved_s`. The share of failures is taken at its lower Wald confidence bound.

Source: docs/sessions.md.
"""

from typing import NamedTuple

from metrics.figures import FAILURES_MIN, Account
from metrics.fleet.account import PATIENCE_S
from metrics.kpi import SLOW_RATIO
from metrics.observation import Bools
from state.governor_inputs import NodeView, ServicePart
from state.nodes.evidence.workload import Workload, least_share

SESSION_REQUESTS = 10.0  # requests that a session is assumed to send until the fault ends
CONFIDENCE_DEVIATIONS = 2.0  # standard deviations of the confidence bound for a share of failures, tested at every tick


class Sessions(NamedTuple):
    """What the users get who stay with a bad server.

    Attributes:
        requests: their latest requests.
        failure_share: by how much more of these fail than at the peers.
        longer_s: how much longer each waits than at the peers.
    """

    requests: Account
    failure_share: float
    longer_s: float

    @property
    def rate(self) -> float:
        """Their requests a second."""
        return self.requests.requests / self.requests.window_s

    def saved_s(self, session_price_s: float) -> float:
        """What each of their requests saves if the sessions move; negative if they had better stay.

        saved = PATIENCE_S × failure_share + min(longer_s, PATIENCE_S) − session_price_s / SESSION_REQUESTS
        """
        return PATIENCE_S * self.failure_share + min(self.longer_s, PATIENCE_S) - session_price_s / SESSION_REQUESTS


def measure_sessions(part: ServicePart, index: int, peers: Bools, workload: Workload) -> Sessions | None:
    """Measure the requests that still reach a server; None if there are none, or if no source shows what users get."""
    view = part.view
    findings = view.findings
    latest = findings.server_account(index, 0) if view.active[index] else findings.remaining_requests(index)
    longest = findings.server_account(index, -1)
    service = findings.account(part.index)
    at_peers = workload.typical(peers)
    if not (latest and latest.requests and longest and service and at_peers and findings.counts.service_requests):
        return None
    work = workload.of(index) if _are_most_slow(view, index) else None
    return Sessions(
        requests=latest,
        failure_share=failure_share(latest, longest, service) - at_peers.error_share,
        longer_s=0.0 if work is None else max(0.0, work.duration_s - at_peers.duration_s),
    )


def failure_share(latest: Account, longest: Account, service: Account) -> float:
    """The share of a server's `latest` requests that fail for users, less what chance may have added.

    Its `longest` window confirms a share that has lasted. The failures of the whole `service` are an upper bound, since
    they exclude those that a retry has mended.
    """
    if not latest.bad or longest.bad < FAILURES_MIN:
        return 0.0
    confirmed = max(least_share(account.share, account.bad, CONFIDENCE_DEVIATIONS) for account in (latest, longest))
    return min(latest.share, confirmed, service.ongoing / latest.requests)


def _are_most_slow(view: NodeView, index: int) -> bool:
    """Whether most of a server's latest requests are slow. A few long ones raise its mean, and would do so anywhere."""
    signals = (counts for counts in view.findings.counts.requests if counts.kpi == SLOW_RATIO or counts.is_waiting)
    return any(2.0 * counts.bad[0, index] > counts.of[0, index] for counts in signals)
