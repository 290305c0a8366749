"""Prepares the lines of a file, so that they can be read as one table.

A heading is a line that applies to all rows below it: a time that `date` has printed, the name of a file as `tail`
joins several, or the title of a table. It becomes the first column. The output of some tools is rewritten first, by the
replacements in `words.toml`.
"""

import json
import math
import re
from collections.abc import Iterator, Sequence

from controller.plants.recorded.layout import JSON, SEPARATORS, is_time_name
from controller.plants.recorded.notation import WORDS, Hints, Times, is_moment, is_number, time_within
from controller.plants.recorded.samples import Intake
from controller.plants.recorded.series_names import NODE_LABELS, like_nodes

BEGINNING = 10_000  # characters, by which a tool is recognised
LENGTH_MAX = 80  # characters of a line with a time
_AROUND_TIME = ' ,;\t"#=<>-'
# Or seconds, but not the port of an address; or the name of a file, as `tail` prints it.
_CLOCK = re.compile(r"(?<![\d.:])\d\d?:[0-5]\d(?!\d)|^\W*\d{10}\W*$|^==> .* <==$")
_FILE = re.compile(r"==> (.+?)(?:\.rrd)?(?:\.[a-z]\w{1,3})? <==")
_METRIC_LINE = re.compile(r"# (?:HELP|TYPE) |[\w:]+(?:\{.*\})? [-+\d.eE]+$")  # as exporters print them
_METRIC_WORD = re.compile("|".join(stem for stems in WORDS["metrics"].values() for stem in stems), re.IGNORECASE)
_CELL_END = re.compile(r"[\s,;|\"]+")
# A single cell above a header, such as "Errors" or "Server: web-1"; or a metric's name in the corner of a table.
_TITLE = re.compile(
    r'^(?:[# ]*(?:\w+: )?"?((?:\dxx|[^\W\d])[^\n,;\t|":=]{0,80}):?"?[ ,;\t]*(\n(?:[ ,;\t]*\n)?)'
    r'(?=(?:[^\n=:]*[,;\t])?[" ]*(?:time|date|zeit)[^\n=:,;\t]*(?:[,;\t]|$))'
    r'|"?(?!time|date|zeit)([^\W\d][^\n,;\t"]{0,80})"?(?![^\n]*\b(?:time|date))'
    r'(?=[,;\t][" ]*[^\W\d][^\n]*\n"?\d{4}))',
    re.IGNORECASE | re.MULTILINE,
)

Lines = Iterator[list[str]]


def rewritten(lines: Lines, head: str) -> Lines:
    """The lines after the replacements for a file that begins with `head`; titles look like the names of files."""
    tools = (own for form, own in WORDS["rewritten"].items() if re.search(form, head[:BEGINNING], re.MULTILINE))
    replacements = [replacement for own in tools for replacement in own]
    has_titles = len({match[0] for match in _TITLE.finditer(head) if _is_title(match)}) > 1
    for texts in lines if replacements or has_titles else ():
        text = "\n".join(texts)
        for pattern, replacement in replacements:
            text = re.sub(pattern, replacement, text, flags=re.MULTILINE)
        yield (_TITLE.sub(_as_file, text) if has_titles else text).split("\n")
    yield from lines


def _is_title(match: re.Match[str]) -> bool:
    return bool(match[1] or _METRIC_WORD.match(match[3]))


def _as_file(match: re.Match[str]) -> str:
    if not _is_title(match):
        return match[0]
    return f"==> {match[1].strip()} <=={match[2]}" if match[1] else f"==> {match[3]} <==\ntime"


def first_heading(texts: Sequence[str]) -> tuple[str, str] | None:
    """The first heading and the line below it; None if the rows have no headings."""
    for above, header, row in zip(texts, texts[1:], texts[2:], strict=False):
        if (_is_time(above) or _FILE.fullmatch(above)) and header != row:
            has_times = _CLOCK.search(header + row) or _names_time(header)
            return None if has_times and not (JSON.match(header) or _FILE.fullmatch(above)) else (above, header)
    return None


def as_column(lines: Lines, heading: str, header: str, intake: Intake, hints: Hints) -> Lines:
    """The lines, each with its heading in another column, or with headings as JSON; errors as for `Times.finish`."""
    times, name, value = Times(hints), _column_name(heading, header), ""
    is_json, is_metric, is_pairs = JSON.match(header), _METRIC_LINE.match(header), re.match(r"\w+=", header)
    separator = next((mark for mark in SEPARATORS if mark in header), "   ")
    has_header = name != "time" or not is_number(_CELL_END.split(header.strip('"'))[-1])
    for texts in lines:
        result = []
        for text in texts:
            if _is_time(text) and math.isfinite(at_s := times.time(time_within(text.strip(_AROUND_TIME)))):
                value = f"{at_s:.3f}"
                result.append(f'{{"time": {value}}}' if is_json else "")
            elif text.startswith("==> ") and (file := _FILE.fullmatch(text.strip())):
                value = file[1]
                result.append(json.dumps({"node": value}) if is_json else "")
            elif is_json or not value or not text.strip(f" {separator}"):
                result.append(text)
            elif is_metric:
                result.append(f"{text} {value}")
            elif is_pairs:
                result.append(f"{name}={value} {text}")
            elif has_header:
                is_header = text.strip() == header or (name != "time" and not text[0].isdigit() and _names_time(text))
                result.append(f"{name if is_header else value}{separator}{text.lstrip()}")
            else:
                result.append(f"{value}{separator}{text.lstrip().replace(': ', separator)}")
        yield result
    times.finish(intake)


def _column_name(heading: str, header: str) -> str:
    """What headings like this one are: times, servers, metrics, or none of these if the table names its servers."""
    file = _FILE.fullmatch(heading)
    if file is None or _is_time(heading):
        return "time"
    names = [name for name in _CELL_END.split(header) if name and not is_time_name(name)]
    if JSON.match(header) or not (like_nodes(names) or any(name.lower() in NODE_LABELS for name in names)):
        return "node"
    return "metric" if any(map(_METRIC_WORD.match, re.split(r"[\W_]", file[1]))) else "title"


def _names_time(text: str) -> bool:
    return any(map(is_time_name, _CELL_END.split(text)))


def _is_time(text: str) -> bool:
    is_data = len(text) > LENGTH_MAX or text.startswith((" ", "\t", "{", "[", "- ")) or _CLOCK.search(text) is None
    return not is_data and is_moment(time_within(text.strip(_AROUND_TIME)))
