"""Finds which label names the node, and gives every series of a recording its node and its metric.

Prometheus, VictoriaMetrics and InfluxDB name a series by labels, and a table by its columns of text. One of them names
the node. Another label becomes part of the metric's name only if it distinguishes values of the same node and time,
such as the mode of a CPU. The labels are chosen after the whole file has been read.
"""

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import compress, product
from operator import itemgetter

import numpy as np

from controller.readers.prometheus.request_labels import Answer, answer_of, is_grpc_status, route_labels
from controller.recordings.notation import WORDS, Hints, plain_name
from controller.recordings.samples import GRAVITY, Intake, Samples, Series
from metrics.errors import BadDataError
from metrics.kpi import CATALOGUE
from metrics.observation import SIGNAL_NAMES
from metrics.parameters import PARAMETER_BOUNDS

NODE_LABELS = (
    *(word + end for end in WORDS["labels"]["node_endings"] for word in WORDS["labels"]["node_words"]),
    *WORDS["labels"]["node"],
)
OTHER_LABELS = re.compile("|".join(WORDS["labels"]["other"]), re.IGNORECASE)
_TOTAL = f"(?:{'|'.join(WORDS['labels']['total'])})"
TOTALS = re.compile(
    rf"[\W_]*{_TOTAL}[\W_]*|\*|BACKEND|FRONTEND|{_TOTAL} (?:\(.*\)|servers|hosts|nodes|pods|instances)", re.IGNORECASE
)
METRIC_LABELS, VALUE_NAMES = (frozenset(WORDS["columns"][name]) for name in ("metric", "value"))
OF_PLANT = frozenset({*CATALOGUE, *PARAMETER_BOUNDS})
KNOWN = frozenset({*OF_PLANT, *SIGNAL_NAMES, GRAVITY})  # names with a meaning for this module
ONE_NODE = "node"  # the name of the only node, in a table without names
VALUE = "value"  # the name of a metric without one
TITLE, TABLE = "title above", "table number"  # the labels for a table's title, and for its place among several
LABELS_SHOWN, NAMES_SHOWN, ALIKE_SHOWN = 8, 5, 3  # in a message
NAME_CHARACTERS = 200  # of a metric's name that are searched for words
STATUS = re.compile("[1-5]xx|200|201|204|206|30[1-8]|4[0-3]\\d|499|50[0-4]|p\\d\\d+")
_FAILED = re.compile(rf"(?:{OTHER_LABELS.pattern})=[45](?:\d\d|xx)", re.IGNORECASE)
_AGGREGATE = re.compile(r"mean|average|avg|sum|max|min|median|last|first", re.IGNORECASE)
_MEASURED = frozenset({"name", "_measurement", "measurement"})
_DOMAIN_END = re.compile(r"com|net|org|int\w*|local\w*|lan|corp|cloud|\w\w|\d.*")
_SERIAL = re.compile(r"-(?=[a-z]*\d)[a-z0-9]{6,10}-[a-z0-9]{5}$|\b[0-9a-f]{8,}\b|\d+")  # also of pods and instances
_ADDRESS = re.compile(r"(?:\w+://)?[\w.-]+:\d{2,5}")
_PORT = re.compile(r"(?<=.):\d{1,5}$")
_METRIC_WORD = re.compile("|".join(stem for stems in WORDS["metrics"].values() for stem in stems), re.IGNORECASE)
ERROR_STEMS, REQUEST_STEMS = WORDS["metrics"]["errors"], [*WORDS["metrics"]["requests"], "^count$", "^total$"]
_NO_COUNT = [*WORDS["metrics"]["slowness"], *WORDS["metrics"]["busy"], *WORDS["counters"]["no_count"]]
_LABELLED = re.compile(r"([^{]*)\{(.*)\}\s*")
_PAIR = re.compile(r'\s*([^\s=:,"]+)\s*[=:]\s*(?:"((?:[^"\\]|\\.)*)"|((?:[^,\\]|\\.|\\$)*))\s*(?:,|$)')
_DIMENSION = re.compile(r"(?<![^\s,])([A-Za-z_]+)[:=]([^\s,]+)")
_QUOTED_NAME = re.compile(r'\s*"((?:[^"\\]|\\.)+)"\s*(?:,|$)')  # a name that needs quotes is among the labels
_ESCAPED = re.compile(r"\\([ ,=])")  # as InfluxDB writes them in the column of tags
MARKS = (" ", "/", ":", "_", ".", "-")  # between a node and a metric
_BETWEEN_WORDS = re.compile(r"[\s\[\]\\,]+(?:[-–/]\s+)?|:\s+")


@dataclass(slots=True)
class Names:
    """The names by which a series is judged."""

    node: str  # "" for the whole plant
    metric: str
    labels: dict[str, str]  # the others
    table: str = ""  # the number of its table, if several have the same times
    service: str = ""  # of the node, if not all do the same work
    unread_s: list[float] = field(default_factory=list)  # the times of its values that could not be used


def named(intake: Intake, hints: Hints) -> tuple[list[Names], Samples]:
    """The names of each series but the totals, and their samples; `intake` notes which choices were made.

    Raises BadDataError if it is ambiguous what names the node.
    """
    items = [Names("", series.field, dict(series.labels)) for series in intake.series]
    for number, times_s in intake.unread_s.items():
        items[number].unread_s += times_s
    titles = sorted({series.labels.get(TITLE, "") for series in items})
    for series in items:
        title, series.table = series.labels.pop(TITLE, ""), series.labels.pop(TABLE, "")
        series.labels |= {"title": title} if title and len(titles) > 1 else {}  # a single one is that of the file
    intake.notes += _nodes_by_labels(items, titles, hints)
    intake.notes += _nodes_by_metrics(items, titles, hints)
    if items and all(series.metric.lower() in {VALUE, "values"} for series in items):
        _split(items, [series.node for series in items])
    are_metrics = any(map(names_metric, titles))
    for series in items:  # InfluxDB calls every mean alike, and exports the measurement's name as a label
        measured = next((value for name, value in series.labels.items() if name in _MEASURED), "")
        if measured and _AGGREGATE.fullmatch(series.metric):
            series.metric = f"{measured} {series.metric}"
        elif are_metrics and series.metric.lower() in VALUE_NAMES:
            series.metric = series.labels.pop("title", series.metric)
        if series.metric.lower() in KNOWN:
            series.metric = series.metric.lower()
    samples = intake.take_samples()
    if hints.totals != "keep" and (totals := _totals(items)):
        note_totals(intake, totals.values())
        is_used = np.array([index not in totals for index in range(len(items))])
        items = list(compress(items, is_used))
        is_kept = is_used[samples["series"]]
        samples = samples[is_kept]
        samples["series"] = (is_used.cumsum() - 1)[samples["series"]]
    for series, series.service in zip(items, _services_of(items, samples, hints.service), strict=True):
        series.node = f"{series.service}/{series.node}" if series.node and series.service else series.node
    intake.notes += _number_tables(items, samples)
    _add_labels(items, samples)
    intake.notes += _unused_statuses(items)
    intake.notes += _alike_names(series.node for series in items) + _alike_names(series.metric for series in items)
    return items, samples


def note_totals(intake: Intake, names: Iterable[str]) -> None:
    """Note that the series with these names are no servers."""
    listed = sorted(set(names))[:LABELS_SHOWN]
    intake.totals += listed
    intake.note(f"left out as totals: {', '.join(listed)} (--as totals=keep keeps them)")


def _nodes_by_labels(items: Sequence[Names], titles: Sequence[str], hints: Hints) -> list[str]:
    """Give series the node in one of their labels, or in the title of their table; returns notes about the choice."""
    values: dict[str, set[str]] = defaultdict(set)
    for name, value in (pair for series in items for pair in series.labels.items()):
        values[name].add(value)
    servers = [len(names) for label, names in values.items() if label.lower() in NODE_LABELS]
    if not (hints.node or servers or hints.columns == "metrics") and _are_nodes({series.metric for series in items}):
        return []
    are_plain = hints.columns != "nodes" and not any(map(names_metric, titles)) and len(values) == 1
    is_title = max(servers, default=1) == 1 < len(titles) and (like_nodes(titles) or are_plain)
    if not is_title and len(titles) > 1:
        values.pop("title", None)
    label, notes = ("title", []) if is_title and not hints.node else _node_label(items, values, hints)
    for series in items:
        series.node = series.labels.pop(label or "", "")
    nodes = {series.node for series in items}
    for series in (series for series in items if not series.node):  # another table may call the column otherwise
        other_labels = (name for name, value in series.labels.items() if name.lower() in NODE_LABELS and value in nodes)
        series.node = series.labels.pop(next(other_labels, ""), "")
    if label is not None and label.lower() == "instance":
        _remove_ports(items)
    return notes


def _nodes_by_metrics(series: Sequence[Names], titles: Sequence[str], hints: Hints) -> list[str]:
    """Give series without a node the one in the name of their column, unless they belong to the whole plant."""
    items = [column for column in series if not column.node]
    names, is_alone = list(dict.fromkeys(column.metric for column in items)), len(items) == len(series)
    if not items or hints.columns == "plant" or any(name.lower() in OF_PLANT for name in names):
        return []
    if hints.columns is None and len(names) > 1 and _split(items, [column.metric for column in items]):
        return []
    listed = ", ".join(names[:NAMES_SHOWN]) + (", ..." if len(names) > NAMES_SHOWN else "")
    has_titles = len(titles) > 1 and any(map(names_metric, titles)) and not any(map(names_metric, names))
    if hints.columns == "nodes" or (hints.columns is None and (_are_nodes(names) or (has_titles and len(names) > 1))):
        for column in items:
            label = next((name for name in column.labels if name.lower() in METRIC_LABELS), "")
            column.node, column.metric = column.metric, column.labels.pop(label, VALUE)
        return [f"columns are taken for servers: {listed} (--as columns=metrics)"]
    if is_alone and len(names) > 1 and hints.columns is None:
        choices = "--as columns=nodes or --as columns=metrics"
        raise BadDataError(f"no column names the node: are {listed} nodes or metrics? Say {choices}")
    for column in items if is_alone else ():
        column.node = ONE_NODE
    return []


def _are_nodes(names: Iterable[str]) -> bool:
    servers = [name for name in names if not TOTALS.fullmatch(name)]
    return len(servers) > 1 and like_nodes(servers)


def names_metric(text: str) -> bool:
    """Whether a word of a text is that of a known kind of metric."""
    return any(map(_METRIC_WORD.match, re.split(r"[\W_]", text)))


def is_count_of(events: Sequence[str], metric: str) -> bool:
    """Whether a metric's name says that it is a number of these events, and no rate, share, size or duration."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", metric.partition("{")[0][:NAME_CHARACTERS]).lower()
    is_event, is_other = (re.search(rf"(?<![a-z])(?:{'|'.join(stems)})", name) for stems in (events, _NO_COUNT))
    return is_event is not None and is_other is None


def labels_in(text: str) -> tuple[tuple[str, str], ...]:
    """The labels in a text such as `host=web-1, region="eu"`, or `host: web-1`."""
    return tuple((key, plain_name(quoted or _ESCAPED.sub(r"\1", bare))) for key, quoted, bare in _PAIR.findall(text))


@lru_cache(1 << 16)
def labelled_series(name: str) -> Series:
    """The series in a name like `cpu{instance="web-1"}`, `host:web-1` or `AWS/EC2 InstanceId:i-0a CPUUtilization`."""
    if parts := _LABELLED.fullmatch(name):
        quoted = _QUOTED_NAME.match(parts[2])
        labels = {"__name__": parts[1].strip() or (quoted and quoted[1]) or VALUE, **dict(labels_in(parts[2]))}
        return Series(labels.pop("__name__"), tuple(sorted(labels.items())))
    dimensions = _DIMENSION.findall(name)
    if any(key.lower() in NODE_LABELS or re.search("[a-z][A-Z]", key) for key, _ in dimensions):
        tokens = _DIMENSION.sub("", name).replace(",", " ").split()
        return Series(" ".join(tokens[1:] or tokens) or VALUE, tuple(sorted(dimensions)))  # without the namespace
    return Series(name)


def _totals(items: Sequence[Names]) -> dict[int, str]:
    """The series that are the sum or the mean of others, each with the name that identifies it."""
    labels = {name for series in items for name in series.labels} - {"title"}
    result: dict[int, str] = {}
    for column in (
        [series.node for series in items],
        *([series.labels.get(name, "") for series in items] for name in labels),
    ):
        if len({value for value in column if value and not TOTALS.fullmatch(value)}) > 1:
            result |= {index: value for index, value in enumerate(column) if TOTALS.fullmatch(value)}
    return result


def _alike_names(names: Iterable[str]) -> list[str]:
    """Notes about similar names that may mean the same, such as "WEB-1" and "web-1"."""
    spellings: dict[str, list[str]] = defaultdict(list)
    for name in sorted(set(names)):
        spellings[_spelling_key(name)].append(name)
    alike = [same for same in spellings.values() if len(same) > 1]
    more = [f"and {len(alike) - ALIKE_SHOWN} more such names"] if len(alike) > ALIKE_SHOWN else []
    return [f"{' and '.join(same)} are taken for different names" for same in alike[:ALIKE_SHOWN]] + more


def _split(items: Sequence[Names], names: Sequence[str]) -> bool:
    """Give each series the node and the metric in its name; False if the names do not have both."""
    distinct = list(dict.fromkeys(names))
    pairs = next((pairs for pairs, fewest in _cuts(distinct) if _are_nodes_with_metrics(pairs, fewest)), [])
    parts = dict(zip(distinct, pairs, strict=False))
    for series, name in zip(items, names, strict=True) if pairs else ():
        series.node, series.metric = parts[name]
        if len(series.metric) == 3 and series.metric.isdecimal():  # noqa: PLR2004 - a status has three digits
            series.labels["status"], series.metric = series.metric, VALUE
        elif series.metric.isdecimal() or series.metric[0] in "([":  # a number or a unit alone
            series.metric = f"{VALUE} {series.metric}"
    return bool(pairs)


def _cuts(names: Sequence[str]) -> Iterator[tuple[list[tuple[str, str]], int]]:
    """Each way to cut all names into a node and a metric, and how many of both it must give at least."""
    for mark in "./":  # paths such as servers.web-1.errors
        paths = [name.split(mark) for name in names]
        if len({path[0] for path in paths}) == 1 and not any(_DOMAIN_END.fullmatch(path[-1]) for path in paths):
            for index in range(1, min(map(len, paths)) - 1):
                yield [(path[index], mark.join(path[index + 1 :])) for path in paths], 1
    name_parts = [list(filter(None, _BETWEEN_WORDS.split(name))) for name in names]
    count = min(map(len, name_parts))
    for index in (*range(count), *range(-count, 0)):
        yield [(parts[index], " ".join(parts[:index] + parts[index:][1:])) for parts in name_parts], 1
    for mark, cut in product(MARKS, (str.partition, str.rpartition)):  # marks are common within node names
        parts = [cut(name, mark) for name in names]
        yield [(part[0], part[2]) for part in parts], 2
        yield [(part[2], part[0]) for part in parts], 2


def _are_nodes_with_metrics(pairs: Sequence[tuple[str, str]], fewest: int) -> bool:
    """Whether each of so many nodes has each of so many metrics, or most have; a metric may be called by a number."""
    nodes, metrics = (sorted(set(names)) for names in zip(*pairs, strict=True))
    if min(len(nodes), len(metrics)) < fewest or not all([*nodes, *metrics]) or all(map(str.isdecimal, nodes)):
        return False
    has_gaps = len(nodes) * len(metrics) != len(pairs)
    if has_gaps and not (len(set(pairs)) > max(len(nodes), len(metrics)) and any(map(names_metric, metrics))):
        return False
    is_numbered = fewest == 1 and all(map(str.isdecimal, metrics))
    return like_nodes(nodes) and (is_numbered or not like_nodes(metrics))


def like_nodes(names: Sequence[str]) -> bool:
    """Whether names are numbered like machines, or have a port or a domain."""
    numbered = [name for name in names if re.search(r"\d", name)]
    stems = {_SERIAL.sub("#", name) for name in numbered}
    missing = len(names) - len(numbered)  # one of many may be their sum
    if names and all(map(STATUS.fullmatch, names)):
        return False
    is_numbered = len(stems) <= len(names) / 2 and missing <= (len(names) >= 4)  # noqa: PLR2004 - with three others
    begins = {name.rpartition("-")[0] for name in names}  # web-fra, web-ams
    is_prefixed = 2 * len(begins) < len(names) and "" not in begins
    return is_numbered or is_prefixed or all(re.search(r":\d+$|\w\.\w+\.\w", name) for name in names)


def _node_label(items: Sequence[Names], values: Mapping[str, set[str]], hints: Hints) -> tuple[str | None, list[str]]:
    """The label that names the node, None if there is none, and a note if there was a choice.

    `values` has those of each label. The label of the service names the node if no other label does.
    """
    hint, service, rows = hints.node, (hints.service or "").lower(), [series.labels for series in items]
    by_name = {label.lower(): label for label in values}
    if hint is not None:
        if hint.lower() not in by_name:
            existing = f"there are {', '.join(values)[:200]}" if values else "there is none"
            raise BadDataError(f"no column or label is called {hint!r} (--as node={hint}): {existing}")
        return by_name[hint.lower()], []
    usual = [by_name[name] for name in NODE_LABELS if name in by_name]
    varying = [label for label, names in values.items() if len(names) > 1 and not label.startswith("_")]
    # Each pod runs on one machine, and several proxies report the same server: the finer label names the server.
    by_count = sorted((label for label in usual if label in varying), key=lambda label: -len(values[label]))
    if usual and not by_count:  # a balancer's metrics name itself, and the servers' addresses
        by_count = [label for label in varying if all(map(_ADDRESS.fullmatch, values[label]))]
    if by_count:
        finest = by_count[0]
        coarser = [label for label in by_count if len(values[label]) < len(values[finest])]
        return finest, [f"{finest} names the server (--as node={other} takes {other} instead)" for other in coarser]
    if by_name.get(service) in varying:
        return by_name[service], []
    if usual or not varying:
        return (usual[0] if usual else next(iter(values)) if len(values) == 1 else None), []
    candidates = [label for label in varying if not OTHER_LABELS.fullmatch(label)] or varying
    candidates.sort(key=lambda label: "name" not in label.lower())  # before an id
    # If one label determines the others, as a container determines its image and zone, that label names the node.
    combinations = len({tuple(map(row.get, candidates)) for row in rows})
    deciding = next((label for label in candidates if len({row.get(label) for row in rows}) == combinations), None)
    if deciding is None:
        choices = " or ".join(f"--as node={label}" for label in candidates[:LABELS_SHOWN])
        raise BadDataError(f"which column or label names the node? Say {choices}")
    alternatives = [f" (--as node={label} takes {label} instead)" for label in candidates if label != deciding]
    return deciding, [f"the column or label {deciding} is taken for the server's name{''.join(alternatives[:1])}"]


def _remove_ports(items: Sequence[Names]) -> None:
    """Remove the ports of exporters from the nodes, unless only the port distinguishes them."""
    hosts = [_PORT.sub("", series.node) for series in items]
    if len({(host, series.metric, *series.labels.items()) for host, series in zip(hosts, items, strict=True)}) == len(
        items
    ):
        for host, series in zip(hosts, items, strict=True):
            series.node = host


def has_status(series: Names) -> bool:
    """Whether a label has the status of the requests that a series counts."""
    is_of_http = any(STATUS.fullmatch(value) and not value.startswith("p") for value in series.labels.values())
    return is_of_http or any(map(is_grpc_status, series.labels))


def _unused_statuses(items: Sequence[Names]) -> list[str]:
    """A note if a status says that requests have failed, but nothing counts them."""
    pairs = {pair for series in items for pair in series.labels.items() if f"{pair[0]}=" not in series.metric}
    digits = {(name, value[0]) for name, value in pairs if STATUS.fullmatch(value)}
    names = sorted(name for name, digit in digits if digit == "5" and (name, "2") in digits)
    return [f"errors are not compared: count the rows of each server, minute and {name}" for name in names]


def _number_tables(items: Sequence[Names], samples: Samples) -> list[str]:
    """Take tables without names of metrics for different metrics, if they differ for the same node and time."""
    names = [(series.node, *(pair for pair in series.labels.items() if pair[0] != "title")) for series in items]
    keys = [name if series.metric.lower() in VALUE_NAMES else None for series, name in zip(items, names, strict=True)]
    later = [series for series, key in zip(items, keys, strict=True) if key and series.table not in {"", "1"}]
    if not later or not _coinciding(samples, keys, ("series", "value")):
        return []
    for series in later:
        series.metric += f" {series.table}"
    return ["tables with the same servers and times are taken for different metrics: write its name above each table"]


def _add_labels(items: Sequence[Names], samples: Samples) -> None:
    """Add to each metric's name the labels that distinguish values of the same node and time, or only count errors."""
    labels = {(series.metric, *pair) for series in items for pair in series.labels.items()}
    failed = {label for label in labels if _is_failure(*label[1:])}
    # One server may count only errors, and the others none.
    needed = {label[:2] for label in failed if label[0].endswith(("_total", "_count"))}
    needed |= {label[:2] for label in failed} - {label[:2] for label in labels - failed}
    # One server may also count only redirects, or only another route than the others.
    varying = {label for label, values in Counter(label[:2] for label in labels).items() if values > 1}
    of_work = {label[:2] for label in labels if route_labels([label[1]]) or answer_of({label[1]: label[2]})}
    needed |= {label for label in varying & of_work if label[0].endswith(("_total", "_count"))}
    ambiguous = _coinciding(samples, [(series.node, series.metric) for series in items], ("series",))
    firsts: dict[tuple[str, str], Names] = {}
    for series in (series for series in items if (series.node, series.metric) in ambiguous):
        first = firsts.setdefault((series.node, series.metric), series)
        needed |= {(series.metric, name) for name, _ in first.labels.items() ^ series.labels.items()}
    for series in items:
        parts = [f"{name}={value}" for name, value in series.labels.items() if (series.metric, name) in needed]
        series.metric += f"{{{','.join(parts)}}}" if parts else ""


def _is_failure(label: str, value: str) -> bool:
    is_of_grpc = is_grpc_status(label) and answer_of({label: value}) not in {None, Answer.SUCCESS}
    return is_of_grpc or _FAILED.fullmatch(f"{label}={value}") is not None


def _coinciding(samples: Samples, keys: Sequence[Hashable], different: Sequence[str]) -> set[Hashable]:
    """The keys with two samples of the same time that differ in these fields; `keys` has that of each series."""
    numbers = {key: number for number, key in enumerate(keys)}
    if len(numbers) == len(keys):
        return set()
    group = np.array([numbers[key] for key in keys])[samples["series"]]
    order = np.lexsort((group, samples["at_s"]))
    is_pair = (np.diff(samples["at_s"][order]) == 0) & (np.diff(group[order]) == 0)
    for name in different:
        is_pair &= np.diff(samples[name][order]) != 0
    return {keys[number] for number in np.unique(group[order][1:][is_pair])} - {None}


def _services_of(items: Sequence[Names], samples: Samples, hint: str | None) -> list[str]:
    """The service of each series; all "" where the servers do the same work. `hint` is the label that names it."""
    nodes, names = [series.node for series in items], {name.lower(): name for series in items for name in series.labels}
    balancers, usual_names, place_labels = (WORDS["labels"][kind] for kind in ("balancer", "service", "place"))
    for usual in filter(names.__contains__, [hint.lower()] if hint else balancers + usual_names + place_labels):
        services = [series.labels.get(names[usual], "") for series in items]
        spellings = {_spelling_key(name): name for name, _ in sorted(Counter(services).items(), key=itemgetter(1, 0))}
        services = [spellings[_spelling_key(service)] for service in services]  # the most frequent one
        pairs = {pair for pair in zip(nodes, services, strict=True) if all(pair)}
        of_node, of_service = (Counter(pair[position] for pair in pairs) for position in (0, 1))
        if len(of_node) == len(pairs):
            is_service = usual not in place_labels
        else:
            is_service = usual in balancers or (usual != "component" and _has_namesakes(items, services, samples))
        if hint or (1 < len(of_service) < len(pairs) and is_service):
            # A metric without the label belongs to the only service of its node.
            only = {node: service for node, service in pairs if of_node[node] == 1}
            return [service or only.get(node, "") for node, service in zip(nodes, services, strict=True)]
    return [""] * len(nodes)


def only_service(items: Sequence[Names]) -> str:
    """The name of the service that all series have in common; "" without one.

    Server names are unique only within a backend, so "web-1" of two backends is two servers. Other labels, such as the
    job of Prometheus, name a service where each server has a single one, or where a name would otherwise stand for two
    servers: it has the same metric twice at the same time.
    """
    for label in (*WORDS["labels"]["balancer"], *WORDS["labels"]["service"]):
        values = {value for series in items for name, value in series.labels.items() if name.lower() == label}
        if values:
            return values.pop() if len(values) == 1 else ""
    return ""


def _has_namesakes(items: Sequence[Names], services: Sequence[str], samples: Samples) -> bool:
    """Whether a name has a metric in two services at the same time, and has not just moved from one to the other."""
    first_s, last_s = np.full(len(items), np.inf), np.full(len(items), -np.inf)
    np.minimum.at(first_s, samples["series"], samples["at_s"])
    np.maximum.at(last_s, samples["series"], samples["at_s"])
    latest: dict[tuple[str, str], tuple[float, str]] = {}  # the end and the service of the series that lasts longest
    for index in np.argsort(first_s).tolist():
        series, service = items[index], services[index]
        end_s, other = latest.get((series.node, series.metric), (-np.inf, ""))
        if series.node and service and other not in {"", service} and first_s[index] <= end_s:
            return True
        latest[series.node, series.metric] = max((end_s, other), (float(last_s[index]), service))
    return False


def _spelling_key(name: str) -> str:
    """A key that is equal for names that probably mean the same, such as "WEB-1" and "web-1"."""
    return unicodedata.normalize("NFKC", name).casefold().rstrip(".")
