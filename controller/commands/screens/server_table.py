"""Formats the servers behind a balancer with their figures, for `iace nodes` and `iace watch`."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult

from controller.commands import tables
from controller.commands.status_names import PARTLY_OUT
from controller.views.report.event_text import named, vocabulary
from metrics.number_text import percent

if TYPE_CHECKING:
    from controller.views.answers.servers import NodeFields

UNKNOWN = "?"
NO_REQUESTS = "-"
WHY_WIDTH_MIN = 30  # with less room, the reasons follow the table
_FIGURES = ("req/s", "errors", "time", "weight")
_GAP = 2


def server_table(servers: Sequence[NodeFields], total: int, system: str = "") -> RenderableType:
    """The table of `iace nodes`, out of this number of servers; the nodes of a QECS cluster have other columns."""
    if not servers or not vocabulary(system).is_fleet:
        return tables.nodes(servers, total, system)
    reasons = [tables.server_reason(server) + tables.time_limits(server) for server in servers]
    return Group(ServerTable(servers, reasons), *tables.more_rows(total - len(servers)))


class ServerTable:
    """A row for each server. `reasons` has the reason for each status, and is empty for a table without them."""

    def __init__(self, servers: Sequence[NodeFields], reasons: Sequence[str] = ()) -> None:
        self._servers = servers
        self._reasons = reasons

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        columns = self._columns()
        width = sum(_GAP + max(len(str(cell)) for cell in (title, *cells)) for title, cells in columns.items())
        has_room = options.max_width - width - _GAP > WHY_WIDTH_MIN
        if self._reasons and has_room:
            columns["why"] = list(map(tables.plain, self._reasons))
        table = tables.new_table(*columns, right=_FIGURES)
        for row in zip(*columns.values(), strict=True):
            table.add_row(*row)
        yield table
        if any(UNKNOWN in figures(server) for server in self._servers):
            yield tables.styled(f"  {UNKNOWN} means unknown", "dim")
        if not has_room:
            yield from self._reason_lines()

    def _columns(self) -> dict[str, Sequence[RenderableType]]:
        servers = self._servers
        columns: dict[str, Sequence[RenderableType]] = {"server": [tables.plain(row.get("node")) for row in servers]}
        if any(server.get("cluster") not in ("all", server.get("service")) for server in servers):
            columns["group"] = [tables.plain(server.get("cluster")) for server in servers]
        columns["status"] = list(map(_status, servers))
        return columns | dict(zip(_FIGURES, zip(*map(figures, servers), strict=True), strict=True))

    def _reason_lines(self) -> Iterator[RenderableType]:
        """Servers with the same reason share a line."""
        names: dict[str, list[str]] = {}
        for server, reason in zip(self._servers, self._reasons, strict=False):
            names.setdefault(reason, []).append(str(server.get("node")))
        yield from (tables.line(f"{named(servers)}: {reason}") for reason, servers in names.items())


def figures(server: NodeFields) -> tuple[str, str, str, str]:
    """The requests a second, the errors, the response time and the weight of a server."""
    rate = server.get("requests_per_s")
    response_ms = server.get("response_ms")
    weight = server.get("weight")
    missing = NO_REQUESTS if rate == 0 else UNKNOWN
    return (
        UNKNOWN if rate is None else _rounded(rate),
        _errors(server) or missing,
        missing if response_ms is None else f"{_rounded(response_ms)} ms",
        UNKNOWN if weight is None else percent(weight),
    )


def figures_text(server: NodeFields) -> str:
    """The name of a server and its figures, as a part of a line."""
    labelled = ", ".join(f"{title} {value}" for title, value in zip(_FIGURES, figures(server), strict=True))
    return f"{server.get('node')}: {labelled}"


def _errors(server: NodeFields) -> str:
    """A failing server shows the figure of its finding, since the latest window also has requests from before that."""
    if failures := server.get("failures"):
        return f"{percent(failures['share'])} ({failures['bad']:,} of {failures['requests']:,})"
    share = server.get("error_ratio")
    return "" if share is None else percent(share)


def _status(server: NodeFields) -> RenderableType:
    status = PARTLY_OUT if server.get("partly_out") else str(server.get("status", UNKNOWN))
    label = status if server.get("disposable") and status == "isolated" else tables.server_status(status)
    return tables.styled(label, tables.STATUS_STYLES.get(status, ""))


def _rounded(value: float) -> str:
    return f"{value:.1f}" if 0 < value < 10 else f"{value:,.0f}"  # noqa: PLR2004 - two digits are enough
