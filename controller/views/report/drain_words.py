"""Puts IACE's own texts into the words for servers behind a balancer, which are drained. QECS nodes are isolated."""

import re

DRAIN_WORDS = {
    "isolate": "drain",
    "isolates": "drains",
    "isolated": "drained",
    "isolating": "draining",
    "isolation": "drain",
}
# The command `iace isolate`, settings such as `isolation.quorum`, and names such as `isolated-pool` stay.
_WORD = re.compile(rf"(?<![\w./-])(?<!(?-i:iace) )({'|'.join(DRAIN_WORDS)})(?![\w/-]|\.\w)", re.IGNORECASE)


def in_words_of(text: str, *, is_fleet: bool) -> str:
    """Return a text of IACE in the words of the governed system. It must not contain an operator's text."""
    return _WORD.sub(_drain_word, text) if is_fleet else text


def _drain_word(match: re.Match[str]) -> str:
    word = DRAIN_WORDS[match[0].lower()]
    return word.capitalize() if match[0][0].isupper() else word
