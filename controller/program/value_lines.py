"""Finds a value in a file or in the output of a command. What could mean two things is refused."""

import re
from pathlib import Path

from controller.config.declaration_settings import VALUE
from controller.program.errors import ParameterError

_START = r"^\ufeff?[ \t]*"
_COMMENT = r"\#.*|(?<=[ \t]);.*|/\*(?:(?!\*/).)*\*/|<!--(?:(?!-->).)*-->"
_SLASHES = r"|(?<=[ \t;,])//.*"  # Python divides by these
_NAMED_VALUE = re.compile(
    r"""(?: (?!(?:err|error|fatal|warning|failed|usage)\b) [A-Za-z_][\w./-]* (?:\s*[=:]\s*|\s+) )??
    (?P<quote>["']?) (?P<value> [\d.+-]+\ [A-Za-z]+ | [^\s"';=:]+ ) (?P=quote) ;?""",
    re.VERBOSE | re.IGNORECASE,
)


def span_in_file(line: str, content: str, path: Path) -> tuple[int, int]:
    r"""Where the value is in a file. Only one line may look like `line`, and only a comment may follow it.

    >>> span_in_file("workers = {value}", "# workers = 2\n  workers=4  # cores\n", Path("app.conf"))
    (24, 25)
    """
    before, after = _patterns(line)
    similar = list(re.finditer(rf"{_START}{before}(?=[^\s#]).*{after}", content, re.MULTILINE))
    numbers = [str(content.count("\n", 0, match.start()) + 1) for match in similar[:3]]
    if not similar:
        raise ParameterError(f'{path} lacks its line: write the line "{line}" into it, with the present value')
    if len(similar) > 1:
        raise ParameterError(
            f'{path} has "{line}" in the lines {", ".join(numbers)}: remove all but one, or move that '
            "one to a file of its own"
        )
    comment = _COMMENT if path.suffix == ".py" else _COMMENT + _SLASHES
    whole = re.compile(rf"{_START}{before}([^\s#]+?){after}[ \t]*(?:{comment})?[ \t]*\r?$", re.MULTILINE)
    if (match := whole.match(content, similar[0].start())) is None:
        raise ParameterError(
            f'line {numbers[0]} of {path} has more than "{line}": write a plain value there, or give set.line all '
            "of the line"
        )
    return match.span(1)


def value_in_output(line: str | None, output: str) -> str:
    r"""The value that a command has printed: in `line`, or else alone, with at most a name before it.

    >>> value_in_output("pool_size|{value}|", "min_pool_size|0|yes\npool_size|20|yes")
    '20'
    >>> value_in_output(None, "maxmemory\n64 MB\n")
    '64 MB'
    """
    if line is None:
        if (match := _NAMED_VALUE.fullmatch(output.strip())) is None:
            raise ParameterError("expected only the value, or a name and the value; for any other form, set get.line")
        return match["value"]
    before, after = _patterns(line)
    pattern = rf"{_START}{before}([^\s#]+?(?: [A-Za-z]+)??){after or r'(?:[ \t]+[#(\[{].*)?[ \t]*\r?$'}"
    values = set(re.findall(pattern, output, re.MULTILINE))
    if len(values) != 1:
        raise ParameterError(f'expected the line "{line}" once, got {len(values)} such lines')
    return str(values.pop()).strip("\"';")


def _patterns(line: str) -> tuple[str, str]:
    """The patterns of the text before and after the value."""
    before, _, after = line.strip().partition(VALUE)
    return _pattern(before), _pattern(after)


def _pattern(text: str) -> str:
    """Spaces may be missing beside = and :, where they separate nothing."""
    parts = re.split(r"(\s*[=:]\s*|\s+)", text)
    return "".join(
        re.escape(part) if position % 2 == 0 else rf"[ \t]*{part.strip()}[ \t]*" if part.strip() else r"[ \t]+"
        for position, part in enumerate(parts)
    )
