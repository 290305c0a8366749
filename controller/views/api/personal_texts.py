"""Hides operators' names, what they wrote, examples of requests and a ledger's damage from clients without a token.

A proxy on the same machine looks like a local client, so such an answer may reach anybody. Names and reasons stand in
the middle of many sentences, also of journaled ones. So they are collected from the journal, and hidden by their text.
"""

import re
import threading
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from controller.views.alerting.alerts import by_name
from controller.views.report.event_text import printable
from state.exit_codes import ExitCode
from state.journal.journal import Journal
from state.journal.records import EXPIRY, OTHERS, POLICY, TRIAL
from state.machine import event_fields as ev
from state.machine.event import Event, EventKind
from state.machine.event_fields import is_a
from state.nodes.actions.start_pauses import CHECKER
from state.operator_commands import accepted_findings

HIDDEN = "(hidden)"
_NO_PERSONS = frozenset({POLICY, EXPIRY, TRIAL, OTHERS, CHECKER, "SIGHUP", "a restart"})
_KINDS = (
    EventKind.COMMANDED,
    EventKind.COMMAND_REFUSED,
    EventKind.CONFIG_RELOADED,
    EventKind.PROPOSAL_DECIDED,
    EventKind.STOPPED,
)
_PERSONAL_FIELDS = ("by", "owner", "reason", "key")  # the endings of their names; a key begins with its owner
_DISTINCT_LENGTH = 20  # a shorter reason, such as "slow", may also be a part of IACE's own sentences
# The route of requests, as in "errors for GET /blog/alice". Clients choose its words.
_ROUTE = re.compile(r"(?:(?<=\bfor )(?:[A-Z]+ )?|(?<=\bon )[A-Z]+ )/\S*?(?=[,;:.)]?(?:\s|\Z))")
# The rest of these sentences names a ledger's accounts and amounts.
_ABOUT_LEDGER = (
    by_name()["IaceLedgerDamaged"].sentence.partition("{")[0],
    by_name()["IaceClusterCheckFailed"].sentence.format(subject="plant.replication", what=""),
    by_name()["IaceClusterCheckFailed"].sentence.format(subject="plant.audit", what=""),
    accepted_findings(""),
)
_CHECKS_OF_ACCOUNTS = ("ledger.balances", "ledger.entries")  # the reason why they have no result may name some
_LEDGER_FINDING = re.compile(f"({'|'.join(map(re.escape, _ABOUT_LEDGER))}).+", re.IGNORECASE | re.DOTALL)
_WORD = re.compile(r"\w+")
_BEFORE_NAME = re.compile(r"(?<![\w/-])")
_AFTER_NAME = re.compile(r"(?![\w/-])")
_BEFORE_REASON = re.compile(r"""\A|(?<=: )|(?<=[("'])""")
_AFTER_REASON = re.compile(r"""\Z|[;,.)"']| \(""")


class _Shape(NamedTuple):
    """Where a text lies around its first word."""

    offset: int
    length: int


class PersonalTexts:
    """The names and reasons in one journal; safe to share between threads.

    Attributes:
        seq: the last event that `follow` has read.
    """

    def __init__(self) -> None:
        self.seq = 0
        self._lock = threading.RLock()
        # All in lower case, since a text may begin a sentence. A pipeline gives thousands of reasons, hence the index.
        self._names: set[str] = set()
        self._reasons: set[str] = set()
        self._shapes_by_word: dict[str, set[_Shape]] = {}

    def follow(self, journal: Journal) -> None:
        """Learn from the new events of a journal; errors as for `Journal.search`."""
        with self._lock:
            end = journal.tip.seq
            if self.seq < journal.first_seq - 1:  # the oldest snapshot stands for the commands that were deleted
                self.learn_fields(next(journal.entries()).event.data)
            start = max(self.seq + 1, journal.first_seq)
            self.learn(entry.event for entry in journal.search(range(start, end + 1), _KINDS))
            self.seq = end

    def learn(self, events: Iterable[Event]) -> None:
        """Learn from the events that record what a person has done."""
        for event in events:
            if is_a(event, ev.Stopped):
                if event.data["reason"] not in ExitCode.__members__:  # somebody has asked for a handover
                    self._add(self._reasons, event.data["reason"])
            elif event.kind in _KINDS:
                self.learn_fields(event.data)

    def learn_fields(self, value: object) -> None:
        """Learn from JSON values, in which a person's name and reason are fields of one object."""
        if isinstance(value, Mapping):
            author = value.get("by") or value.get("owner")
            if isinstance(author, str) and author not in _NO_PERSONS:
                self._add(self._names, author)
                self._add(self._reasons, str(value.get("reason") or ""))
            self._add(self._names, str(value.get("approved_by") or ""))
            value = list(value.values())
        if isinstance(value, list | tuple):
            for member in value:
                self.learn_fields(member)

    def hidden_in(self, value: Any, field: str = "") -> Any:  # noqa: ANN401 - any JSON value
        """A copy of JSON values without what is personal. `field` is their name in an enclosing object."""
        if isinstance(value, Mapping):
            if field == "recent_requests":
                value = {**value, "routes": [], "examples": []}
            elif field == "unchecked" and value["check"] in _CHECKS_OF_ACCOUNTS:
                value = {**value, "reason": HIDDEN}
            elif value.get("kind") == EventKind.SNAPSHOT:  # it also has commands that are no longer in the journal
                value = {**value, "data": {}}
            return {name: self.hidden_in(member, name) for name, member in value.items()}
        if isinstance(value, list | tuple):
            return [self.hidden_in(member, field) for member in value]
        if not isinstance(value, str):
            return value
        if field == "route":
            return value and HIDDEN
        if " " in value:
            return _ROUTE.sub(HIDDEN, self._hidden_in_text(_LEDGER_FINDING.sub(rf"\1{HIDDEN}", value)))
        # A single word is mostly the name of a server or a status, which stays even if a token has the same name.
        return HIDDEN if field.endswith(_PERSONAL_FIELDS) and self._hidden_in_text(value) != value else value

    def _add(self, texts: set[str], text: str) -> None:
        with self._lock:
            for form in (text, printable(text), printable(text).rstrip(".")):
                if first_word := _WORD.search(form):
                    texts.add(form.lower())
                    shapes = self._shapes_by_word.setdefault(first_word[0].lower(), set())
                    shapes.add(_Shape(first_word.start(), len(form)))

    def _hidden_in_text(self, text: str) -> str:
        parts = []
        position = 0
        with self._lock:
            for word in _WORD.finditer(text) if self._shapes_by_word else ():
                shapes = self._shapes_by_word.get(word[0].lower(), ())
                for shape in sorted(shapes, key=lambda shape: -shape.length):
                    start = word.start() - shape.offset
                    if start >= position and self._is_personal(text, start, start + shape.length):
                        parts += [text[position:start], HIDDEN]
                        position = start + shape.length
                        break
        return "".join(parts) + text[position:]

    def _is_personal(self, text: str, start: int, end: int) -> bool:
        part = text[start:end].lower()
        if part in self._names and _BEFORE_NAME.match(text, start) and _AFTER_NAME.match(text, end):
            return True
        is_quoted = _BEFORE_REASON.match(text, start) and _AFTER_REASON.match(text, end)
        return part in self._reasons and (len(part) >= _DISTINCT_LENGTH or bool(is_quoted))
