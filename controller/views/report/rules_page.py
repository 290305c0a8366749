"""Formats a comparison of rules, as one screen of text and as a page without scripts or outside resources."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from textwrap import fill
from typing import Literal, NamedTuple

from controller.runtime.terminal import terminal_width
from controller.views.report.event_text import times, visible
from controller.views.report.page import Rows, Span, Timeline, rendered, shortened, timeline_of
from controller.views.report.rules_document import Advice, BadPeriod, RuleComparison
from metrics.number_text import counted, moment, percent
from metrics.time_text import duration

WIDTH = 120
_OPTIONAL_COLUMNS = (4, 3, 6, 2)  # of the comparison; a narrow terminal leaves them out in this order
SERVER_MAX = 28  # characters in a table
PERIODS_ON_SCREEN, PERIODS_ON_PAGE, PERIODS_DRAWN = 3, 30, 3
NOTES_ON_SCREEN = 8
SERVICES_DRAWN, SERVERS_DRAWN = 50, 8
LIMITS = """History does not show the order of errors within {step}, whether health checks failed, how soon a \
person reacts to an alert, or how few requests a server on IACE's probation gets: the range has the worst and the best \
case. Failures that your present rules have already prevented are not in the history, so the shares come on top of \
them. IACE's delay grows with the time between measurements; with a balancer's counters it is some seconds.
It also cannot show how the other servers react. IACE isolates up to {iace} of a service at a time{others}. If the \
rest cannot carry that load, or the errors move with the requests, nothing is spared."""
_PRODUCTS = {"probe": "readiness probes", "alert": "alerts"}


class Preface(NamedTuple):
    """What a page says before the comparison: a lead, further sentences, a table, and lines of a log."""

    lead: str
    paragraphs: Sequence[str]
    rows: Rows
    lines: Sequence[str]


def rules_text(comparison: RuleComparison, source: str) -> str:
    """The comparison on one screen; `source` names the past."""
    width = terminal_width(WIDTH)
    figures = _fitted(_comparison_rows(comparison), width, _OPTIONAL_COLUMNS)
    lines = [_source(comparison, source), *_headline(comparison), "", *figures, ""]
    if periods := comparison["bad_periods"][:PERIODS_ON_SCREEN]:
        rows = list(zip(*_period_rows(comparison, periods), strict=True))
        lines += [*_fitted(rows, width, range(len(periods), 1, -1)), ""]
    user_rules = [rule for rule in comparison["rules"] if rule["origin"] == "yours"]
    notes = comparison["notes"]
    lines += [f"{rule['name']}: {text}" for rule in user_rules for text in rule["text"].split("\n")[:3]]
    lines += notes[:NOTES_ON_SCREEN]
    if len(notes) > NOTES_ON_SCREEN:
        lines.append(f"and {len(notes) - NOTES_ON_SCREEN} more notes: see --html FILE or --format json")
    lines += [*map(_advice_text, comparison["advice"]), "", *_limits(comparison)]
    wrapped = (fill(visible(line).replace(" %", "\0%"), width, subsequent_indent="  ") for line in lines)
    return "\n".join(wrapped).replace("\0", " ") + "\n"  # a number stays on the line of its unit


def rules_html(comparison: RuleComparison, source: str, preface: Preface | None = None) -> str:
    """The comparison as a page, with timelines and the settings to change."""
    top, bottom, *rows = _comparison_rows(comparison)
    (_, *headings), *reactions = _period_rows(comparison, comparison["bad_periods"][:PERIODS_ON_PAGE])
    by_service = _periods_by_service(comparison)
    return rendered(
        "rules_page.html",
        source=_source(comparison, source),
        preface=preface,
        headline=" ".join(_headline(comparison)),
        comparison=[[f"{above} {below}" for above, below in zip(top, bottom, strict=True)], *rows],
        notes=comparison["notes"],
        advice=[(_product(advice), _advice_text(advice), advice) for advice in comparison["advice"]],
        timelines=_timelines(comparison, by_service),
        not_drawn=len(by_service) > SERVICES_DRAWN and counted(len(by_service) - SERVICES_DRAWN, "more service"),
        periods=[["server", *headings], *reactions],
        limits=_limits(comparison),
        rules=comparison["rules"],
    )


def _source(comparison: RuleComparison, source: str) -> str:
    span = f"{moment(comparison['from_s'])} to {moment(comparison['until_s'])}"
    return f"{source}: {counted(comparison['servers'], 'server')}, {comparison['requests']:,} requests, {span}"


def _headline(comparison: RuleComparison) -> Iterator[str]:
    periods, avoidable = comparison["bad_periods"], comparison["avoidable"]
    if not periods:
        yield "No server was clearly worse than its peers, so there was nothing for a rule to find."
        return
    servers = len({period["node"] for period in periods})
    slow = f" and {avoidable['slow']:,.0f} slow" if avoidable["slow"] else ""
    yield (
        f"{counted(servers, 'server')} {'was worse than its' if servers == 1 else 'were worse than their'} peers, in "
        f"{counted(len(periods), 'period')}. That cost users {avoidable['failed']:,.0f} failed{slow} requests."
    )
    iace, *other_rules = comparison["rules"]
    other = max(other_rules, key=lambda rule: (rule["origin"] == "yours", rule["spared"]))
    name = other["name"] if other["origin"] == "yours" else f"the best other rule, {other['name']},"
    if any(avoidable.values()):
        most = other["spared_range"][1]
        best = f" (at best {percent(most)})" if round(100 * most) > round(100 * other["spared"]) else ""
        shares = f"{percent(iace['spared'])} of these, and {name} {percent(other['spared'])}{best}"
        yield f"IACE would have spared them {shares}."


def _comparison_rows(comparison: RuleComparison) -> Rows:
    """Two rows of headings, and a row for each rule."""
    rows = [
        ["", "bad periods", "median", "failed", "slow", "share spared", "out after", "healthy server"],
        ["rule", "found", "delay", "spared", "spared", "(range)", "recovery", "isolated"],
    ]
    for rule in comparison["rules"]:
        least, most = (round(100 * share) for share in rule["spared_range"])
        healthy = f"{times(rule['healthy_ejections'])}, {_length(rule['healthy_s'])}"
        rows.append(
            [
                shortened(rule["name"]),
                f"{rule['found']} of {len(comparison['bad_periods'])}",
                "-" if rule["delay_s"] is None else _length(rule["delay_s"]),
                f"{rule['spared_failed']:,.0f}",
                f"{rule['spared_slow']:,.0f}" if comparison["counts_slow"] else "no data",
                f"{100 * rule['spared']:.0f} %" + ("" if least == most else f" ({least} to {most})"),
                _length(rule["recovered_s"]) if rule["found"] else "-",
                healthy if rule["healthy_ejections"] else "never",
            ]
        )
    return rows


def _period_rows(comparison: RuleComparison, periods: Sequence[BadPeriod]) -> Rows:
    """A row of headings, and a row for each period with what the rules do about it."""
    names = [rule["name"] for rule in comparison["rules"] if rule["found"] or rule["origin"] != "usual"]
    rows = [["worst periods", "began", "what happened", *map(shortened, names)]]
    for period in periods:
        reactions = [
            f"after {_length(out['after_s'])}, out {_length(out['out_s'])}" if out else "missed"
            for out in map(period["taken_out"].get, names)
        ]
        rows.append([shortened(period["node"], SERVER_MAX), moment(period["from_s"]), _symptom(period), *reactions])
    return rows


def _symptom(period: BadPeriod) -> str:
    kind: Literal["failed", "slow"] = "failed" if period["failed"] >= period["slow"] else "slow"
    symptom = f"{percent(period[kind] / max(period['requests'], 1))} {kind}" if period[kind] else "worse"
    return f"{symptom} for {_length(period['until_s'] - period['from_s'])}"


def _advice_text(advice: Advice) -> str:
    if advice["settings"] is None:
        return f"None of the other settings that were tried does better than {advice['instead_of']}."
    product = _product(advice)
    healthy = f"a healthy server {times(advice['healthy'])}" if advice["healthy"] else "no healthy server"
    return f"With other settings, {product} would have spared {percent(advice['spared'])}, and isolated {healthy}."


def _limits(comparison: RuleComparison) -> list[str]:
    most = max(comparison["rules"], key=lambda rule: rule["out_share_max"])
    iace_share, share = comparison["rules"][0]["out_share_max"], most["out_share_max"]
    best_rule = f", {most['name']} {percent(share)}" if share > iace_share else ""
    return LIMITS.format(step=duration(comparison["step_s"]), iace=percent(iace_share), others=best_rule).split("\n")


def _product(advice: Advice) -> str:
    return _PRODUCTS.get(advice["product"], advice["product"])


def _periods_by_service(comparison: RuleComparison) -> dict[str, list[BadPeriod]]:
    """The bad periods of each service that has any, or an ejection by IACE or a rule of the user."""
    by_service = defaultdict(list)
    for period in comparison["bad_periods"]:
        by_service[period["service"]].append(period)
    for rule in comparison["rules"]:
        for server in rule["servers"] if rule["origin"] != "usual" else ():
            by_service.setdefault(server["service"], [])
    return by_service


def _timelines(comparison: RuleComparison, by_service: dict[str, list[BadPeriod]]) -> Iterator[tuple[str, Timeline]]:
    """The worst periods from close up, then each service; each with its title."""
    for period in comparison["bad_periods"][:PERIODS_DRAWN]:
        margin_s = max((period["until_s"] - period["from_s"]) / 4, 4 * comparison["step_s"])
        from_s = max(period["from_s"] - margin_s, comparison["from_s"])
        until_s = min(period["until_s"] + margin_s, comparison["until_s"])
        title = f"{period['node']}, {moment(period['from_s'])}: {_symptom(period)}"
        yield title, _timeline(comparison, [period], "node", period["node"], (from_s, until_s))
    for service, periods in list(by_service.items())[:SERVICES_DRAWN]:
        title = f"{service or 'All servers'}: {counted(len(periods), 'bad period')}"
        yield title, _timeline(comparison, periods, "service", service, (comparison["from_s"], comparison["until_s"]))


def _timeline(
    comparison: RuleComparison, periods: Sequence[BadPeriod], key: Literal["node", "service"], name: str, span: Span
) -> Timeline:
    """A picture with a lane for each bad server, and one for each rule with the servers whose `key` is `name`."""
    lanes: defaultdict[str, defaultdict[str, list[Span]]] = defaultdict(lambda: defaultdict(list))
    for period in periods:
        label = period["node"] if period["node"] in lanes or len(lanes) < SERVERS_DRAWN else "other servers"
        lanes[label]["bad"].append((period["from_s"], period["until_s"]))
    for rule in comparison["rules"]:
        ejections = [period for server in rule["servers"] if server[key] == name for period in server["periods"]]
        lanes[f"{rule['name']} "].update(
            healthy=[ejection[:2] for ejection in ejections if ejection[2]],
            out=[ejection[:2] for ejection in ejections if not ejection[2]],
        )
    return timeline_of(lanes, span)


def _length(seconds: float) -> str:
    """A duration in one unit."""
    unit_s, unit = next((scale for scale in ((3600, "h"), (60, "min")) if seconds >= 2 * scale[0]), (1, "s"))
    return f"{seconds / unit_s:,.0f} {unit}"


def _fitted(rows: Sequence[Sequence[str]], width: int, optional: Sequence[int]) -> list[str]:
    """Aligned rows, without as many of the `optional` columns as are needed to fit the width."""
    for count in range(len(optional) + 1):
        lines = _aligned([[cell for index, cell in enumerate(row) if index not in optional[:count]] for row in rows])
        if len(lines[0]) <= width:
            break
    return lines


def _aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    return ["  ".join([name.ljust(first), *map(str.rjust, cells, widths, strict=True)]) for name, *cells in rows]
