"""Checks that the servers of a fleet are measured, and can be compared."""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from itertools import chain

import numpy as np

from controller.config.policies import governor_settings
from controller.config.response_times import WITHOUT_RESPONSE_TIMES, needs_response_times
from controller.config.settings import IsolationSettings, unused
from controller.config.sizes import PAIR
from controller.fleet.doctor.readings import SKEW_MAX_S, SYNCHRONISE, Doctor
from controller.readers.prometheus.signal_kinds import Slow, node_text
from controller.replay.fleet import isolation_summary, judge_past
from controller.runtime.doctor_findings import NotApplicableError, remedy, require, require_none
from controller.sources.detection.missing_data import signals_with_data
from controller.sources.nodes import NO_NODE, NodeIndex
from controller.sources.setup.survey import falling_counters
from controller.views.report.event_text import named
from metrics.errors import BadDataError, IaceError, PlantError
from metrics.fleet.detector.signals import SLOW_REQUESTS
from metrics.number_text import counted, percent
from state.nodes.guards.bound_requests import Allowed, Permission, permission_for
from state.nodes.isolation import ServicePolicies

_QUIET_TICKS = 120  # the latest ones are all judged, and as many of the older ones, since each takes milliseconds


def check_counters(doctor: Doctor) -> str:
    """Say which servers the balancer's own counters cover."""
    if not doctor.balancer.uses_counters:
        raise NotApplicableError("the balancer counts no requests")
    return doctor.balancer.check_counters(doctor.config.plant.connect_s)


def check_tuning(doctor: Doctor) -> str:
    """Say which of the balancer's own settings would help. This is only advice, so it never fails."""
    try:
        tuning = doctor.balancer.read_tuning(doctor.config.plant.connect_s)
    except IaceError as error:
        raise NotApplicableError("the balancer's settings cannot be read") from error
    try:
        permissions = _permissions(doctor)
    except IaceError:
        return replace(tuning, bound_services=None).text()
    bound_services = {
        service
        for service, servers in permissions.items()
        if any(permission.allowed.protects_keys for permission in servers)
    }
    return replace(tuning, bound_services=bound_services).text()


def check_prometheus(doctor: Doctor) -> str:
    """Check that the fleet's Prometheus answers, and that its clock is right."""
    url = doctor.prometheus.url
    with remedy("start Prometheus, or correct plant.url and plant.token_file", PlantError):
        skew_s = time.time() - doctor.prometheus.now_s(doctor.end_time)
    text = f"{url} answers, but this machine's clock differs by {skew_s:+.0f} s from its own"
    require(abs(skew_s) <= SKEW_MAX_S, text, f"{SYNCHRONISE}: the age of samples is measured by Prometheus' clock")
    return f"{url} answers, the clocks agree"


def check_selectors(doctor: Doctor) -> str:
    """Check that every selector matches series."""
    with remedy("correct the selectors in [fleet]; `iace init --prometheus URL` proposes some that match", PlantError):
        fleet_survey = doctor.survey
    require_none(
        list(falling_counters(fleet_survey.signals, doctor.moment())),
        "name a counter, which usually ends in _total or _count, and put a gauge into `value`; let the client library "
        "add up its worker processes, in Python by PROMETHEUS_MULTIPROC_DIR",
    )
    names, delay_s = ", ".join(signal.name for signal in fleet_survey.signals), fleet_survey.delay_s
    late = f"; samples arrive {delay_s:g} s late, and so does every verdict" if delay_s else ""
    return "\n".join([f"{names}: all match, scraped every {fleet_survey.interval_s:g} s{late}", *_merged(doctor)])


def _merged(doctor: Doctor) -> Iterator[str]:
    """Warn of scrape targets that count as one server, because `fleet.node` does not distinguish them."""
    signal = doctor.survey.signals[0]
    if doctor.config.fleet.node and "instance" not in signal.node:
        label_sets = doctor.label_sets(signal.measure, ("instance", *signal.node))
        targets = Counter(node_text(labels, signal.node) for labels in label_sets)
        if names := sorted(name for name, count in targets.items() if count > 1):
            yield (
                f"several scrape targets count as one server: {named(names)}. If they are different servers, name the "
                "label of their service in fleet.service, or add a label to fleet.node"
            )


def check_signals(doctor: Doctor) -> str:
    """Check that all signals cover the same servers."""
    _require_all_jobs(doctor)
    topology, fleet = doctor.scraped
    nodes = np.array(topology.nodes)
    has_data = signals_with_data(fleet)
    reasons = {counts.name: counts.unknown for counts in fleet.counts.requests}
    problems = [
        f"{counts.name}: `bad` counts {named(only_bad)}, and `of` does not"
        for counts in fleet.counts.requests
        if (only_bad := nodes[np.isfinite(counts.bad[-1]) & ~has_data[counts.name]].tolist())
    ]
    for name, covered in has_data.items():
        if not covered.any():
            problems.append(f"{name}: has no data on any server yet; {reasons.get(name) or 'no series has a value'}")
    lacking = (gap for gap in fleet.counts.missing_data if gap.nodes)
    problems += [f"{named(sorted(gap.nodes))}: {gap.text}. {gap.to_do}" for gap in lacking]
    mend = "take all selectors from the same targets, and check on Prometheus' page /targets that all are scraped"
    require_none(problems, mend)
    return f"all signals cover the same {len(nodes)} servers"


def check_servers(doctor: Doctor) -> str:
    """Check that the balancer's servers are found in Prometheus."""
    doctor.balancer  # noqa: B018 - skips the check without one
    _require_all_jobs(doctor)
    topology, fleet = doctor.scraped
    unknown = np.array(topology.nodes)[~np.any([*signals_with_data(fleet).values()], axis=0)].tolist()
    problems = [f"Prometheus has no data on the server {node}" for node in unknown if node not in doctor.starting]
    problems += [f"{node} is not a server of the configured backend" for node in _other_nodes(doctor)]
    require_none(
        problems,
        "let Prometheus scrape every server at its address, or set fleet.node to the label that holds the address; "
        "narrow the selectors to the servers of this backend",
    )
    new = f", except those that have just started: {named(unknown)}" if unknown else ""
    return f"all {len(topology.nodes)} servers are found in Prometheus{new}"


def _require_all_jobs(doctor: Doctor) -> None:
    """Check that the selectors leave out no server just because another job scrapes it, such as another PodMonitor."""
    signal = doctor.survey.signals[0]
    matchers = tuple(matcher for matcher in signal.measure.matchers if matcher.label != "job")
    if not doctor.members or not signal.measure.name or matchers == signal.measure.matchers:
        return
    label_sets = doctor.label_sets(replace(signal.measure, matchers=matchers), ("job", *signal.node))
    series, servers = NodeIndex(doctor.members).pairs([node_text(labels, signal.node) for labels in label_sets])
    jobs = np.array([labels.get("job", "") for labels in label_sets], np.str_)[series]
    is_left_out = ~np.isin(servers, servers[np.isin(jobs, doctor.survey.jobs)])
    count, other_jobs = counted(len(set(servers[is_left_out])), "server"), sorted(set(jobs[is_left_out].tolist()))
    text = f"Prometheus scrapes {count} in the job {named(other_jobs)}, which the selectors leave out"
    mend = "remove the condition on `job` from the selectors in [fleet.signals], or add these jobs"
    require(not other_jobs, text, mend)


def _other_nodes(doctor: Doctor) -> list[str]:
    """Nodes that Prometheus scrapes, but that match no server of the balancers.

    Signals that have every server do not count, since their other nodes may belong to services of other controllers.
    """
    members, signals = doctor.members or (), doctor.survey.signals
    expected = {position for position, member in enumerate(members) if member.name not in doctor.starting}
    index, unknown = NodeIndex(members), set[str]()
    for signal in signals:
        names = [node_text(labels, signal.node) for labels in doctor.label_sets(signal.measure, signal.node)]
        if not expected.issubset(index.pairs(names)[1].tolist()):
            positions = index.places(names).tolist()
            unknown |= {name for name, position in zip(names, positions, strict=True) if position == NO_NODE}
    return sorted(unknown)


def check_services(doctor: Doctor) -> str:
    """Say which services the servers belong to."""
    config, (topology, _) = doctor.config, doctor.latest
    if not config.services and not config.backends:
        raise NotApplicableError("no service has its own settings ([services])")
    mend = "correct the name; or ignore this, if the service does not exist yet"
    require_none(unused(config.services, config.backends, topology.services), mend)
    return "every backend and service in the configuration exists"


def check_groups(doctor: Doctor) -> str:
    """Check that the groups are large enough to isolate a server."""
    doctor.balancer  # noqa: B018 - skips the check without one
    topology, fleet = doctor.latest
    backed_up = sorted(fleet.servers.has_backup)
    replacing = {topology.services[topology.service_of[topology.index[node]]] for node in fleet.servers.replaceable}
    problems, pairs, usable = list[str](), list[str](), list[int]()
    for number, service in enumerate(topology.services):
        groups = np.unique(topology.cluster_of[topology.service_of == number]).tolist()
        sizes = {topology.clusters[group]: int(topology.sizes[group]) for group in groups}
        policy = doctor.config.isolation_of(service, sum(sizes.values()))
        group_problems = list(_too_small(policy, sizes))
        if service in replacing and min(sizes.values()) >= PAIR:
            usable += sizes.values()
            continue
        if sum(sizes.values()) == PAIR and policy.quorum >= PAIR:
            pairs += sizes
            continue
        if any(topology.service_of[topology.index[node]] == number for node in backed_up):
            continue
        problems += group_problems
        usable += [] if group_problems else sizes.values()
    # Where all backends are governed some are small by nature, and the others are governed all the same.
    if not ((usable or pairs or backed_up) and len(topology.services) > 1):
        require_none(problems, "add servers, group by fewer labels (fleet.group), or lower the limit that is named")
    sizes_text = " to ".join(map(str, sorted({*sorted(usable)[:1], *sorted(usable)[-1:]})))
    texts = {
        f"{counted(len(usable), 'group')} of {sizes_text} servers: one server of each may be isolated": usable,
        f"{named(pairs)}: with only two servers, a bad one gets a lower weight, if possible. By default it is "
        "only drained if its users stay with it at any weight (isolation.quorum)": pairs,
        f"{named(backed_up)}: if it fails, IACE can drain it in favour of its backup": backed_up,
        f"{len(problems)} too small for an isolation: {named(problems)}": problems,
    }
    return "; ".join(text for text, groups in texts.items() if groups)


def _too_small(policy: IsolationSettings, sizes: Mapping[str, int]) -> Iterator[str]:
    """Say why no node of a service may be isolated; `sizes` has the number of servers in each of its groups."""
    servers, needed = sum(sizes.values()), policy.evidence_nodes_min
    if servers < needed:
        yield f"{next(iter(sizes))} has {counted(servers, 'server')}, and needs {needed} (isolation.evidence_nodes_min)"
        return
    if servers * policy.fraction_max < 1:
        yield f"one server out of {servers} is more than isolation.fraction_max allows ({policy.fraction_max:g})"
    for group, size in sizes.items():
        if size <= policy.quorum <= servers:
            yield f"group {group} has {size} servers, of which {policy.quorum} must stay in service (isolation.quorum)"


def check_choice(doctor: Doctor) -> str:
    """Say for each service what chooses the server, and what IACE does about a bad one. This never fails."""
    doctor.balancer  # noqa: B018 - skips the check without one
    try:
        permissions = _permissions(doctor)
    except IaceError as error:  # the check of the source says why
        raise NotApplicableError("the servers cannot be measured") from error
    subjects = defaultdict[Permission, list[str]](list)
    for service, servers in permissions.items():
        for permission, names in servers.items():
            subjects[permission] += names if len(servers) > 1 else [service or "all servers"]
    texts = {permission: f"{', '.join(names)}: {permission.text}" for permission, names in subjects.items()}
    usual = [text for permission, text in texts.items() if permission.allowed is Allowed.ANY_FAULT]
    advice = [text for permission, text in texts.items() if permission.allowed is not Allowed.ANY_FAULT]
    return "\n".join([". ".join(usual) or "IACE holds back in every service", *advice])


def _permissions(doctor: Doctor) -> dict[str, dict[Permission, list[str]]]:
    """The servers of each service, by what IACE may do to them; `IaceError` if they cannot be measured."""
    topology, fleet = doctor.latest
    settings = governor_settings(doctor.config, dry_run=False, daemon=True, at_balancer=doctor.plant.service_settings)
    policies = ServicePolicies(settings.isolation, settings.own_isolation)
    permissions = dict[str, dict[Permission, list[str]]]()
    for number, service in enumerate(topology.services):
        nodes = [topology.nodes[index] for index in np.flatnonzero(topology.service_of == number)]
        policy = policies.of_size(service, len(nodes))
        servers = permissions[topology.naming.full(service)] = defaultdict(list)
        for node in nodes:
            if node not in fleet.servers.watched_only:  # other checks say why IACE never drains it
                servers[permission_for(node, fleet.servers, policy)].append(node)
    return permissions


def check_traffic(doctor: Doctor) -> str:
    """Check that the servers get enough requests to be compared."""
    topology, fleet = doctor.scraped
    if not fleet.counts.requests:
        raise NotApplicableError("no signal counts requests")
    window_s, bad_min = fleet.counts.requests[0].windows_s[-1], float(np.max(fleet.counts.bad_min))
    most = np.fmax.reduce([np.nan_to_num(counts.of[-1]) for counts in fleet.counts.requests], axis=0)
    # A gauge needs no requests.
    quiet = (
        np.zeros_like(fleet.servers.serving)
        if fleet.counts.gauges
        else fleet.servers.serving & (most < fleet.counts.bad_min)
    )
    quiet &= ~np.isin(topology.nodes, [*doctor.starting])
    require_none(
        [f"{topology.nodes[node]} ({most[node]:.0f}) requests in {window_s:g} s" for node in np.flatnonzero(quiet)],
        f"lower fleet.bad_min ({bad_min:g}), or add a gauge as a signal, such as requests in flight; or ignore "
        f"this, if faults of these servers may go unnoticed while they have few requests",
    )
    return f"every server in service has had {bad_min:g} requests or more in {window_s:g} s"


def check_load(doctor: Doctor) -> str:
    """Say whether the load of the servers is measured."""
    settings = doctor.config.fleet.load
    if needs_response_times(doctor.config) and not _has_response_times(doctor):
        return f"IACE works without the servers' load and response times, within limits\n{WITHOUT_RESPONSE_TIMES}"
    if settings.gauge is None:
        raise NotApplicableError("the load of the servers is not measured (fleet.load.gauge)")
    topology, fleet = doctor.scraped
    if fleet.counts.load is None:
        raise NotApplicableError("the load of the servers does not matter, as no server is ever isolated")
    silent = np.flatnonzero(fleet.servers.serving & ~np.isfinite(fleet.counts.load)).tolist()
    mend = "let Prometheus scrape the gauge of every server; if half of them have none, no server is isolated"
    require_none([f"{topology.nodes[index]} does not report its load" for index in silent], mend)
    busy = float(np.mean(fleet.counts.load[fleet.servers.serving])) if fleet.servers.serving.any() else 0.0
    text = f"the servers are {percent(busy)} busy on average"
    mend = "add servers, or correct the gauge, which must be a share of the capacity; until then IACE isolates none"
    require(busy <= settings.limit, f"{text}, above fleet.load.limit ({settings.limit:g})", mend)
    return f"{text}, and may be {percent(settings.limit)}"


def _has_response_times(doctor: Doctor) -> bool:
    """Whether the balancer measures them, or Prometheus has a histogram of them."""
    fleet = doctor.config.fleet
    if fleet.has_counters or fleet.log.sources or doctor.config.plant.url is None:
        return True
    histograms = (signal for signal in doctor.survey.signals if isinstance(signal, Slow))
    if any(doctor.label_sets(signal.buckets, signal.node) for signal in histograms):
        return True
    with suppress(IaceError):  # `fleet.log` reports why the balancer has no usable log
        return fleet.has_log and doctor.latest[1].counts.named(SLOW_REQUESTS) is not None
    return False


def check_quiet(doctor: Doctor) -> str:
    """Check that no server would have been isolated in the recent past."""
    config, span_s = doctor.config, doctor.config.fleet.quiet_check_s
    if span_s <= 0:
        raise NotApplicableError("switched off (fleet.quiet_check_s = 0)")
    to_s, interval_s = time.time(), doctor.plant.info.interval_s
    past, recent_s = None, min(span_s, _QUIET_TICKS * interval_s)
    step = max(1, math.ceil((span_s - recent_s) / interval_s / _QUIET_TICKS))
    older = doctor.plant.history(to_s - span_s, to_s - recent_s - interval_s, step)
    with doctor.progress_bar(((span_s - recent_s) / step + recent_s) / interval_s) as progress, suppress(BadDataError):
        past = judge_past(chain(older, doctor.plant.history(to_s - recent_s, to_s)), config, progress)
    if past is None or not past.nodes:
        raise NotApplicableError("there is no history of these servers yet")
    text = isolation_summary(len(past.isolated), past.nodes, past.span_s + interval_s)
    different = named([f"{node} ({reason})" for node, reason in past.different.items()])
    require(
        past.is_comparable,
        f"{text}; bad during the whole time: {different}",
        "if these servers do different work, group them by a label (fleet.group); if they were faulty, repair them; "
        "`iace backtest --from prometheus` shows when",
    )
    return text
