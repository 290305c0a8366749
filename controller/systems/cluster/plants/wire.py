"""Reads the answers of a QECS cluster strictly, since it is not trusted.

A value of the wrong type is never converted: "0.97" and true are not numbers. In evidence, anything but a finite number
becomes NaN, "unknown"; if the answer is unusable without the value, the plant counts as unavailable.
"""

import math
import reprlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from controller.leadership.plant_lease import Claim, Holder, PlantHeldError
from controller.plant import LedgerState, LedgerTip
from controller.system.documents import load_json
from controller.system.strict_json import unique_keys
from metrics.errors import PlantUnavailableError
from metrics.observation import Floats, NodeId

T = TypeVar("T")

WHOLE_MAX = 2**63 - 1
NODES_MAX = 1_000_000
_SILENT_MAX_S = 1e9


@dataclass(frozen=True, slots=True)
class Fields:
    """A JSON object with its source, which is part of every error message.

    Each reader raises `PlantUnavailableError` if the field is missing or has another type.
    """

    source: str
    values: Mapping[str, Any]

    def text(self, name: str) -> str:
        """A string."""
        return self._typed(name, str, "a string")

    def whole(self, name: str, low: int = 0, high: int = WHOLE_MAX) -> int:
        """A whole number within `low` and `high`."""
        expected = f"a whole number from {low} to {high}"
        return self._typed(name, int, expected, lambda value: low <= value <= high)

    def finite(self, name: str, low: float, high: float) -> float:
        """A number within `low` and `high`."""
        number = as_number(self.values.get(name))
        if not low <= number <= high:
            raise self.unintelligible(name, f"a number from {low:g} to {high:g}")
        return number

    def flag(self, name: str) -> bool:
        """True or false."""
        return self._typed(name, bool, "true or false")

    def fields(self, name: str) -> "Fields":
        """A nested object."""
        return as_fields(self.values.get(name), f"{self.source}, {name}")

    def array(self, name: str, count_max: int) -> list[Any]:
        """A list of at most `count_max` entries."""
        expected = f"a list of at most {count_max} entries"
        return self._typed(name, list, expected, lambda value: len(value) <= count_max)

    def texts(self, name: str, count_max: int) -> tuple[str, ...]:
        """A list of distinct strings."""
        items = self.array(name, count_max)
        if not set(map(type, items)) <= {str} or len(set(items)) < len(items):
            raise self.unintelligible(name, "a list of different strings")
        return tuple(items)

    def floats(self, name: str, count: int) -> Floats:
        """float64[count]: NaN for each entry that is not a finite number."""
        return np.array([as_number(value) for value in self._exactly(name, count)], dtype=np.float64)

    def flags(self, name: str, count: int) -> NDArray[np.bool_]:
        """bool[count]."""
        items = self._exactly(name, count)
        if not set(map(type, items)) <= {bool}:
            raise self.unintelligible(name, f"a list of {count} times true or false")
        return np.array(items, dtype=np.bool_)

    def indices(self, name: str, count: int, limit: int) -> NDArray[np.int32]:
        """int32[count], each at least 0 and less than `limit`."""
        items = self._exactly(name, count)
        if not set(map(type, items)) <= {int} or (items and not 0 <= min(items) <= max(items) < limit):
            raise self.unintelligible(name, f"{count} whole numbers from 0 to below {limit}")
        return np.array(items, dtype=np.int32)

    def unintelligible(self, name: str, expected: str) -> PlantUnavailableError:
        """The error for a field that cannot be used."""
        received = excerpt(reprlib.repr(self.values[name])) if name in self.values else "nothing"
        return PlantUnavailableError(
            f"{self.source}: expected {name} to be {expected}, got {received}; "
            "check whether that server is a QECS plant of a supported version"
        )

    def _typed(self, name: str, kind: type[T], expected: str, fits: Callable[[T], bool] = lambda _: True) -> T:
        value = self.values.get(name)
        if not isinstance(value, kind) or type(value) is not kind or not fits(value):  # True is an int as well
            raise self.unintelligible(name, expected)
        return value

    def _exactly(self, name: str, count: int) -> list[Any]:
        items = self.array(name, count)
        if len(items) != count:
            raise self.unintelligible(name, f"a list of {count} entries")
        return items


def parse_fields(body: bytes, source: str) -> Fields:
    """The JSON object in an answer's body.

    Raises:
        PlantUnavailableError: it is not UTF-8, not JSON, has a duplicate key, is nested too deeply, or is not an
        object.
    """
    try:
        # NaN and the infinities are not valid JSON, but servers that write them mean "unknown".
        # A large cluster has many values: the length of its answers is limited by the number of its nodes.
        value = load_json(
            body.decode("utf-8"), values_max=len(body) + 1, parse_constant=lambda _: None, object_pairs_hook=unique_keys
        )
    except ValueError as error:
        raise PlantUnavailableError(
            f"{source}: expected JSON, but {excerpt(body[:1000].decode('utf-8', 'replace'))!r} came "
            f"({excerpt(str(error))}); see what listens there"
        ) from error
    return as_fields(value, source)


def as_fields(value: object, source: str) -> Fields:
    """`value` as an object.

    Raises:
        PlantUnavailableError: it has another type.
    """
    if not isinstance(value, dict):
        raise PlantUnavailableError(
            f"{source}: expected a JSON object, but {excerpt(reprlib.repr(value))} came; see what listens there"
        )
    return Fields(source, value)


def as_number(value: object) -> float:
    """A finite number as a float; NaN for anything else."""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return math.nan
    try:
        number = float(value)
    except OverflowError:
        return math.nan
    return number if math.isfinite(number) else math.nan


def excerpt(text: str, characters: int = 200) -> str:
    """The start of external text, safe to print on a terminal: control characters become blanks."""
    printable = "".join(letter if letter.isprintable() else " " for letter in text[:characters])
    return printable + "…" if len(text) > characters else printable


def require_ours(answer: Fields, claim: Claim) -> None:
    """Check that no other controller holds the plant, or was the last to hold it under our epoch.

    Raises:
        PlantHeldError: another controller does.
    """
    epoch = answer.whole("epoch")
    if answer.text("holder") != claim.holder and (answer.flag("holds") or epoch >= claim.epoch):
        raise PlantHeldError(Holder(answer.text("name"), epoch, answer.finite("silent_s", 0.0, _SILENT_MAX_S)))


def read_ledger(tips: Fields) -> LedgerState:
    """The state of the ledger in the answer of `GET /ledger/tips`."""
    # A summary from another moment would make every node seem to differ from the ledger.
    summary = tips.fields("ledger")
    nodes = tips.texts("nodes", NODES_MAX)
    distinct = [_tip(as_fields(raw, tips.source)) for raw in tips.array("tips", NODES_MAX)]
    # A negative amount is a finding, not an unreadable answer.
    supply, supply_genesis, of_nodes, of_guests = (
        summary.whole(name, -WHOLE_MAX) for name in ("supply", "supply_genesis", "supply_nodes", "supply_guests")
    )
    tip_of = tips.indices("tip_of", len(nodes), len(distinct)).tolist()
    tip = _tip(summary.fields("tip"))
    return LedgerState(
        tip=tip,
        supply=supply,
        supply_genesis=supply_genesis,
        balances_total=of_nodes + of_guests,
        node_tips={NodeId(node): distinct[index] for node, index in zip(nodes, tip_of, strict=True)},
        last_tick=summary.whole("last_tick") if "last_tick" in summary.values else tip.height,
    )


def _tip(fields: Fields) -> LedgerTip:
    return LedgerTip(fields.whole("height"), fields.text("hash"))
