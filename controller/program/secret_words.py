"""Masks the secrets of a command in its output. Many programs repeat their arguments when they fail."""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from urllib.parse import unquote

MASK = "***"
_NAMES = r"pass|pwd|secret|token|key|auth|credential|bearer|basic|cookie"
_BEFORE_SECRET = re.compile(rf"-[apuwPW]|--user|[\w-]*(?:{_NAMES})[\w-]*:?", re.IGNORECASE)
_SECRET_PARTS = (
    re.compile(r"^(?:.*://)?[^:/]*:([^/].*)@"),  # of a URL
    re.compile(rf"(?:{_NAMES})[\w-]*[\"']?[=:][\"']?([^&;\"']+)", re.IGNORECASE),
    re.compile(r"^-(?:[apPW]|u[^:]*:)(.+)"),
    re.compile(r"^(?=.*\d)(?=.*[A-Za-z])([^/=:-][^/=]{7,})$"),  # it has no name, and looks like one
)
_QUOTED_SECRET = re.compile(rf"(?:{_NAMES})\w*\s*=?\s*'([^']+)'", re.IGNORECASE)
_SPACED_SECRET = re.compile(rf"(?:{_NAMES})\w*\s+=\s*(\S+)", re.IGNORECASE)
_PORT = re.compile(r"\d{1,5}")


def masked(output: str, arguments: Sequence[str], secrets: Iterable[str] = ()) -> str:
    """The output without these `secrets`, and without those in the arguments.

    >>> masked("postgresql://app:s%40me@db:5432 refuses s@me", ["-p", "5432", "postgresql://app:s%40me@db:5432"])
    'postgresql://app:***@db:5432 refuses ***'
    """
    found = {*secrets, *_secrets_in(arguments)}
    for secret in sorted(filter(None, found | set(map(unquote, found))), key=len, reverse=True):
        output = output.replace(secret, MASK)
    return output


def _secrets_in(arguments: Sequence[str]) -> Iterator[str]:
    words = [word for argument in arguments for word in argument.split()]
    for before, word in (*pairwise(arguments), *pairwise(words)):
        if _BEFORE_SECRET.fullmatch(before) and not (before.lower() == "-p" and _PORT.fullmatch(word)):
            yield from (word, word.partition(":")[2])
    for word in words:
        yield from (secret for pattern in _SECRET_PARTS for secret in pattern.findall(word))
    for argument in arguments:
        yield from (*_QUOTED_SECRET.findall(argument), *_SPACED_SECRET.findall(argument))
