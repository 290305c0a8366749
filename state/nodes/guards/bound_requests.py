"""Decides whether IACE may isolate a bad server when requests are bound to servers, as by a hash or a cookie.

The table `RULES` maps the thing that chooses a request's server to the allowed action. It is the same for all
balancers.

A room, a document or a file may live at one server, and then no peer can do its work. One busy or broken key also
makes a healthy server look bad, for any number of clients, and moves on to the next server after a drain.

Neither is a risk if a server has stopped giving good answers altogether, and fails its requests at once: a key only
adds requests, and users who get nothing cannot lose. A server that is slow or hangs proves nothing, since a single key
can occupy all of its workers.

Source: docs/keys.md.
"""

from enum import Enum
from typing import NamedTuple

from metrics.figures import FAILURES_MIN
from metrics.fleet.account import PATIENCE_S
from metrics.fleet.failing_nodes import failing_nodes
from metrics.number_text import percent
from metrics.observation import Fleet, NodeId, Servers
from metrics.server_choice import ANY_SERVER, Choice, Chooser, tightest
from state.nodes.evidence.workload import noticed_share
from state.nodes.guards.candidate import Candidate
from state.nodes.guards.objection import Figures, Objection
from state.nodes.isolation import IsolationPolicy

WORTH_MOVING = 0.1  # share of a server's requests that must fail before its drain may move the clients of others
# How long a fault must have lasted, in multiples of the shortest back-off. A drain lasts for a back-off, and keys lose
# their state twice. That is wasted if the fault ends just then, so it must be small beside the fault's cost so far.
LASTING_BACKOFFS = 5.0
NOTICED_MIN = 0.5  # share of a server's errors that must reach users; with fewer, the balancer's retries hide the fault


class Allowed(Enum):
    """When IACE may isolate a bad server; the value says that to an operator."""

    ANY_FAULT = "IACE isolates a bad server"
    MANY_FAILURES = (
        "a drain would move most clients of the healthy servers too, unless IACE can read `hash-type consistent` in "
        f"HAProxy's configuration, so IACE drains a server only if over {percent(WORTH_MOVING)} of its requests fail"
    )
    ONLY_ERRORS = "IACE reports a bad server, and drains it only once all of its requests have failed for minutes"
    NEVER = "IACE only reports a bad server"

    @property
    def protects_keys(self) -> bool:
        """Whether the server may have work that no peer can do."""
        return self in (Allowed.ONLY_ERRORS, Allowed.NEVER)


class Rule(NamedTuple):
    """What IACE may do where one thing chooses the server.

    Attributes:
        finding: says what that is.
        allowed: if a drain moves only the server's own requests.
        allowed_if_others_move: if it also moves those of healthy servers, as a hash is rebuilt without the server.
    """

    finding: str
    allowed: Allowed
    allowed_if_others_move: Allowed


RULES = {
    Chooser.NOTHING: Rule(
        "IACE sees nothing that binds a request to a server", Allowed.ANY_FAULT, Allowed.MANY_FAILURES
    ),
    Chooser.CLIENT: Rule("clients stay with their server", Allowed.ANY_FAULT, Allowed.MANY_FAILURES),
    Chooser.UNKNOWN: Rule("IACE cannot tell what chooses the server", Allowed.ONLY_ERRORS, Allowed.NEVER),
    Chooser.KEY: Rule("a key in the request chooses the server", Allowed.ONLY_ERRORS, Allowed.NEVER),
    Chooser.CONTENT: Rule("each server may hold what the others lack", Allowed.ONLY_ERRORS, Allowed.NEVER),
    Chooser.PINNED: Rule("a server's requests fail while it is out", Allowed.ONLY_ERRORS, Allowed.NEVER),
    Chooser.ROLE: Rule("one server is active, and its standbys take over", Allowed.NEVER, Allowed.NEVER),
}
_BY_SETTING = Choice(Chooser.KEY, "isolation.routes_by_key")
_MAY_MOVE = "If any server can answer any request, as with caches, set isolation.keys_may_move = true"


class Permission(NamedTuple):
    """What IACE may do to one server, and why."""

    choice: Choice
    allowed: Allowed

    @property
    def text(self) -> str:
        """What IACE has found, what it does, and the setting that changes this."""
        evidence = f" ({self.choice.evidence})" if self.choice.evidence else ""
        remedy = f". {_MAY_MOVE}" if self.allowed.protects_keys and self.choice.chooser is not Chooser.PINNED else ""
        return f"{RULES[self.choice.chooser].finding}{evidence}; {self.allowed.value}{remedy}"


def permission_for(node: NodeId, servers: Servers, policy: IsolationPolicy) -> Permission:
    """Look a server up in the table."""
    choice = servers.choices.get(node, ANY_SERVER)
    if policy.routes_by_key:
        choice = tightest(choice, _BY_SETTING)
    # It does not help that a peer could answer, if the balancer would not ask it.
    may_move = policy.keys_may_move and choice.chooser is not Chooser.PINNED
    rule = RULES[Chooser.CLIENT if may_move else choice.chooser]
    return Permission(choice, rule.allowed_if_others_move if node in servers.moving_others else rule.allowed)


def has_bound_requests(candidate: Candidate) -> Objection:
    """The server may have [work that only it can do](keys.md), or its drain would move the requests of others."""
    view = candidate.view
    permission = permission_for(candidate.server, view.servers, candidate.policy)
    if permission.allowed is Allowed.ANY_FAULT or _has_lost_requests(candidate):
        return None
    if permission.allowed is Allowed.MANY_FAILURES:
        is_allowed = candidate.index in failing_nodes(Fleet(view.servers, view.findings.counts), WORTH_MOVING)
    else:
        is_allowed = permission.allowed is Allowed.ONLY_ERRORS and _gives_only_errors(candidate)
    return not is_allowed and Figures(candidate.score, candidate.policy.gravity_critical, detail=permission.text)


def _has_lost_requests(candidate: Candidate) -> bool:
    """Whether the requests of a server go elsewhere anyway, so that nothing must delay its repair."""
    start = candidate.situation.evidence.starts.of(candidate.server)
    is_stopped = start is not None and start.is_stopped and candidate.server not in candidate.view.servers.moving_others
    return is_stopped or not candidate.view.active[candidate.index]


def _gives_only_errors(candidate: Candidate) -> bool:
    """Whether quick errors have long taken the place of all of a server's good answers, and its users get them."""
    view = candidate.view
    evidence = candidate.situation.evidence
    was_isolated = candidate.state.is_withheld(candidate.server) or candidate.state.is_on_probation(candidate.server)
    # IACE probes only servers that it can repair, and a repair ends a fault sooner than waiting does.
    is_known_fault = was_isolated or evidence.starts.fails_probe(candidate.server, candidate.now_s)
    account = view.findings.server_account(candidate.index, 0 if is_known_fault else -1)
    if account is None or account.good >= 1.0 or account.bad < FAILURES_MIN:
        return False
    work = evidence.workload.of(candidate.index)
    if work is None or work.duration_s >= PATIENCE_S / 2.0 or noticed_share(view, candidate.index) < NOTICED_MIN:
        return False
    bad_s = evidence.detector.nodes.bad[candidate.index] * evidence.tick_s
    has_lasted = bad_s >= LASTING_BACKOFFS * candidate.policy.backoff_base_s
    return is_known_fault or bool(has_lasted and evidence.workload.usual_good_rate(candidate.index) > 0.0)
