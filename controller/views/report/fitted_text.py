"""Fits tables and lines to the width of a terminal without cutting a word or a number.

rich narrows all columns alike and ends what is too long with an ellipsis, so that 4.37e-08 reads "4.37…".
"""

import re
from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import replace

from rich.box import SIMPLE_HEAD
from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
from rich.padding import Padding
from rich.table import Column, Table
from rich.text import Text

WRAPPED_WIDTH_MIN = 20  # narrower text is hard to read; a time of day fits
_GAP = 2  # a space and the invisible line beside each column
_CLAUSE_END = re.compile(r"[;,:] | \(")
_MORE = " …"


class FittedTable(Table):
    """A table of texts that has fewer columns in a narrow terminal, or else shows each row as a block of lines.

    Columns with `no_wrap` keep each cell on one line; the others wrap between words.

    Args:
        title: shown above it.
        optional: the headers of the columns that may be left out, the least important first.
    """

    def __init__(self, title: str | None = None, *, optional: Sequence[str] = ()) -> None:
        super().__init__(box=SIMPLE_HEAD, padding=(0, 1, 0, 0), title=title, title_justify="left", title_style="bold")
        self._optional = optional

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for count in range(len(self._optional) + 1):
            columns = [column for column in self.columns if column.header not in self._optional[:count]]
            if widths := _widths(columns, options.max_width - 1 - _GAP * len(columns)):
                fitted = copy(self)
                fitted.columns = [
                    replace(column, width=width, _index=index)
                    for index, (column, width) in enumerate(zip(columns, widths, strict=True))
                ]
                return Table.__rich_console__(fitted, console, options)
        return self._blocks()

    def _blocks(self) -> Iterator[RenderableType]:
        """Each row as its first cell, with the others below it."""
        if self.title:
            yield Text(str(self.title), "bold")
        for name, *cells in zip(*(column.cells for column in self.columns), strict=True):
            yield Text(str(name), "bold")
            for column, cell in zip(self.columns[1:], cells, strict=True):
                if str(cell):
                    text = cell if isinstance(cell, Text) else str(cell)
                    yield Padding.indent(Text.assemble((f"{column.header}: ", "dim"), text), 2)
        yield Text()


def _widths(columns: Sequence[Column], available: int) -> list[int] | None:
    """The width of each column; None if they need more than is available."""
    widths, full_widths = [], []
    for column in columns:
        cells, header = [str(cell) for cell in column.cells], str(column.header)
        longest_cell = max(map(cell_len, cells), default=0)
        longest_word = max((cell_len(word) for text in (header, *cells) for word in text.split()), default=1)
        full_widths.append(max(longest_cell, cell_len(header), 1))
        widths.append(full_widths[-1] if column.no_wrap else max(longest_word, min(longest_cell, WRAPPED_WIDTH_MIN)))
    if sum(widths) > available:
        return None
    for _ in range(min(available, sum(full_widths)) - sum(widths)):
        narrowest = min(
            (index for index, width in enumerate(widths) if width < full_widths[index]), key=widths.__getitem__
        )
        widths[narrowest] += 1
    return widths


def text_grid() -> Table:
    """An empty grid of names and their texts; a word that is longer than a line continues on the next one."""
    return Table.grid(Column(overflow="fold"), Column(overflow="fold"), padding=(0, 2))


class ShortLine:
    """A text that loses its last clauses if it does not fit one line; if not even the first fits, that wraps."""

    def __init__(self, text: str) -> None:
        self._text = text

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        beginnings = [self._text[: end.start()] + _MORE for end in _CLAUSE_END.finditer(self._text)]
        choices = [self._text, *reversed(beginnings)]
        yield Text(
            next((text for text in choices if cell_len(text) <= options.max_width), choices[-1]), overflow="fold"
        )
