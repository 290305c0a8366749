"""Finds what chooses the server of a Traefik service: its strategy, its cookie, and the retries of its routers."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from controller.balancers.request_parts import NOT_HERE
from controller.runtime.documents import expecting, load_json
from controller.runtime.http_client import Transport
from metrics.errors import PlantError
from metrics.server_choice import ANY_SERVER, Choice, Chooser, tightest

VALID_S = 60.0  # for which the routers and middlewares are kept, since they can be many
RETRY_S = 10.0  # after which they are requested again, if they could not be read

_STRATEGIES = {
    **dict.fromkeys(("", "wrr", "p2c", "leasttime"), ANY_SERVER),  # Traefik 2 reports none
    "hrw": Choice(Chooser.CLIENT, "`strategy: hrw`"),
}

Config = Mapping[str, Any]


class Routes(NamedTuple):
    """What the routers, middlewares and other services mean for a service."""

    choice: Choice = ANY_SERVER  # by their retries
    has_fallback: bool = False


def balancer_choice(balancer: Config) -> Choice:
    """The choice by the `loadBalancer` of a service."""
    strategy = balancer.get("strategy") or ""
    by_strategy = _STRATEGIES.get(strategy) or Choice(Chooser.UNKNOWN, f"it does not know `strategy: {strategy}`")
    by_cookie = ANY_SERVER if balancer.get("sticky") is None else Choice(Chooser.CLIENT, "a sticky cookie")
    return tightest(by_cookie, by_strategy)


def read_routes(transport: Transport, service: str, deadline_s: float) -> Routes:
    """What is in front of a service of the file provider; the choice is unknown if that cannot be read."""
    try:
        answer = transport.request("GET", "/api/rawdata", deadline_s=deadline_s, repeatable=True)
        with expecting("Traefik's routers and middlewares", "let IACE read /api/rawdata"):
            config = load_json(answer.body)
            return Routes(tightest(*map(retry_choice, retries_of(config, service))), has_fallback(config, service))
    except PlantError as error:
        return Routes(Choice(Chooser.UNKNOWN, str(error)))


def has_fallback(config: Config, service: str) -> bool:
    """Whether a `failover` sends the requests of a service of the file provider to another one that is not down."""
    for name, entry in config["services"].items():
        failover = entry.get("failover") or {}
        if failover.get("fallback") and _full_name(failover.get("service", ""), name) == f"{service}@file":
            states = config["services"].get(_full_name(failover["fallback"], name), {}).get("serverStatus")
            if not states or "UP" in states.values():
                return True
    return False


def retry_choice(retry: Config) -> Choice:
    """The choice by the settings of a middleware `retry`, whose statuses are such as "404" or "400-499"."""
    for statuses in retry.get("status") or ():
        first, _, last = str(statuses).partition("-")
        if any(int(first) <= status <= int(last or first) for status in NOT_HERE):
            return Choice(Chooser.CONTENT, f"a middleware `retry` with the status {statuses}")
    return ANY_SERVER


def retries_of(config: Config, service: str) -> Iterator[Config]:
    """The settings of each middleware `retry` that a request may pass on its way to a service of the file provider."""
    pending = [("services", f"{service}@file")]
    visited = set(pending)
    while pending:
        kind, name = pending.pop()
        entry = config["services"][name] if kind == "services" else config.get(kind, {}).get(name, {})
        if "retry" in entry:
            yield entry["retry"]
        middlewares = entry.get("chain", entry).get("middlewares") or ()
        neighbours = {("middlewares", _full_name(middleware, name)) for middleware in middlewares}
        neighbours |= {("routers", _full_name(parent, name)) for parent in entry.get("parentRefs") or ()}
        if kind == "services":
            neighbours |= {("routers", router) for router in entry.get("usedBy") or ()}
            neighbours |= {(kind, parent) for parent in config[kind] if name in _children(parent, config[kind][parent])}
        pending += neighbours - visited
        visited |= neighbours


def _children(name: str, service: Config) -> set[str]:
    """The services to which this one passes its requests on."""
    children = [
        child["name"]
        for kind in ("weighted", "highestRandomWeight")
        for child in service.get(kind, {}).get("services") or ()
    ]
    children += [
        service.get(kind, {}).get(key) for kind in ("mirroring", "failover") for key in ("service", "fallback")
    ]
    return {_full_name(child, name) for child in children if child}


def _full_name(name: str, user: str) -> str:
    """A name without a provider has that of its user."""
    return name if "@" in name else f"{name}@{user.rpartition('@')[2]}"
