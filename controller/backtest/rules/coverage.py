"""Decides to which servers of a past each rule of a user's file applies, and names the rules that are left out."""

import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

from controller.backtest.recorded_fleet import FLEET
from controller.backtest.rules.files import RuleFile
from controller.backtest.rules.formats.alert_series import SERVICE_LABEL
from controller.backtest.rules.formats.found import FoundRule, LabelMatcher, LeftOut
from controller.backtest.rules.models import OutlierDetection, Rule
from controller.backtest.rules.traffic import Traffic
from controller.views.report.event_text import named

UNNAMED = (FLEET, "all")  # what a past calls servers of no known service
OWN_RULES_MAX = 6
REASONS_MAX = 20  # rules that are left out, each with its own note

Parts = Sequence[tuple[Rule, Sequence[int]]]  # rules, each with the positions of its servers


@dataclass(frozen=True, slots=True)
class OwnRule:
    """A row of the comparison: all rules of one product, or one alert."""

    name: str
    product: str
    parts: Parts


@dataclass(frozen=True)
class _Service:
    name: str  # "" if the past does not name it
    servers: dict[int, str]  # the name of each, by its position

    @cached_property
    def workloads(self) -> set[str]:
        """The names of its servers without port, number or the suffix of a pod."""
        return {re.sub(r"(-[a-z0-9]{6,10})?-([a-z0-9]{5}|\d+)$|:\d+$", "", server) for server in self.servers.values()}

    @cached_property
    def names(self) -> set[str]:
        """All names by which a rule may know it."""
        return {self.name, *self.name.split("/"), *self.workloads} - {""}

    def __str__(self) -> str:
        return self.name or "these servers"


def own_rules(traffic: Traffic, file: RuleFile) -> tuple[list[OwnRule], list[str]]:
    """The rules that apply to a past, and notes: first what is left out, then how the others were read."""
    members: defaultdict[str, dict[int, str]] = defaultdict(dict)
    for position, (service, node) in enumerate(zip(traffic.services, traffic.nodes, strict=True)):
        members[service][position] = node.rpartition("/")[2]
    services = [_Service(traffic.naming.only if name in UNNAMED else name, members[name]) for name in sorted(members)]
    left_out = [f"not replayed: {omission.reason}" for omission in file.left_out if omission.reason]
    if len(left_out) > REASONS_MAX:
        names = [omission.names[0] for omission in file.left_out if omission.reason and omission.names][REASONS_MAX:]
        left_out[REASONS_MAX:] = [f"not replayed either: {named(names)}"]
    everything: list[FoundRule | LeftOut] = [*file.rules, *file.left_out]
    rows: list[tuple[OwnRule, list[str]]] = []
    for product in dict.fromkeys(rule.product for rule in file.rules if rule.product != "alert"):
        candidates = [rule for rule in everything if rule.product == product]
        notes: list[str] = []
        if parts := _balancer_parts(f"your {product}", candidates, services, notes):
            rows.append((OwnRule(f"your {product}", product, parts), notes))
        else:
            left_out += notes
    numbers, foreign = Counter[str](), []
    alerts = [rule for rule in file.rules if rule.product == "alert"]
    matchers = {matcher for alert in alerts for matcher in alert.selectors if SERVICE_LABEL.fullmatch(matcher.label)}
    is_named = any(service.name or any(_names(matcher, service) for matcher in matchers) for service in services)
    for alert in alerts:
        servers, notes = _alert_servers(alert, services, is_named=is_named)
        if not servers:
            foreign.append(f"{alert.names[0]} ({', '.join(map(str, alert.selectors))})")
            continue
        numbers[alert.names[0]] += 1
        name = f"your alert {alert.names[0]}" + (f" ({numbers[alert.names[0]]})" if numbers[alert.names[0]] > 1 else "")
        rows.append((OwnRule(name, "alert", [(alert.rule, servers)]), [f"{name}: {note}" for note in notes]))
    for cause, names in (
        (f"they do not select {named([*map(str, services)])}", foreign),
        (f"the limit is {OWN_RULES_MAX} rules", [row.name for row, _ in rows[OWN_RULES_MAX:]]),
        ("no limit on bad requests", [*file.other_alerts]),
    ):
        left_out += [f"not replayed, as {cause}: {named(names)}"] if names else []
    rows = rows[:OWN_RULES_MAX]
    return [row for row, _ in rows], [*left_out, *(note for _, notes in rows for note in notes)]


def _balancer_parts(
    name: str, candidates: Sequence[FoundRule | LeftOut], services: Sequence[_Service], notes: list[str]
) -> Parts:
    """The servers of each rule of one product; adds to `notes`."""
    aliases = [_aliases(candidate) for candidate in candidates]
    general = next((rule for rule in candidates if not rule.names and isinstance(rule, FoundRule)), None)
    matches = [_best_match(candidates, aliases, service) or general for service in services]
    owners = named([candidate.names[0] for candidate in candidates if candidate.names])
    if not any(matches):
        is_one_rule = (
            len({candidate.rule if isinstance(candidate, FoundRule) else None for candidate in candidates}) == 1
        )
        if any(service.name for service in services) or not is_one_rule:
            past = named([service.name or named([*service.servers.values()]) for service in services])
            notes.append(
                f"not replayed: {name} is for {owners}, and this history has {past}; "
                "use its names in a copy of the file"
            )
            return []
        notes.append(f"{name} names none of these servers, so they are taken to be those of {owners}")
        matches = [candidates[0]] * len(services)
    if missing := [
        str(service) for service, match in zip(services, matches, strict=True) if not isinstance(match, FoundRule)
    ]:
        covered_names = named([rule.names[0] for rule in candidates if rule.names and isinstance(rule, FoundRule)])
        notes.append(f"{name} has no rule that is replayed for {named(missing)}, only for {covered_names}")
    parts: defaultdict[tuple[Rule, str], list[int]] = defaultdict(list)  # with its text, which tells more
    for service, match in zip(services, matches, strict=True):
        if not isinstance(match, FoundRule):
            continue
        for position, server in service.servers.items():
            rule = match.by_server.get(server, match.rule)
            parts[rule, str(rule)].append(position)
        notes += [f"{name}: {note}" for note in match.notes]
        if isinstance(match.rule, OutlierDetection) and not match.rule.may_eject(0, len(service.servers)):
            notes.append(f"{name} never ejects one of {len(service.servers)} servers: that is more than its limit")
    return [(rule, sorted(servers)) for (rule, _), servers in parts.items()]


def _aliases(candidate: FoundRule | LeftOut) -> tuple[set[str], set[str]]:
    """The names of its service, and all its names; each also without domain, port, and Istio's prefix."""
    forms = [{name, re.sub(r"^.*\||\.[a-z].*|:\d+$", "", name)} - {""} for name in candidate.names]
    of_service = forms if candidate.product == "probe" else forms[:1]
    return set().union(*of_service), set().union(*forms)


def _best_match(
    candidates: Sequence[FoundRule | LeftOut], aliases: Sequence[tuple[set[str], set[str]]], service: _Service
) -> FoundRule | LeftOut | None:
    """The one with the name of a service, or else with the names, addresses or workload of most of its servers."""
    servers, own_name = set(service.servers.values()), service.name.rpartition("/")[2]
    fits = [
        (
            own_name in of_service,
            len(every & servers),
            bool(of_service & service.workloads),
            len(every & service.workloads),
        )
        for of_service, every in aliases
    ]
    best = max(range(len(fits)), key=lambda at: (fits[at], isinstance(candidates[at], FoundRule)))
    return candidates[best] if any(fits[best]) else None


def _alert_servers(alert: FoundRule, services: Sequence[_Service], *, is_named: bool) -> tuple[list[int], list[str]]:
    """The positions of the servers that an alert selects, and its notes; `is_named` if the services are known."""
    of_services = [matcher for matcher in alert.selectors if SERVICE_LABEL.fullmatch(matcher.label)]
    excluding = [matcher for matcher in of_services if matcher.is_negative]
    naming = [matcher for matcher in of_services if not matcher.is_negative]
    # A past does not say which label named its services, so a matcher counts if it names any of them.
    fitting = [matcher for matcher in naming if any(_names(matcher, service) for service in services)]
    notes = [*alert.notes]
    if assumed := [str(matcher) for matcher in naming if matcher not in fitting]:
        if is_named and not fitting:
            return [], []
        notes.append(f"these servers are taken to have {', '.join(assumed)}")
    chosen = [
        service
        for service in services
        if all(_names(matcher, service) for matcher in fitting)
        and not any(_names(matcher, service) for matcher in excluding)
    ]
    if missing := [str(service) for service in services if service not in chosen]:
        notes.append(f"it does not select {named(missing)}")
    of_servers = [matcher for matcher in alert.selectors if matcher not in of_services]
    return sorted(position for service in chosen for position in _selected(service, of_servers)), notes


def _names(matcher: LabelMatcher, service: _Service) -> bool:
    """Whether a matcher has a name of the service, also as the first part of a host or of one of Traefik."""
    first_part = re.split(r"[.@]", matcher.value)[0] if matcher.operator.endswith("=") else ""
    return first_part in service.names or any(map(matcher.names, service.names))


def _selected(service: _Service, matchers: Sequence[LabelMatcher]) -> Iterator[int]:
    return (
        position for position, name in service.servers.items() if all(matcher.accepts(name) for matcher in matchers)
    )
