"""Shows every tick of a running daemon for `iace watch`: as a live view on a terminal, and as one line elsewhere.

If the daemon goes away, because it restarts or the network fails, this says so, waits, and continues after the last
tick. A daemon that has never answered is an error, since its address may be wrong.
"""

import json
import math
import sys
import time
from collections.abc import Callable, Collection, Sequence
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from rich.console import Group, RenderableType
from rich.live import Live

from controller.commands import tables
from controller.commands.screens.server_table import ServerTable, figures_text
from controller.commands.screens.status import status
from controller.commands.tables import number, plain
from controller.views.answers.telemetry import Current
from controller.views.api.client import ApiClient, ApiRefusedError, ApiUnreachableError
from controller.views.report.event_text import bad_shares
from controller.views.report.rich_console import rich_console
from metrics.kpi import EVERY_KPI
from metrics.number_text import counted
from metrics.time_text import date_time, unix_time

if TYPE_CHECKING:
    from controller.views.answers.servers import NodeFields
    from controller.views.answers.status import StateFields

ATTEMPTS_MAX = 60  # with a limit of ticks, so that a script ends
RETRY_S = 2.0
WORST = 8  # servers in a line, and in a table that a long status leaves no room for
_BESIDE_ROWS = 7  # lines: the frame of the table, its note, the count of further servers, and the cursor
_REDRAW_S = 0.5  # limits the queries that the daemon has to answer besides the stream
_KPIS: Final = ("coherence", "gas", "rsi", "action_cost", "lambda_opt", "delta_lambda")
_NOT_OWN: Final = {*EVERY_KPI, *Current.__annotations__, "caf_emission"}  # the API's name for `emission`
_IN_JSON: Final = ("node", "service", "status", "requests_per_s", "error_ratio", "response_ms", "weight")


def watch(client: ApiClient, *, ticks: int | None, as_json: bool) -> int:
    """Show this number of ticks, None for no limit, `as_json` with one object a line; returns the exit code.

    Raises `ApiUnreachableError`, `NotPermittedError` and `ApiRefusedError` as the client does.
    """
    console = rich_console(sys.stdout)
    if as_json or not console.is_terminal or console.is_dumb_terminal:
        lines = _Lines(client, as_json=as_json)
        _follow(client, ticks, lines.show, lines.show_absence)
        return 0
    with Live(console=console, auto_refresh=False, screen=False) as live:
        view = _LiveView(client, live)
        _follow(client, ticks, view.show, view.show_absence)
    return 0


def tick_line(tick: Current) -> str:
    """One tick on one line."""
    is_program = "gravity_well_count" not in tick  # only a program's answer lacks it, and its KPIs may have any name
    own = (name for name in tick if name not in (Current.__annotations__ if is_program else _NOT_OWN))
    kpis = [
        f"{name} {number(value)}" for name in dict.fromkeys((*own, *_KPIS)) if (value := tick.get(name)) is not None
    ]
    at = date_time(unix_time(str(tick.get("timestamp"))))
    if tick.get("outdated"):
        return plain(f"no measurements since {at}: {tick['outdated']}").plain
    if _is_fleet(tick):
        bad = f"{counted(int(tick.get('gravity_well_count') or 0), 'bad server')} in service"
        unseen = [f"{number(tick['unseen_nodes'])} without data"] if tick["unseen_nodes"] else []
        shares = bad_shares(tick, tick.get("slow_share_of"), tick.get("blind_spot"))
        return plain(f"{at}  {tick.get('phase')}  {'; '.join([*shares, bad, *unseen])}").plain
    counts = [f"bad nodes {number(tick['gravity_well_count'])}"] if tick.get("gravity_well_count") is not None else []
    head = f"{at}  tick {tick.get('tick')}  {tick.get('phase')}"
    return plain(f"{head}  {tick.get('system_health')}  {', '.join([*kpis, *counts])}").plain


class _Lines:
    """Prints a line for each tick. A fleet's line ends with its worst servers, and its JSON has them in `nodes`."""

    def __init__(self, client: ApiClient, *, as_json: bool) -> None:
        self._client = client
        self._as_json = as_json
        self._servers: Sequence[NodeFields] = ()
        self._read_s = -math.inf

    def show(self, tick: Current) -> None:
        if _is_fleet(tick) and (tick.get("outdated") or time.monotonic() - self._read_s >= _REDRAW_S):
            self._servers = self._client.get("api", "nodes", limit=None if self._as_json else WORST)["nodes"]
            self._read_s = time.monotonic()
        if self._as_json:
            servers = [{name: server.get(name) for name in _IN_JSON} for server in self._servers]
            text = json.dumps({**tick, "nodes": servers} if _is_fleet(tick) else tick)
        else:
            figures = () if tick.get("outdated") else map(figures_text, _in_steady_order(self._servers))
            text = plain(" | ".join([tick_line(tick), *figures])).plain
        sys.stdout.write(f"{text}\n")
        sys.stdout.flush()

    def show_absence(self, text: str) -> None:
        sys.stderr.write(f"iace: {plain(text).plain}\n")


class _LiveView:
    """Redraws the latest tick, the worst servers and the status."""

    def __init__(self, client: ApiClient, live: Live) -> None:
        self._client = client
        self._live = live
        self._drawn_s = -math.inf

    def show(self, tick: Current) -> None:
        if time.monotonic() - self._drawn_s < _REDRAW_S:
            return
        state: StateFields = self._client.get("api", "control", "state")["data"]
        parts = self._of_fleet(state) if state.get("system") == "fleet" else []
        if not parts:
            worst = self._client.get("api", "nodes", limit=WORST)["nodes"]
            parts = [plain(tick_line(tick)), status(state), tables.nodes(worst, len(worst), state.get("system", ""))]
        self._live.update(Group(*parts), refresh=True)
        self._drawn_s = time.monotonic()

    def show_absence(self, text: str) -> None:
        """Replace the figures, which would look current."""
        self._live.update(tables.styled(text, "yellow"), refresh=True)

    def _of_fleet(self, state: StateFields) -> list[RenderableType]:
        """As many servers as fit, above the status so that it cannot push them off the screen; empty without any."""
        answer = self._client.get("api", "nodes")
        servers: list[NodeFields] = answer["nodes"]
        troubled = [service["service"] for service in state.get("services", ()) if service.get("problem")]
        if troubled and answer["total"] > len(servers):  # the servers of a slow service are like their peers
            of_first = self._client.get("api", "nodes", service=troubled[0])["nodes"]
            servers = list({server["node"]: server for server in (*servers, *of_first)}.values())
        if not servers:
            return []
        console = self._live.console
        screen = status(state)
        rows = max(WORST, console.height - len(console.render_lines(screen)) - _BESIDE_ROWS)
        shown = sorted(servers, key=lambda server: _rank(server, troubled))[:rows]
        more = answer["total"] - len(shown)
        notes = [tables.styled(f"  and {more} more: iace nodes", "dim")] if more > 0 else []
        return [ServerTable(_in_steady_order(shown, troubled)), *notes, screen]


def _is_fleet(tick: Current) -> bool:
    return "unseen_nodes" in tick and "coherence" not in tick and not tick.get("parameters")


def _in_steady_order(servers: Sequence[NodeFields], troubled: Collection[str] = ()) -> list[NodeFields]:
    """The servers by their rank, and otherwise by name, so that rows keep their places."""
    return sorted(servers, key=lambda server: (_rank(server, troubled), str(server.get("node"))))


def _rank(server: NodeFields, troubled: Collection[str]) -> tuple[bool, bool]:
    """The servers of troubled services come first, and among them and the others those with a problem."""
    return server.get("service") not in troubled, server.get("status") == "healthy"


def _follow(
    client: ApiClient, count: int | None, show: Callable[[Current], None], show_absence: Callable[[str], None]
) -> None:
    """Show the ticks as they arrive, and each absence of the daemon once."""
    last_id: str | None = None
    shown_count = 0
    attempts = 0
    while True:
        problem = ApiUnreachableError(f"{client.url} keeps ending the event stream; see the daemon's log")
        try:
            for event_id, tick in client.events(last_id):
                show(tick)
                last_id = event_id
                attempts = 0
                shown_count += 1
                if shown_count == count:
                    return
        except ApiUnreachableError as error:
            if last_id is None:
                raise
            problem = error
        except ApiRefusedError as refusal:  # a daemon that starts or stops answers with 503
            if last_id is None or refusal.status != HTTPStatus.SERVICE_UNAVAILABLE:
                raise
            problem = ApiUnreachableError(str(refusal))
        if not attempts:
            show_absence(f"the daemon at {client.url} has been away since {date_time(time.time())}; waiting for it")
        attempts += 1
        if count is not None and attempts > ATTEMPTS_MAX:
            raise problem
        time.sleep(RETRY_S)
