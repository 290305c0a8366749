"""Defines the settings of one signal, a table `[fleet.signals.NAME]`."""

import re
from collections.abc import Iterator
from enum import Enum

from pydantic import Field

from controller.readers.prometheus.promql import parse_selector
from controller.runtime.settings_section import Section, number
from metrics.kpi import ERROR_RATIO, SLOW_RATIO

_SIGNAL_NAME = re.compile(r"[A-Za-z0-9_-]+")


class SignalKind(Enum):
    """A kind of signal: the selectors that it needs, how much worse a node may be by default, and its KPI."""

    ERRORS = (("bad", "of"), 0.02, ERROR_RATIO)
    GAUGE = (("value",), 5.0, None)
    SLOW = (("histogram",), 0.1, SLOW_RATIO)
    MEAN = (("time", "per"), 0.0, None)
    STALL = (("busy", "progress"), 0.5, None)

    def __init__(self, keys: tuple[str, ...], worse_by: float, kpi: str | None) -> None:
        self.keys = keys
        self.worse_by = worse_by
        self.kpi = kpi


_KEYS = ", or ".join(" and ".join(f"`{key}`" for key in kind.keys) for kind in SignalKind)
_USUAL = ", ".join(f"{kind.worse_by:g} for {kind.name.lower()}" for kind in SignalKind)


class SignalSettings(Section):
    """One signal, by which nodes are compared with their peers; its settings determine its kind.

    Each selector names time series alone, such as `http_requests_total{job="shop"}`; rates, sums and windows are added
    to it.
    """

    bad: str | None = Field(default=None, description="Counter of the requests that went wrong; with `of`.")
    of: str | None = Field(default=None, description="Counter of all requests, from the same targets as `bad`.")
    value: str | None = Field(
        default=None, description="Gauge for which higher is worse, such as requests in flight, instead of counters."
    )
    time: str | None = Field(default=None, description="Counter of the time that some work has taken; with `per`.")
    per: str | None = Field(default=None, description="Counter of that work, such as tokens; the means are compared.")
    busy: str | None = Field(default=None, description="Gauge of the requests in progress; with `progress`.")
    progress: str | None = Field(default=None, description="Counter that must rise within a minute on a `busy` node.")
    times: float = number(
        3.0, "1", "With `value` or `time`: the multiple of its peers' median that a node may reach in any case.", ge=1
    )
    histogram: str | None = Field(
        default=None,
        description="Histogram of how long requests took, by its name without `_bucket`; in seconds, unless the name "
        "ends with `_milliseconds`, `_millis` or `_ms`.",
    )
    slower_by_s: float | None = number(
        None,
        "s",
        "With `histogram`: a request is slow from the next bucket above its service's median plus this. Not set: "
        "two to five times the median. A server may always take this much longer than its peers.",
        ge=0,
    )
    worse_by: float | None = number(
        None,
        "1, or the gauge's",
        f"By how much a node's share of bad requests, or its gauge, may exceed its peers'. Not set: {_USUAL}.",
        gt=0,
    )

    @property
    def kind(self) -> SignalKind | None:
        """The kind of the signal; None if the selectors fit none."""
        return next((kind for kind in SignalKind if self._configured == {*kind.keys}), None)

    @property
    def _configured(self) -> set[str]:
        return {key for kind in SignalKind for key in kind.keys if getattr(self, key) is not None}

    def problems(self, name: str) -> Iterator[tuple[str, str]]:
        """Yield each problem of the signal `name`: a key with its dot, or "" for all of it, and a description."""
        if not _SIGNAL_NAME.fullmatch(name):
            yield "", "invalid name: expected letters, digits, _ and -"
        configured = self._configured
        if self.kind is None:
            incomplete = next((kind for kind in SignalKind if configured and configured < {*kind.keys}), None)
            if incomplete is None:
                given_keys = " and ".join(f"`{key}`" for key in sorted(configured)) or "no selector"
                yield "", f"has {given_keys}, expected {_KEYS}"
            else:
                missing = next(key for key in incomplete.keys if key not in configured)
                yield f".{missing}", f"is needed with `{min(configured)}`: a signal needs {_KEYS}"
            return
        if self.kind.kpi is not None and self.worse_by is not None and self.worse_by >= 1:
            yield ".worse_by", f"expected a share of requests below 1, got {self.worse_by}"
        for key in self.kind.keys:
            yield from selector_problems(f".{key}", getattr(self, key), is_histogram=key == "histogram")


def selector_problems(key: str, text: str, *, is_histogram: bool = False) -> Iterator[tuple[str, str]]:
    """Yield the problem of the selector in the setting `key`, if it has one."""
    try:
        selector = parse_selector(text)
    except ValueError as error:
        yield key, str(error)
        return
    if is_histogram and not selector.name:
        yield key, 'must begin with the histogram\'s name, such as http_request_duration_seconds{job="shop"}'
    for part in ("_bucket", "_count", "_sum") if is_histogram else ():
        if selector.name.endswith(part):
            yield key, f"write {selector.name.removesuffix(part)} without {part}, which IACE adds itself"
