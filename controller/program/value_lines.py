"""Finds the value in a line such as `workers = {value}`, in a file or in the output of a command."""

import re

from controller.config.declaration_settings import VALUE


def find_value(line: str, text: str) -> re.Match[str] | None:
    r"""The last line of `text` that begins like `line`, as the last one counts in most files. Group 1 is the value.

    Spaces may differ, and anything may follow, such as a comment.

    >>> find_value("workers = {value}", "# workers = 2\n  workers=4  # cores\n")[1]
    '4'
    >>> find_value("pool_size|{value}|", "min_pool_size|0|yes\npool_size|20|yes")[1]
    '20'
    """
    before, _, after = line.strip().partition(VALUE)
    ending = _pattern(after) if after else r"(?=[\s#]|$)"
    matches = re.finditer(rf"^\ufeff?[ \t]*{_pattern(before)}([^\s#]+?){ending}", text, re.MULTILINE)
    return next(reversed(list(matches)), None)


def _pattern(text: str) -> str:
    """Spaces may be missing beside = and :, where they separate nothing."""
    parts = re.split(r"(\s*[=:]\s*|\s+)", text)
    return "".join(
        re.escape(part) if position % 2 == 0 else rf"[ \t]*{part.strip()}[ \t]*" if part.strip() else r"[ \t]+"
        for position, part in enumerate(parts)
    )
