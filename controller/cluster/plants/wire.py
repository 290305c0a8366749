"""Reads the answers of a QECS cluster by its contract, and names each field that breaks it."""

import reprlib
from collections.abc import Callable, Mapping, Sequence
from decimal import Decimal
from typing import Any

from pydantic import ValidationError

from controller.cluster.plants import contract
from controller.runtime.documents import load_json
from controller.runtime.leadership.plant_lease import Claim, Holder, PlantHeldError
from controller.runtime.plant import LedgerState, LedgerTip
from controller.runtime.strict_json import unique_keys
from controller.runtime.suggestions import joined
from metrics.errors import PlantUnavailableError

PROBLEMS_NAMED = 6


class InvalidAnswerError(PlantUnavailableError):
    """An answer breaks the contract; `source` names the request, and each of the `problems` names a field."""

    def __init__(self, source: str, problems: Sequence[str]) -> None:
        super().__init__(f"{source} gave an unexpected answer: {joined(list(problems), PROBLEMS_NAMED, '; ')}")
        self.problems = problems[:PROBLEMS_NAMED]


def read[Answer: contract.Message](
    model: type[Answer], values: object, source: str, *, is_thorough: bool = False
) -> Answer:
    """The JSON values of an answer as its model; for `is_thorough` see `contract.THOROUGH`.

    Raises:
        InvalidAnswerError: they break the contract.
    """
    try:
        return model.model_validate(values, context=contract.THOROUGH if is_thorough else None)
    except ValidationError as error:
        raise InvalidAnswerError(source, [excerpt(_describe(problem)) for problem in error.errors()]) from None


def parse_answer(route: contract.Route[contract.Message], body: bytes, source: str) -> dict[str, Any]:
    """The JSON object in the answer of a route; raises as `parse_object` does."""
    if route is contract.TRANSACTION_LIST and body.lstrip().startswith(b"["):  # QECS v1.5 sends all, without pages
        values = parse_object(b'{"transactions": ' + body + b"}", source, Decimal)
        return values | {"first": 0, "total": len(values["transactions"])}
    return parse_object(body, source, Decimal if route in contract.EXACT_ROUTES else float)


def parse_object(
    body: bytes,
    source: str,
    number: type[float | Decimal] = float,
    make_object: Callable[[list[tuple[str, Any]]], object] = unique_keys,
) -> dict[str, Any]:
    """The JSON object in an answer's body, with `number` as the type of its fractions, and objects by `make_object`.

    Raises:
        PlantUnavailableError: it is not UTF-8, not JSON, has a duplicate key, is nested too deeply, or is not an
        object.
    """
    try:
        # NaN and the infinities are not valid JSON, but servers that write them mean "unknown".
        # A large cluster has many values: the length of its answers is limited by the number of its nodes.
        value = load_json(
            body.decode("utf-8-sig"),
            values_max=len(body) + 1,
            parse_float=number,
            parse_constant=lambda _: None,
            object_pairs_hook=make_object,
        )
    except (ValueError, ArithmeticError) as error:
        raise PlantUnavailableError(
            f"{source}: expected JSON, but {excerpt(body[:1000].decode('utf-8', 'replace'))!r} came "
            f"({excerpt(str(error))}); see what listens there"
        ) from error
    if not isinstance(value, dict):
        raise PlantUnavailableError(
            f"{source}: expected a JSON object, but {excerpt(reprlib.repr(value))} came; see what listens there"
        )
    return value


def excerpt(text: str, characters: int = 200) -> str:
    """The start of external text, safe to print on a terminal: control characters become blanks."""
    printable = "".join(letter if letter.isprintable() else " " for letter in text[:characters])
    return printable + "…" if len(text) > characters else printable


def require_ours(lease: contract.Lease, claim: Claim) -> None:
    """Check that no other controller holds the plant, or was the last to hold it under our epoch.

    Raises:
        PlantHeldError: another controller does.
    """
    if lease.holder != claim.holder and (lease.holds or lease.epoch >= claim.epoch):
        raise PlantHeldError(Holder(lease.name, lease.epoch, lease.silent_s))


def read_ledger(tips: contract.Tips) -> LedgerState:
    """The state of the ledger in the answer of `GET /ledger/tips`."""
    summary = tips.ledger
    distinct = [LedgerTip(tip.height, tip.hash) for tip in tips.tips]
    return LedgerState(
        tip=LedgerTip(summary.tip.height, summary.tip.hash),
        supply=summary.supply,
        supply_genesis=summary.supply_genesis,
        balances_total=summary.supply_nodes + summary.supply_guests,
        node_tips={node: distinct[index] for node, index in zip(tips.nodes, tips.tip_of, strict=True)},
        last_tick=summary.tip.height if summary.last_tick is None else summary.last_tick,
        nodes_total=summary.supply_nodes,
    )


def _describe(problem: Mapping[str, Any]) -> str:
    """One of pydantic's errors as a sentence that starts with the path of its field."""
    path = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in problem["loc"]).lstrip(".")
    received = reprlib.repr(problem["input"])
    rule = problem["msg"].removeprefix("Value error, ")
    match problem["type"]:
        case "missing":
            return f"{path} is missing"
        case "extra_forbidden":
            return f"{path} is not allowed"
        case "model_type" | "dict_type":
            return f"{path} should be a JSON object, got {received}"
        case "value_error" if isinstance(problem["ctx"]["error"], contract.MemberError):
            return f"{path}.{rule}".lstrip(".")
    return f"{path} {rule.removeprefix('Input ').removeprefix('List ')}, got {received}"
