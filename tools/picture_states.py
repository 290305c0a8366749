"""Draws docs/pictures/states.svg, the state machine; `iace diagram` has every transition with its events.

The places of the states are fixed here, and the arrows come from the machine's table. The states that almost all others
lead to stand apart, with a note in place of these arrows. tests/project/test_docs.py checks that the file is current.
"""

import math
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from state.machine.event import Phase
from state.machine.state_machine import TABLE

TARGET = Path(__file__).resolve().parents[1] / "docs" / "pictures" / "states.svg"
WIDTH, HEIGHT = 960, 270
BOX_WIDTH, BOX_HEIGHT = 128, 48
PITCH = 160  # from one column to the next
ROWS = (36, 130, 232)
INK = "#24292f"


class State(NamedTuple):
    """Where a state is drawn, and how."""

    column: float
    row: int
    note: str
    colour: str
    width: int = BOX_WIDTH

    @property
    def centre(self) -> complex:
        """Its middle, as x + iy."""
        return complex(PITCH * (self.column + 0.5), ROWS[self.row])

    def edge_towards(self, other: State) -> complex:
        """The point just outside its box on the line to another state."""
        way = other.centre - self.centre
        across = (self.width / 2 + 3) / abs(way.real) if way.real else math.inf
        down = (BOX_HEIGHT / 2 + 3) / abs(way.imag) if way.imag else math.inf
        return self.centre + way * min(across, down)


CONNECTED: Mapping[Phase, State] = {
    Phase.PHASE_I: State(0, 0, "initialisation", "#c6dbef"),
    Phase.PHASE_II: State(1, 0, "ledger integrity", "#c6dbef"),
    Phase.PHASE_III: State(2, 0, "field security", "#c6dbef"),
    Phase.GOVERNING: State(3, 0, "gravity-well daemon", "#d9ead3"),
    Phase.PHASE_IV: State(4, 0, "proposals", "#c6dbef"),
    Phase.COHERENT_LOCK: State(5, 0, "exit code 0", "#a8d5ba"),
    Phase.ISOLATING: State(2.5, 1, "takes a node out or in", "#f6c28b"),
    Phase.HEALING: State(3.5, 1, "tunes λ or α, or repairs", "#d9c2e9"),
}
APART: Mapping[Phase, State] = {
    Phase.SAFE_MODE: State(0.5, 2, "after doubts or a failed action: only observes", "#f4a6a0", 300),
    Phase.PAUSED: State(2.5, 2, "on an operator's command: only observes", "#d0d7de", 300),
    Phase.CRITICAL_DISSONANCE: State(4.5, 2, "after a failed check or bad KPIs: another exit code", "#f4a6a0", 300),
}


def _arrows() -> Iterator[str]:
    pairs = {(row.source, row.destination) for row in TABLE if {row.source, row.destination} <= CONNECTED.keys()}
    for source, destination in sorted(pairs):
        is_two_way = (destination, source) in pairs
        if not is_two_way or source < destination:
            start = CONNECTED[source].edge_towards(CONNECTED[destination])
            end = CONNECTED[destination].edge_towards(CONNECTED[source])
            back = ' marker-start="url(#head)"' if is_two_way else ""
            path = f"M{start.real:.0f} {start.imag:.0f}L{end.real:.0f} {end.imag:.0f}"
            yield f'<path d="{path}" stroke="{INK}" stroke-width="1.5" marker-end="url(#head)"{back}/>'


def _boxes() -> Iterator[str]:
    for phase, state in {**CONNECTED, **APART}.items():
        x, y = round(state.centre.real), round(state.centre.imag)
        geometry = f'x="{x - state.width // 2}" y="{y - BOX_HEIGHT // 2}" width="{state.width}" height="{BOX_HEIGHT}"'
        yield f'<rect {geometry} rx="8" fill="{state.colour}"/>'
        yield f'<text x="{x}" y="{y - 3}" font-size="12" font-weight="bold">{phase}</text>'
        yield f'<text x="{x}" y="{y + 14}" font-size="10.5">{state.note}</text>'


def draw() -> str:
    """The picture as SVG."""
    style = f'font-family="sans-serif" text-anchor="middle" fill="{INK}"'
    marker = 'id="head" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="5" markerHeight="5"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" {style}>',
        f'<marker {marker} orient="auto-start-reverse"><path d="M0 0L8 4L0 8z"/></marker>',
        f'<rect width="{WIDTH}" height="{HEIGHT}" fill="white"/>',
        *_arrows(),
        f'<text x="{WIDTH // 2}" y="{ROWS[2] - BOX_HEIGHT + 12}" font-size="12">Most states can also lead to:</text>',
        *_boxes(),
        "</svg>",
    ]
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    TARGET.write_text(draw(), encoding="utf-8")
