"""Words the changes of a service, and selects those that came just before one of its problems."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from controller.views.answers.changes import ServiceChangeFields
from controller.views.report.event_text import named
from controller.views.status.daemon_status import SEPARATOR, DaemonStatus
from metrics.observation import NodeId, ServiceId
from state.nodes.changes.change import Change, ChangeKind, just_before

NAMED_MAX = 3  # changes beside a problem; the latest ones
LISTED_MAX = 5  # with a service
_TEXTS: Mapping[ChangeKind, str] = {
    ChangeKind.WENT_DOWN: "{servers} went down",
    ChangeKind.RESTARTED: "{servers} {were} restarted",
    ChangeKind.RETURNED: "{servers} {were} out of service for a while",
    ChangeKind.CAME: "{servers} came into service",
    ChangeKind.LEFT: "{servers} left",
    ChangeKind.ANNOUNCED: "a deployment was announced",
    ChangeKind.REQUESTS_CAME: "the requests moved here from {other}",
    ChangeKind.REQUESTS_LEFT: "the requests moved to {other}",
}


def before_problem(status: DaemonStatus, service: ServiceId, began_s: float | None = None) -> list[Change]:
    """The changes just before a problem of a whole service; by default before the onset of its present one."""
    if began_s is None:
        began_s = status.onsets_s.get(service)
    changes = status.decided.changes.get(service, ())
    return just_before(changes, status.now_s if began_s is None else began_s)[-NAMED_MAX:]


def before_faults(status: DaemonStatus, service: ServiceId, servers: Iterable[NodeId]) -> list[Change]:
    """The starts of these bad servers just before their faults, and the announcements at that time."""
    changes = [change for change in status.decided.changes.get(service, ()) if change.kind.may_be_release]
    causes = set[Change]()
    for name in servers if changes else ():
        server = status.decided.servers.get(name)
        if server is not None and (server.has_incident or server.looks_bad):
            recent = just_before(changes, status.now_s if server.isolated_s is None else server.isolated_s)
            causes.update(change for change in recent if name in change.servers or not change.servers)
    return [change for change in changes if change in causes][-NAMED_MAX:]


def change_summary(
    status: DaemonStatus, service: ServiceId, bad_servers: Iterable[NodeId]
) -> tuple[list[ServiceChangeFields], str | None]:
    """The latest changes of a service as JSON values, and a sentence on those just before these servers went bad."""
    if not (changes := status.decided.changes.get(service)):
        return [], None
    sentence = changes_text(status, before_faults(status, service, bad_servers))
    return change_fields(status, changes[-LISTED_MAX:]), sentence or None


def why_unused(status: DaemonStatus, service: ServiceId) -> str:
    """Why a service without servers has no problem."""
    moves = [change for change in status.decided.changes.get(service, ()) if change.other]
    has_moved = bool(moves) and moves[-1].kind is ChangeKind.REQUESTS_LEFT
    return f"no server runs, and {change_text(status, moves[-1]) if has_moved else 'no request arrives'}"


def changes_text(status: DaemonStatus, changes: Sequence[Change]) -> str:
    """A sentence on what came just before a problem, without a full stop; "" without changes."""
    return f"Just before, {'; '.join(change_text(status, change) for change in changes)}" if changes else ""


def change_text(status: DaemonStatus, change: Change) -> str:
    """A change with its time, such as "web1, web2 were restarted between 2026-01-31 12:00:00Z and 12:00:40Z"."""
    were = "was" if change.count == 1 else "were"
    text = _TEXTS[change.kind].format(servers=server_names(change.servers, change.count), were=were, other=change.other)
    began, ended = status.calendar.text(change.from_s), status.calendar.text(change.until_s)
    if began == ended or (change.count == 1 and change.kind is ChangeKind.RESTARTED):
        return f"{text} at {ended}"
    day = began.partition(" ")[0]
    return f"{text} between {began} and {ended.removeprefix(f'{day} ') if '-' in day else ended}"


def server_names(servers: Sequence[NodeId], count: int | None = None) -> str:
    """Servers of one service by their short names; `count` is the number of all if some are left out."""
    return named([server.rpartition(SEPARATOR)[2] for server in servers], count)


def change_fields(status: DaemonStatus, changes: Iterable[Change]) -> list[ServiceChangeFields]:
    """Changes as JSON values."""
    return [
        {
            "kind": change.kind.value,
            "since": status.calendar.iso(change.from_s),
            "until": status.calendar.iso(change.until_s),
            "servers": list(change.servers),
            "other_service": change.other or None,
            "text": change_text(status, change),
        }
        for change in changes
    ]


def log_lines(status: DaemonStatus, logged: Mapping[ServiceId, Sequence[Change]]) -> Iterator[str]:
    """A line for each change that is not among the `logged` ones, or that concerns further servers now."""
    for service, changes in status.decided.changes.items():
        earlier = logged.get(service, ())
        if changes is earlier:
            continue
        logged_keys = {(change.kind, change.until_s) for change in earlier}
        for change in changes:
            if change.kind is not ChangeKind.REQUESTS_CAME and (change.kind, change.until_s) not in logged_keys:
                yield f"{service}: {change_text(status, change)}".removeprefix(": ")
