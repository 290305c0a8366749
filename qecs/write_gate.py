"""Fences writes by epoch, and executes each write once by its idempotency key.

Every writer has an epoch, a number that grows with each change of leadership. Once a higher one was seen, lower ones
are refused, so that a deposed leader cannot act. Every write has an idempotency key. The same key with the same
content gets the first answer again without effect; with another content it is refused. A failed write is not
remembered and may be repeated.

A controller may hold the cluster by a lease, which it has to renew. The time is measured here, by this server's
monotonic clock, so no clocks of two machines are compared. During a lease no other controller gets one without
requesting a takeover, and writes under higher epochs are refused too: a controller without support for leases cannot
replace the holder by mistake.

The last `KEYS_MAX` keys are remembered, and neither keys, epoch nor lease outlive the process.
"""

import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Set as AbstractSet
from dataclasses import asdict, dataclass
from typing import Any

from qecs.errors import HeldError, InvalidRequestError, KeyReusedError, StaleEpochError

LEASE_MAX_S = 3600.0
KEYS_MAX = 10_000
TEXT_LENGTH_MAX = 128
EPOCH_MAX = 2**63 - 1


@dataclass(frozen=True, slots=True)
class Lease:
    """The claim of one controller on the cluster."""

    holder: str  # which controller; the same after a restart of it
    name: str  # for display
    epoch: int  # the number of all its writes
    ttl_s: float  # for how long it counts after it was renewed, s; 0 gives it up


class WriteGate:
    """Executes each write once, and refuses stale epochs. Not thread-safe.

    Args:
        monotonic_s: the clock that leases are timed by, s.

    Attributes:
        epoch: the highest seen.
    """

    def __init__(self, monotonic_s: Callable[[], float] = time.monotonic) -> None:
        self.epoch = 0
        self._monotonic_s = monotonic_s
        self._lease: Lease | None = None
        self._renewed_s = 0.0
        self._answers: OrderedDict[str, tuple[object, dict[str, Any]]] = OrderedDict()

    def once(self, key: object, epoch: object, content: object, act: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the answer of `act`, or the first answer if this write happened before.

        Args:
            key: idempotency key, 1 to 128 printable characters.
            epoch: of the author, an integer from 0 on.
            content: what the write is about; compared with that of the first write under this key.
            act: executes the write.

        Raises:
            InvalidRequestError: key or epoch is malformed.
            StaleEpochError: a higher epoch was seen.
            HeldError: a controller with a lower epoch holds the cluster.
            KeyReusedError: the key was used for another content.
        """
        name, number = require_text("idempotency_key", key), _require_epoch(epoch)
        self._require_fresh(number)
        if number > self.epoch:
            self._require_free()
        self.epoch = number
        if name in self._answers:
            first_content, answer = self._answers[name]
            if first_content != content:
                raise KeyReusedError(f"idempotency key {name!r} was used before for something else")
            return answer
        answer = act()
        self._answers[name] = (content, answer)
        if len(self._answers) > KEYS_MAX:
            self._answers.popitem(last=False)
        return answer

    def hold(self, data: Mapping[str, Any]) -> dict[str, Any]:
        """Grant, renew or end a lease, and return it as `holder` does.

        Args:
            data: the request: `holder`, `name`, `epoch`, `ttl_s`, and `take_over` to end another controller's lease.

        Raises:
            InvalidRequestError: a field is malformed.
            StaleEpochError: a higher epoch was seen, or another controller has had this one.
            HeldError: another controller holds the cluster, and it is not to be taken over.
        """
        require_keys(data, {"holder", "name", "epoch", "ttl_s"}, {"take_over"})
        holder, name = require_text("holder", data["holder"]), require_text("name", data["name"])
        lease = Lease(holder, name, _require_epoch(data["epoch"]), require_seconds(data["ttl_s"], 0.0, LEASE_MAX_S))
        take_over = require_flag(data, "take_over")
        another = self._lease is not None and self._lease.holder != lease.holder
        if another and not take_over:
            self._require_free()
        self._require_fresh(lease.epoch)
        if another and lease.epoch == self.epoch:
            raise StaleEpochError(f"epoch {lease.epoch} is another controller's: choose a higher one")
        self.epoch, self._lease, self._renewed_s = lease.epoch, lease, self._monotonic_s()
        return self.holder()

    def holder(self) -> dict[str, Any]:
        """Return the cluster's present or last holder as JSON values; `controller` is None if there was none."""
        if self._lease is None:
            return {"controller": None}
        silent_s = round(self._monotonic_s() - self._renewed_s, 3)
        return {"controller": {**asdict(self._lease), "silent_s": silent_s, "holds": self._is_held()}}

    def is_abandoned(self, epoch: int) -> bool:
        """Whether the controller that held the cluster under this epoch has gone: its lease has ended."""
        lease = self._lease
        return lease is not None and (epoch < lease.epoch or (epoch == lease.epoch and not self._is_held()))

    def _is_held(self) -> bool:
        return self._lease is not None and self._monotonic_s() - self._renewed_s < self._lease.ttl_s

    def _require_fresh(self, epoch: int) -> None:
        if epoch < self.epoch:
            raise StaleEpochError(f"epoch {epoch} is stale, {self.epoch} has been seen")

    def _require_free(self) -> None:
        if self._lease is not None and self._is_held():
            raise HeldError(
                f"{self._lease.name} holds the cluster under epoch {self._lease.epoch}: stop it, or take over"
            )


def require_keys(data: Mapping[str, Any], required: AbstractSet[str], optional: AbstractSet[str] = frozenset()) -> None:
    """Raise InvalidRequestError, which names the keys, if required ones are missing or others are unknown."""
    problems = [f"missing {key!r}" for key in sorted(required - data.keys())]
    problems += [f"unknown {key!r}" for key in sorted(data.keys() - required - optional)]
    if problems:
        raise InvalidRequestError("the body is wrong: " + ", ".join(problems))


def require_text(name: str, value: object) -> str:
    """Return a short printable text. Raises InvalidRequestError if it is none."""
    if not isinstance(value, str) or not 0 < len(value) <= TEXT_LENGTH_MAX or not value.isprintable():
        raise InvalidRequestError(f"{name} must be 1 to {TEXT_LENGTH_MAX} printable characters")
    return value


def require_seconds(value: object, least_s: float, most_s: float) -> float:
    """Return a duration within its bounds. Raises InvalidRequestError if it is none."""
    if isinstance(value, bool) or not isinstance(value, int | float) or not least_s <= value <= most_s:
        raise InvalidRequestError(f"ttl_s must be a number of seconds from {least_s:g} to {most_s:g}")
    return float(value)


def require_flag(data: Mapping[str, Any], name: str) -> bool:
    """Return an optional flag, False by default. Raises InvalidRequestError if it is neither true nor false."""
    value = data.get(name, False)
    if not isinstance(value, bool):
        raise InvalidRequestError(f"{name} must be true or false")
    return value


def _require_epoch(epoch: object) -> int:
    if type(epoch) is not int or not 0 <= epoch <= EPOCH_MAX:
        raise InvalidRequestError(f"epoch must be an integer between 0 and {EPOCH_MAX}")
    return epoch
