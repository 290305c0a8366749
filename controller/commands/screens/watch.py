"""Shows every tick of a running daemon for `iace watch`: as a live view on a terminal, and as one line elsewhere.

If the stream is interrupted, because the daemon restarts or the network fails, it continues after the last tick.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from rich.console import Group
from rich.live import Live

from controller.commands import tables
from controller.commands.screens.status import status
from controller.commands.tables import number, plain
from controller.views.api.client import ApiClient, ApiUnreachableError
from controller.views.report.event_text import (
    bad_shares,
)
from controller.views.report.progress import rich_console
from metrics.number_text import counted
from metrics.time_text import date_time, unix_time

if TYPE_CHECKING:
    from controller.views.answers.servers import NodeFields
    from controller.views.answers.status import StateFields
    from controller.views.answers.telemetry import Current

ATTEMPTS_MAX = 5
RETRY_S = 2.0
WORST = 8
_REDRAW_S = 0.5  # limits the queries that the daemon has to answer besides the stream
_KPIS: Final = ("coherence", "gas", "rsi", "action_cost", "lambda_opt", "delta_lambda")


def watch(client: ApiClient, *, ticks: int | None, as_json: bool) -> int:
    """Show this number of ticks, None for no limit, `as_json` with one object a line; returns the exit code.

    Raises `ApiUnreachableError`, `NotPermittedError` and `ApiRefusedError` as the client does.
    """
    console = rich_console(sys.stdout)
    if as_json or not console.is_terminal or console.is_dumb_terminal:
        for tick in _ticks(client, ticks):
            sys.stdout.write((json.dumps(tick) if as_json else tick_line(tick)) + "\n")
            sys.stdout.flush()
        return 0
    drawn_s = -_REDRAW_S
    with Live(console=console, auto_refresh=False, screen=False) as live:
        for tick in _ticks(client, ticks):
            now_s = time.monotonic()
            if now_s - drawn_s >= _REDRAW_S:
                drawn_s = now_s
                state: StateFields = client.get("api", "control", "state")["data"]
                worst: list[NodeFields] = client.get("api", "nodes", limit=WORST)["nodes"]
                nodes = tables.nodes(worst, len(worst), state.get("system", ""))
                live.update(Group(plain(tick_line(tick)), status(state), nodes), refresh=True)
    return 0


def tick_line(tick: Current) -> str:
    """One tick on one line."""
    kpis = [f"{name} {number(value)}" for name in _KPIS if (value := tick.get(name)) is not None]
    at = date_time(unix_time(str(tick.get("timestamp"))))
    if tick.get("outdated"):
        return plain(f"no measurements since {at}: {tick['outdated']}").plain
    if "unseen_nodes" in tick and "coherence" not in tick:  # a fleet
        bad = f"{counted(int(tick.get('gravity_well_count') or 0), 'bad server')} in service"
        unseen = [f"{number(tick['unseen_nodes'])} without data"] if tick["unseen_nodes"] else []
        shares = bad_shares(tick, None, tick.get("blind_spot"))
        return plain(f"{at}  {tick.get('phase')}  {'; '.join([*shares, bad, *unseen])}").plain
    counts = [f"bad nodes {number(tick['gravity_well_count'])}"] if "gravity_well_count" in tick else []
    head = f"{at}  tick {tick.get('tick')}  {tick.get('phase')}"
    return plain(f"{head}  {tick.get('system_health')}  {', '.join([*kpis, *counts])}").plain


def _ticks(client: ApiClient, count: int | None) -> Iterator[Current]:
    """The ticks as they arrive; the stream is reopened if it is interrupted."""
    last_id: str | None = None
    printed = attempts = 0
    while count is None or printed < count:
        try:
            for event_id, tick in client.events(last_id):
                last_id = event_id
                attempts = 0
                printed += 1
                yield tick
                if printed == count:
                    return
        except ApiUnreachableError:
            if last_id is None or attempts >= ATTEMPTS_MAX:
                raise
        attempts += 1
        if attempts > ATTEMPTS_MAX:
            raise ApiUnreachableError(f"{client.url} keeps ending the event stream; see the daemon's log")
        time.sleep(RETRY_S)
