"""Cuts lines by the exact form of each field, for formats in which the texts of clients may stand without quotes.

Such a *free* text can look like the fields that follow it. So a line counts only if it can be read in a single way.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from controller.readers.logs.layouts import CLIENT_TEXTS, Cut, Field, Piece, Step
from controller.readers.logs.spans import Flags, Spans

# The forms of a text that may have any character, also those that follow it in the format.
FREE = rb".*?"
FREE_NOT_EMPTY = rb".+?"
# Syslog cuts a line at 1,024 bytes with its prefix. A client may have written what then looks like the last fields.
MAY_BE_CUT_BYTES = 960
ESCAPED_QUOTE = b"_'"  # what `Text` makes of a backslash before a quote

_SPACE = rb"(?: |(?<![^ \n\0])|\Z)"  # HAProxy writes no second space after an empty field
_UNUSED = frozenset({"_", "method", "sent_bytes", *CLIENT_TEXTS})  # what nobody gains by imitating


class Part(NamedTuple):
    """A field, the regular expression for its values, and the literal text after it."""

    field: Field
    form: bytes
    literal: str

    @property
    def is_free(self) -> bool:
        """Whether only the following fields show where it ends."""
        return self.form in {FREE, FREE_NOT_EMPTY}


class _Tail(NamedTuple):
    """The fields after the free text with the index `text`; `checked` numbers those up to the next one that matter."""

    text: int
    pattern: re.Pattern[bytes]
    checked: list[int]


@dataclass(frozen=True)
class PatternLayout:
    """Lines with their fields in a fixed order. This is several times as slow as `TextLayout`.

    Attributes:
        start: the literal before the first field.
        prefix: what syslog or a container runtime writes before the line.
        has_bare_backslashes: a client's text may end with a backslash, which then hides its closing quote.
    """

    start: str
    parts: tuple[Part, ...]
    prefix: tuple[Step, ...] = ()
    has_bare_backslashes: bool = False

    @property
    def fields(self) -> list[Field]:
        """In the order of a line."""
        return [part.field for part in self.parts]

    def cut(self, lines: Spans) -> Cut:
        """The fields of all lines that can be read in a single way."""
        data = lines.text.data
        fits = np.zeros(len(lines), np.bool_)
        bounds = np.repeat(lines.starts, 2 * len(self.parts)).reshape(len(lines), len(self.parts), 2)
        for row, (start, end) in enumerate(zip(lines.starts.tolist(), lines.ends.tolist(), strict=True)):
            is_too_long = self._may_be_imitated_at_cut and end - start >= MAY_BE_CUT_BYTES
            if is_too_long or self._hides_quote(data, start, end):
                continue
            if (match := self._whole.match(data, start, end)) and self._is_only_reading(match):
                fits[row] = True
                bounds[row] = match.regs[1:]
        pieces = []
        for index, part in enumerate(self.parts):
            spans = Spans(lines.text, bounds[:, index, 0].copy(), bounds[:, index, 1].copy())
            pieces.append(Piece(part.field, spans, "" if index else self.start, part.literal))
        return Cut(fits, pieces)

    def spoiled(self, lines: Spans) -> Flags:
        """Of the lines that `cut` has refused, those that have this format, and that a client has made unreadable."""
        data = lines.text.data

        def is_spoiled(start: int, end: int) -> bool:
            if end - start >= MAY_BE_CUT_BYTES or self._hides_quote(data, start, end):
                return self._head.match(data, start, end) is not None
            return self._whole.match(data, start, end) is not None

        return np.fromiter(
            map(is_spoiled, lines.starts.tolist(), lines.ends.tolist(), strict=True), np.bool_, len(lines)
        )

    def _hides_quote(self, data: bytes, start: int, end: int) -> bool:
        return self.has_bare_backslashes and data.find(ESCAPED_QUOTE, start, end) >= 0

    def _is_only_reading(self, match: re.Match[bytes]) -> bool:
        """Whether the fields that matter would stay where they are, if any free text were longer than in `match`."""
        for text, pattern, checked in self._tails:
            expected = [match.span(text + 1 + number) for number in checked]
            position = match.end(text + 1)
            while position < match.endpos and (other := pattern.search(match.string, position + 1, match.endpos)):
                if [other.span(number) for number in checked] != expected:
                    return False
                position = other.start()
        return True

    @cached_property
    def _may_be_imitated_at_cut(self) -> bool:
        """Whether a client can make a line so long that it ends before fields that matter; a cookie is too short."""
        before = self.parts[: self._tails[-1].text + 1] if self._tails else ()
        return any(part.field.name in CLIENT_TEXTS - {"cookie"} for part in before)

    @cached_property
    def _beginning(self) -> bytes:
        steps = (b"(?>.{%d,}?%b)" % (step.length_min, re.escape(step.literal)) for step in self.prefix)
        return b"".join(steps) + _literal(self.start)

    @cached_property
    def _whole(self) -> re.Pattern[bytes]:
        return re.compile(self._beginning + _expression(self.parts))

    @cached_property
    def _head(self) -> re.Pattern[bytes]:
        """Matches a line up to the first text of its client."""
        texts = (index for index, part in enumerate(self.parts) if part.field.name in CLIENT_TEXTS)
        return re.compile(self._beginning + b"".join(map(_group, self.parts[: next(texts, None)])))

    @cached_property
    def _tails(self) -> list[_Tail]:
        tails = []
        texts = [index for index, part in enumerate(self.parts) if part.is_free]
        for text, next_text in zip(texts, [*texts[1:], len(self.parts)], strict=False):
            following = enumerate(self.parts[text + 1 : next_text], start=1)
            if checked := [number for number, part in following if part.field.name not in _UNUSED]:
                expression = _literal(self.parts[text].literal) + _expression(self.parts[text + 1 :])
                tails.append(_Tail(text, re.compile(expression), checked))
        return tails


def _expression(parts: Sequence[Part]) -> bytes:
    """A group for each part, up to the end of a line. Each free text ends as soon as the next fields fit, for good."""
    expression = b"(?>"
    for index, part in enumerate(parts):
        if part.is_free:
            expression += b")(?>"
        expression += _group(part, may_be_cut=index == len(parts) - 1 and part.field.name in CLIENT_TEXTS)
    return expression + rb"\Z)"


def _group(part: Part, *, may_be_cut: bool = False) -> bytes:
    return (b"(%b)(?:%b)?" if may_be_cut else b"(%b)%b") % (part.form, _literal(part.literal))


def _literal(text: str) -> bytes:
    return _SPACE.join(re.escape(word) for word in re.split(rb" +", text.encode()))
