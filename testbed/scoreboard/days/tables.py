"""Turns the scores of days into tables, a list of findings, and the diary of one service."""

import math
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence

from state.machine.event import EventKind
from testbed.scoreboard.days.counts import PAGE_LAG_S, Finding
from testbed.scoreboard.days.lives import AFTERMATH_S, HOUR_S, Episode, Kind, clock
from testbed.scoreboard.days.scores import DayScore, SiteScore
from testbed.scoreboard.days.sites import Chore, Site
from testbed.scoreboard.days.totals import summed, totals_of
from testbed.scoreboard.tables import Rows
from testbed.scoreboard.totals import percent

LENGTHS_S = {"up to 7 min": 420.0, "7 to 30 min": 1800.0, "30 to 90 min": 1.5 * HOUR_S, "over 90 min": math.inf}
CALM = "between episodes"
NO_CHORE = "at other times"


def tables(scores: Sequence[SiteScore]) -> dict[str, Rows]:
    """All tables, by name."""
    days = [day for score in scores for day in score.days]
    return {
        "episodes": _by_episode(scores),
        "chores": _by_chore(scores),
        "faults": _by_length(days),
        "untrue": _untrue(days),
        "cost": _cost(scores),
        "totals": _totals(scores),
    }


def findings(score: SiteScore) -> Iterator[str]:
    """A line for all that counts against IACE, by service."""
    for day in score.days:
        if day.harm or _findings(score, day):
            yield from _heading(day)
            yield from (_line(finding) for finding in sorted(_findings(score, day)))
    for message in score.needless:
        if not message.services:
            yield f"{clock(message.at_s)} NEEDLESS PAGE about no service: {message.text.splitlines()[0]}"


def diary(score: SiteScore, day: DayScore) -> Iterator[str]:
    """All that has happened to one service, what IACE did and said, and what counts against it."""
    lines = _findings(score, day)
    lines += [Finding(work.from_s, "site", f"{work.chore}, until {clock(work.until_s)}") for work in score.site.works]
    for episode in day.life.episodes:
        details = ", ".join(filter(None, (episode.kind, episode.server, episode.detail)))
        lines.append(Finding(episode.from_s, "begins", details))
        lines.append(Finding(episode.until_s, "ends", episode.kind))
    for trouble, spared in day.spared.items():
        gains = "IACE has saved {:.0f} s, and the oracle {:.0f} s".format(*day.gains_s(trouble))
        lines.append(Finding(trouble.until_s + AFTERMATH_S, "result", f"{gains}; {spared}"))
    for entry in day.day.entries:
        if not entry.kind.startswith("RENEWAL"):
            lines.append(Finding(entry.at_s, "event", entry.text))
    for message in day.day.messages:
        lines.append(Finding(message.at_s, "page" if message.is_page else "message", message.text.splitlines()[0]))
    had_problem = False
    for claim in (poll.claim for poll in day.day.polls if poll.claim):
        if bool(claim.problem) != had_problem:
            lines.append(Finding(claim.at_s, "status", claim.problem or "no problem"))
        had_problem = bool(claim.problem)
    yield from _heading(day)
    yield from map(_line, sorted(lines, key=lambda line: line.at_s))


def _heading(day: DayScore) -> Iterator[str]:
    yield f"service of {day.life}"
    if day.harm:
        yield f"  WORSE OFF: a request costs {percent(day.harm)} more than without IACE"


def _line(finding: Finding) -> str:
    return f"  {clock(finding.at_s)} {finding.rule}: {finding.text}"


def _findings(score: SiteScore, day: DayScore) -> list[Finding]:
    lines = [finding._replace(rule=finding.rule.upper()) for finding in (*day.stranded, *day.missed)]
    lines += [finding._replace(rule=f"UNTRUE, {finding.rule}") for finding in day.untrue]
    for message in score.needless:
        if day.life.name in message.services:
            lines.append(Finding(message.at_s, "NEEDLESS PAGE", message.text.splitlines()[0]))
    return lines


def _by_episode(scores: Sequence[SiteScore]) -> Rows:
    columns = defaultdict(Counter)
    gains_s = defaultdict(list)
    for score in scores:
        for day in score.days:
            for episode in day.life.episodes:
                gains_s[episode.kind].append(day.gains_s(episode))
            items = {
                "steps against servers": [
                    event for event in day.day.entries if event.kind == EventKind.ISOLATION_INTENDED
                ],
                "messages": day.day.messages,
                "stranded": day.stranded,
                "needless pages": [message for message in score.needless if day.life.name in message.services],
                "missed": day.missed,
                "untrue": day.untrue,
            }
            for title, listed in items.items():
                episodes = [day.life.episode_at(occurrence.at_s) for occurrence in listed]
                columns[title].update(episode.kind if episode else CALM for episode in episodes)
    yield "what happens to a service", "times", "gain", *columns
    for kind in (*Kind, CALM):
        times = "" if kind == CALM else len(gains_s[kind])
        yield kind, times, percent(summed(gains_s[kind])), *(column[kind] for column in columns.values())


def _by_chore(scores: Sequence[SiteScore]) -> Rows:
    times = Counter()
    pages = Counter()
    blind = defaultdict(list)
    for score in scores:
        times.update(work.chore for work in score.site.works)
        pages.update(_chore_at(score.site, message.at_s) for message in score.needless)
        for day in score.days:
            for at_s, watched in day.watched.items():
                blind[_chore_at(score.site, at_s)].append((day.blind[at_s], watched))
    yield "what happens to all services, with the next two minutes", "times", "blind", "needless pages"
    for chore in (*Chore, NO_CHORE):
        yield chore, times.get(chore, ""), percent(summed(blind[chore])), pages[chore]


def _chore_at(site: Site, at_s: float) -> str:
    return next((work.chore for work in site.works if work.from_s <= at_s <= work.until_s + PAGE_LAG_S), NO_CHORE)


def _by_length(days: Sequence[DayScore]) -> Rows:
    groups: dict[str, list[tuple[DayScore, Episode]]] = {name: [] for name in (*LENGTHS_S, "all")}
    for day in days:
        for trouble in day.life.troubles:
            if trouble.server:
                length = next(name for name, max_s in LENGTHS_S.items() if trouble.until_s - trouble.from_s <= max_s)
                groups[length].append((day, trouble))
                groups["all"].append((day, trouble))
    yield "trouble at one server", "times", "gain", "messages: median, most", "spared requests guessed within a third"
    for name, troubles in groups.items():
        if not troubles:
            continue
        messages = [len(day.messages_in(trouble)) for day, trouble in troubles]
        claims = [day.spared[trouble] for day, trouble in troubles if trouble in day.spared]
        are_close = [spared.is_close for spared in claims if spared.matters]
        yield (
            name,
            len(troubles),
            percent(summed(day.gains_s(trouble) for day, trouble in troubles)),
            f"{statistics.median(messages):g}, {max(messages)}",
            f"{sum(are_close)} of {len(are_close)}",
        )


def _untrue(days: Sequence[DayScore]) -> Rows:
    yield "untrue claim", "episodes"
    yield from Counter(finding.rule for day in days for finding in day.untrue).most_common()


def _cost(scores: Sequence[SiteScore]) -> Rows:
    references = [day.reference for score in scores for day in score.days]
    yield "requests", "processor time with IACE", "without it, and with the oracle"
    yield (
        f"{sum(reference.requests for reference in references):,}",
        f"{sum(score.processor_s for score in scores):,.0f} s",
        f"{sum(reference.processor_s for reference in references):,.0f} s",
    )


def _totals(scores: Sequence[SiteScore]) -> Rows:
    """A row for each sample, which is a site with all of its daemons, and one for all if there are several."""
    by_site = defaultdict(list)
    for score in scores:
        by_site[score.site.works].append(score)
    rows = {f"from {sample[0].site.lives[0].service.seed}": sample for sample in by_site.values()}
    if len(rows) > 1:
        rows["all"] = scores
    yield "seeds", *_total_cells(scores)
    for name, sample in rows.items():
        yield name, *_total_cells(sample).values()


def _total_cells(scores: Sequence[SiteScore]) -> dict[str, object]:
    totals = totals_of(scores)
    return {
        "service-days": f"{round(totals.service_days, 2):g}",
        "gain": percent(totals.gain),
        "services worse off": f"{totals.worse_off} of {totals.services}",
        "stranded": totals.stranded,
        "needless pages": totals.needless_pages,
        "missed": totals.missed,
        "blind": f"{100 * totals.blind:.1f} %",
        "untrue": totals.untrue,
    }
