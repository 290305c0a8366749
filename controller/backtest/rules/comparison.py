"""Measures IACE and other rules on the same past: which bad servers each takes out, and what that gains and costs.

A rule *spares* the bad requests above the peers' share while their server is out; one that is slow and fails counts
twice. An ejection is of a *healthy* server if it neither meets a bad period nor begins within `WINDOW_S` after one. The
delay is the median over the periods that the rule finds. *Out after recovery* is the time beyond the bad periods.

IACE is replayed like a daemon that reads Prometheus: it acts `ACTION_LAG_TICKS` scrapes late. The replay neither judges
whether an isolation helped, nor uses a balancer's quicker counters. It assumes one proxy. Counts from Prometheus are
means over about two scrapes, so a short burst of errors looks weaker than it was.
"""

import tomllib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib.resources import files
from itertools import chain
from operator import attrgetter

import numpy as np

from controller.backtest.rules.coverage import Parts, own_rules
from controller.backtest.rules.files import RuleFile, parse_rules
from controller.backtest.rules.formats.found import FoundRule
from controller.backtest.rules.models import Case, OutlierDetection, Period
from controller.backtest.rules.traffic import WINDOW_S, Traffic
from controller.replay.fleet import ACTION_LAG_TICKS
from controller.replay.outcome import DecisionFields
from controller.replay.shadow_governor import periods_out
from controller.views.report.event_text import named
from controller.views.report.rules_document import (
    Advice,
    BadPeriod,
    EjectedServer,
    RuleComparison,
    RuleFigures,
    RuleResult,
    ServerName,
)
from metrics.observation import Floats
from state.machine.event import EventKind

SETTINGS = tomllib.loads(files(__package__).joinpath("rules.toml").read_text(encoding="utf-8"))
PROBATION_SHARE = 0.1  # of its requests, which a server on probation gets by default
HEALTHY_SHARE_MAX = 0.05  # of its ejections, up to which a setting is recommended
GAIN_MIN = 0.02  # share of the bad requests that a recommended setting must spare in addition


def usual_rules() -> dict[str, FoundRule]:
    """The defaults of each product, by name."""
    return {name: parse_rules(text, name).rules[0] for name, text in SETTINGS["usual"].items()}


def compare_rules(
    traffic: Traffic,
    decisions: Sequence[DecisionFields],
    rule_file: RuleFile,
    progress: Callable[[float], None] = lambda _share: None,
    *,
    lag_s: float | None = None,
) -> RuleComparison:
    """Compare IACE's `decisions` with the user's rules, the usual ones and other settings; returns JSON values.

    IACE acts `lag_s` after each decision; without it, as late as a live controller that reads each step.
    """
    lag_s = ACTION_LAG_TICKS * traffic.step_s if lag_s is None else lag_s
    scorer = _Scorer(traffic)
    applicable, notes = own_rules(traffic, rule_file)
    # A readmitted server gets all its requests, as with a balancer without weights. At best it gets a part of them.
    cases = [
        _isolations(traffic, decisions, end, lag_s)
        for end in (EventKind.RESTORATION_INTENDED, EventKind.NODE_READMITTED)
    ]
    scorer.add("IACE", "IACE", "iace", "out if clearly worse than its peers; back on probation, later each time", cases)
    likely, best = scorer.results[0]["spared_range"]
    scorer.results[0]["spared_range"] = [likely, best - PROBATION_SHARE * (best - likely)]
    for row in applicable:
        scorer.replay(row.name, row.product, "yours", row.parts)
    usual = usual_rules()
    advice: list[Advice] = []
    products = list(dict.fromkeys(row.product for row in applicable)) or ["HAProxy", "Envoy", "probe"]
    for number, (name, file_rule) in enumerate(usual.items()):
        progress(number / (len(usual) + len(products)))
        scorer.replay(name, file_rule.product, "usual", [(file_rule.rule, range(len(traffic.nodes)))])
    for number, product in enumerate(products, start=len(usual)):
        progress(number / (len(usual) + len(products)))
        advice.append(_advice(scorer, product))
    failed, slow = scorer.avoidable.round().tolist()
    return {
        "from_s": float(traffic.edges_s[0]),
        "until_s": float(traffic.edges_s[-1]),
        "step_s": traffic.step_s,
        "servers": len(traffic.nodes),
        "requests": round(float(traffic.requests.sum(dtype=np.float64))),
        "avoidable": {"failed": failed, "slow": slow},
        "counts_slow": bool(traffic.slow.any() or traffic.slow_s.any()),
        "bad_periods": sorted(chain(*scorer.bad_periods), key=lambda period: -period["failed"] - period["slow"]),
        "rules": scorer.results,
        "advice": advice,
        "notes": list(dict.fromkeys(notes)),
    }


def _isolations(traffic: Traffic, decisions: Sequence[DecisionFields], end: EventKind, lag_s: float) -> list[Period]:
    """The periods in which IACE has servers out."""
    isolations = periods_out(decisions, end)
    return [
        Period(server, from_s + lag_s, until_s + lag_s, data.get("weight_share") or 0.0)
        for server, node in enumerate(traffic.nodes)
        for from_s, until_s, data in isolations.get(node, ())
    ]


def _advice(scorer: _Scorer, product: str) -> Advice:
    """The best of some other settings of a product; they are null if none is better than the present ones."""
    other, everywhere = SETTINGS["other"][product], np.arange(len(scorer.traffic.nodes))
    present = [result for result in scorer.results if result["product"] == product]
    baseline = max(present, key=lambda result: (result["origin"] == "yours", _is_careful(result), result["spared"]))
    advice: Advice = {"product": product, "instead_of": baseline["name"], "settings": None, "caution": other["caution"]}
    least = max(baseline["spared"] + (GAIN_MIN if _is_careful(baseline) else -GAIN_MIN), GAIN_MIN)
    for value in other["values"]:  # the most cautious one first
        settings = other["settings"].replace("VALUE", str(value))
        periods = parse_rules(settings, product).rules[0].rule.replay(scorer.traffic, everywhere, Case.LIKELY)
        result = scorer.measure([[*periods]])
        if _is_careful(result) and result["spared"] >= least:
            advice |= {"settings": settings, "spared": result["spared"], "healthy": result["healthy_ejections"]}
            least = result["spared"] + GAIN_MIN
    return advice


def _is_careful(result: RuleFigures) -> bool:
    return bool(result["healthy_ejections"] <= HEALTHY_SHARE_MAX * result["ejections"])


class _Scorer:
    """Measures periods out of service by the periods in which servers were worse than their peers."""

    def __init__(self, traffic: Traffic) -> None:
        self.traffic = traffic
        self.avoidable = traffic.excess.sum(axis=(1, 2), dtype=np.float64)
        self.bad_periods = [list(self._bad_periods(server)) for server in range(len(traffic.nodes))]
        self.results: list[RuleResult] = []

    def replay(self, name: str, product: str, origin: str, parts: Parts) -> None:
        """Add the result of rules, each on its servers."""
        is_certain = all(isinstance(rule, OutlierDetection) and not rule.consecutive_5xx for rule, _ in parts)
        cases = [
            [period for rule, servers in parts for period in rule.replay(self.traffic, np.array(servers), case)]
            for case in ([Case.LIKELY] if is_certain else [Case.LIKELY, Case.WORST, Case.BEST])
        ]
        lines = [f"{self._label(servers)}: {rule}" if len(parts) > 1 else str(rule) for rule, servers in parts]
        self.add(name, product, origin, "\n".join(lines), cases)

    def _label(self, servers: Sequence[int]) -> str:
        """The services of these servers, or their own names if they are only a part of one."""
        services = self.traffic.services
        chosen, sizes = Counter(services[at] for at in servers), Counter(services)
        names = (
            services[at] if chosen[services[at]] == sizes[services[at]] else self.traffic.nodes[at] for at in servers
        )
        return named(sorted(set(names)))

    def add(self, name: str, product: str, origin: str, text: str, cases: Sequence[Sequence[Period]]) -> None:
        """Add a result, and note in each bad period what the rule did about it."""
        self.results.append(
            {"name": name, "product": product, "origin": origin, "text": text, **self.measure(cases, name)}
        )

    def measure(self, cases: Sequence[Sequence[Period]], name: str = "") -> RuleFigures:
        """The figures of the periods in the first case, with the range of all cases."""
        by_server = [self._by_server(periods) for periods in cases]
        spared = [
            sum((self._spared(*ejections) for ejections in server_times.items()), np.zeros(2))
            for server_times in by_server
        ]
        for case_spared, case in zip(spared, cases, strict=True):
            for server, from_s, until_s, share in filter(attrgetter("weight_share"), case):
                case_spared -= share * self._spared(server, np.array([[from_s, until_s]]))  # noqa: PLW2901 - in place
        shares = [float(case_spared.sum() / max(self.avoidable.sum(), 1.0)) for case_spared in spared]
        servers: list[EjectedServer] = []
        delays_s: list[float] = []
        healthy_s: list[float] = []
        recovered_s = 0.0
        for server, times_s in by_server[0].items():
            is_healthy, lengths_s = np.ones(len(times_s), np.bool_), np.diff(self.traffic.without_gaps(times_s)).ravel()
            for bad in self.bad_periods[server]:
                is_healthy &= (times_s[:, 1] <= bad["from_s"]) | (times_s[:, 0] > bad["until_s"] + WINDOW_S)
                starts_s, ends_s = self.traffic.without_gaps(times_s.clip(bad["from_s"], bad["until_s"])).T
                if out_s := float((ends_s - starts_s).sum()):
                    recovered_s -= out_s
                    bad_from_s = self.traffic.without_gaps(np.array(bad["from_s"]))
                    delays_s.append(float(starts_s[ends_s > starts_s].min() - bad_from_s))
                    if name:
                        bad["taken_out"][name] = {"after_s": delays_s[-1], "out_s": out_s}
            recovered_s += float(lengths_s[~is_healthy].sum())
            healthy_s += lengths_s[is_healthy].tolist()
            periods = list(
                zip(times_s[:, 0].round(1).tolist(), times_s[:, 1].round(1).tolist(), is_healthy.tolist(), strict=True)
            )
            servers.append({**self._named(server), "out_s": float(lengths_s.sum()), "periods": periods})
        spared_failed, spared_slow = spared[0].round().tolist()
        return {
            "found": len(delays_s),
            "delay_s": float(np.median(delays_s)) if delays_s else None,
            "spared_failed": spared_failed,
            "spared_slow": spared_slow,
            "spared": shares[0],
            "spared_range": [min(shares), max(shares)],
            "ejections": sum(map(len, by_server[0].values())),
            "healthy_ejections": len(healthy_s),
            "healthy_s": sum(healthy_s),
            "recovered_s": max(recovered_s, 0.0),
            "out_share_max": self._out_share_max(by_server[0]),
            "servers": servers,
        }

    def _by_server(self, periods: Iterable[Period]) -> dict[int, Floats]:
        """float64[periods, 2] for each server, the times within the past."""
        by_server, end_s = defaultdict(list), float(self.traffic.edges_s[-1])
        for server, from_s, until_s, _ in periods:
            if from_s < end_s:
                by_server[server].append((from_s, until_s))
        return {server: np.minimum(by_server[server], end_s) for server in sorted(by_server)}

    def _spared(self, server: int, times_s: Floats) -> Floats:
        """float64[2], the failed and the slow requests that a server does not get."""
        return np.array([self.traffic.between(counts, *times_s.T).sum() for counts in self.traffic.excess[:, server]])

    def _out_share_max(self, by_server: Mapping[int, Floats]) -> float:
        """The largest part of a service that is out at the same time."""
        traffic, by_service, shares = self.traffic, defaultdict(list), [0.0]
        for server, times_s in by_server.items():
            by_service[traffic.service_of[server]].append(times_s)
        for service, parts in by_service.items():
            starts_s, ends_s = np.sort(np.concatenate(parts), axis=0).T
            out = np.arange(1, len(starts_s) + 1) - ends_s.searchsorted(starts_s + 0.01)
            sizes = traffic.sizes[service, traffic.edges_s.searchsorted(starts_s, side="right") - 1]
            shares.append(min(1.0, float((out / np.maximum(sizes, 1)).max())))
        return max(shares)

    def _bad_periods(self, server: int) -> Iterator[BadPeriod]:
        traffic = self.traffic
        for from_s, until_s in traffic.bad_periods(server):
            requests, failed, slow = (
                round(float(traffic.between(counts, from_s, until_s)))
                for counts in (traffic.requests[server], *traffic.excess[:, server])
            )
            yield {
                **self._named(server),
                "from_s": from_s,
                "until_s": until_s,
                "requests": requests,
                "failed": failed,
                "slow": slow,
                "taken_out": {},
            }

    def _named(self, server: int) -> ServerName:
        return {"node": self.traffic.nodes[server], "service": self.traffic.naming.short(self.traffic.services[server])}
