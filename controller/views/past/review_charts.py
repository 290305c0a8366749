"""Draws the timelines of the page of what IACE did: what users got, above a lane for each server."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np

from controller.runtime.system_names import PROGRAM
from controller.views.past.review import Disturbance, Incident, Review, instant_of
from controller.views.past.service_counts import Course, StoredCounts
from controller.views.report.page import CHART_PX, LABELS_PX, PLOT_PX, Chart, Span, Timeline, timeline_of
from controller.views.report.terms import PARAMETER_SYMBOLS
from metrics.kpi import EVERY_KPI, KPI_LABELS
from metrics.notation import PLAIN, Notation
from metrics.number_text import percent, quantity
from metrics.observation import Floats
from metrics.store.rollups import NS_PER_S, Sample

SERVERS_DRAWN = 12
SHARE_TOP_MIN = 0.05  # a chart's scale reaches this share, so that a few errors look small


def service_timeline(
    review: Review,
    span: Span,
    course: Course | None,
    incidents: Iterable[Incident],
    disturbances: Sequence[Disturbance],
) -> Timeline | None:
    """The picture of a span of Unix time; None if there is nothing to draw."""
    lanes: defaultdict[str, defaultdict[str, list[Span]]] = defaultdict(lambda: defaultdict(list))
    for incident in incidents:
        label = incident.server if incident.server in lanes or len(lanes) < SERVERS_DRAWN else "other servers"
        lanes[label]["bad"] += _bad_spans(review, incident)
        for isolated in review.isolated_spans(incident):
            lanes[label]["out" if isolated.is_out else "lowered"].append((isolated.from_s, isolated.until_s))
    for disturbance in disturbances:
        lanes["whole service "]["whole"].append(
            (disturbance.start.unix_s, (disturbance.end or review.recorded_until).unix_s)
        )
    if gaps := [gap for gap in review.gaps if gap[1] > span[0] and gap[0] < span[1]]:
        lanes["nothing recorded "]["gap"] = gaps
    charts = [] if course is None else _charts(course, span)
    return timeline_of(lanes, span, charts) if charts or lanes else None


def kpi_timeline(review: Review, counts: StoredCounts) -> Timeline | None:
    """The judged KPIs and the changed parameters over plant time, above the isolations; None if none is stored."""
    span = (0.0 if review.is_simulated else review.start.plant_s, review.recorded_until.plant_s)
    charts = []
    notations = review.trials.notations
    for series, samples in counts.curves(*span, PLOT_PX // 2).items():
        kind, _, name = series.partition(".")
        values = [sample.value for sample in samples]
        is_known = review.system != PROGRAM  # a program's names mean nothing
        is_judged = kind == "parameter" or not is_known or name not in EVERY_KPI or EVERY_KPI[name].limit is not None
        if is_judged and values and not math.isclose(min(values), max(values)):
            label = (KPI_LABELS if kind == "kpi" else PARAMETER_SYMBOLS).get(name, name) if is_known else name
            charts.append(_curve(label, samples, span, notations.get(name, PLAIN) if kind == "parameter" else PLAIN))
    lanes: defaultdict[str, dict[str, list[Span]]] = defaultdict(lambda: {"out": []})
    for isolation in (isolation for incident in review.incidents[:SERVERS_DRAWN] for isolation in incident.isolations):
        lanes[isolation.node]["out"].append((isolation.steps[0].intended_at_s, isolation.ended_at_s or span[1]))
    return timeline_of(lanes, span, charts) if charts else None


def _curve(label: str, samples: Sequence[Sample], span: Span, notation: Notation) -> Chart:
    times_ns, values = np.array([(sample.at_ns, sample.value) for sample in samples]).T
    low, high = values.min(), values.max()
    xs = np.interp(times_ns / NS_PER_S, span, (LABELS_PX, LABELS_PX + PLOT_PX))
    ys = np.interp(values, (low, high), (CHART_PX - 2, 2))
    points = " ".join(f"{x:.0f},{height:.0f}" for x, height in zip(xs, np.asarray(ys), strict=True))
    text = quantity if notation == PLAIN else notation.text
    return Chart(label, f"{text(low)} to {text(high)}", "curve", f"M{points}")


def milliseconds(seconds: float) -> str:
    """The duration of a request."""
    return f"{1000.0 * seconds:,.0f} ms" if seconds >= 0.01 else f"{quantity(round(1000.0 * seconds, 1))} ms"  # noqa: PLR2004 - two digits


def _bad_spans(review: Review, incident: Incident) -> list[Span]:
    """The times from each finding to the drain that followed, or to the server's recovery."""
    spans = []
    for episode in incident.episodes:
        if not any(past.event.subject == incident.server and not past.event.node for past in episode.events):
            continue  # an operator has isolated it
        verified_s = (step.verified_at_s for isolation in episode.isolations for step in isolation.steps)
        end = review.recorded_until if episode.end is None else instant_of(episode.end)
        until = next((review.instant(at_s) for at_s in verified_s if at_s is not None), end)
        spans.append((instant_of(episode.events[0]).unix_s, until.unix_s))
    return spans


def _charts(course: Course, span: Span) -> list[Chart]:
    counted_label = "failed requests" if course.sees_users else "errors at servers"
    rows = [("reported errors" if course.requests is None else counted_label, "failed", course.failed, True)]
    if course.requests is None:
        rows.append(("slow requests", "slow", course.slowness, True))
    else:
        rows.append(("mean duration", "slow", course.slowness, False))
    charts = []
    for label, kind, values, is_share in rows:
        columns = _by_pixel(course, values, span)
        if np.isnan(columns).all():
            continue
        peak = float(np.nanmax(columns))
        top = max(peak, SHARE_TOP_MIN) if is_share else max(peak, 0.001)
        scale = f"peak {percent(peak) if is_share else milliseconds(peak)}"
        charts.append(Chart(label, scale, kind, _area(columns / top)))
    return charts


def _by_pixel(course: Course, values: Floats, span: Span) -> Floats:
    """float64[PLOT_PX], the highest value in each column of pixels."""
    if course.step_s == 1.0:  # a late reading has the requests of the second before it as well
        values = np.where(np.isnan(values), np.append(values[1:], np.nan), values)
    scale = PLOT_PX / (span[1] - span[0])
    columns = np.full(PLOT_PX, np.nan)
    steps = np.floor((span[0] + (np.arange(PLOT_PX) + 0.5) / scale - course.from_s) / course.step_s).astype(np.intp)
    is_covered = (steps >= 0) & (steps < len(values))
    columns[is_covered] = values[steps[is_covered]]
    pixels = np.floor((course.times_s() + course.step_s / 2 - span[0]) * scale).astype(np.intp)
    is_inside = (pixels >= 0) & (pixels < PLOT_PX)
    np.fmax.at(columns, pixels[is_inside], values[is_inside])
    return columns


def _area(heights: Floats) -> str:
    """The SVG path of columns from 0 to 1; a zero is a thin line, so that it differs from no data."""
    pixels = np.where(np.isnan(heights), 0, 1 + np.rint(np.nan_to_num(heights) * (CHART_PX - 1))).astype(np.intp)
    changes = np.flatnonzero(np.diff(pixels, prepend=-1)).tolist()
    outline = "".join(f"H{LABELS_PX + x}V{CHART_PX - pixels[x]}" for x in changes)
    return f"M{LABELS_PX} {CHART_PX}{outline}H{LABELS_PX + PLOT_PX}V{CHART_PX}z"
