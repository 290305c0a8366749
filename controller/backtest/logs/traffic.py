"""Converts what was kept of a log into the traffic on which the rules of balancers are replayed."""

import numpy as np

from controller.backtest.logs.past import LogPast
from controller.backtest.rules.traffic import Traffic
from metrics.fleet.requests.faults import FaultKind
from metrics.observation import ServiceNaming

GAP_STEPS = 600  # without any request, after which the log is taken to have a gap


def traffic_of(past: LogPast) -> Traffic:
    """The requests of the servers over time; the log must have been read `for_rules`, and have servers."""
    timeline, used, nodes = past.for_rules, past.used_servers(), past.nodes()
    assert timeline is not None  # noqa: S101 - the caller has asked for it
    starts_s = timeline.starts_s()
    edges_s = np.union1d(starts_s, starts_s + timeline.step_s)
    counts = np.zeros((3, len(used), len(edges_s) - 1), np.float32)
    counts[:, :, edges_s.searchsorted(starts_s)] = timeline.sums(0, len(nodes))[:, :, used].transpose(0, 2, 1)
    # Rules are measured by failed and slow requests. Wrong answers and silence count where IACE has proven them.
    is_bad, rows = np.zeros(counts.shape[1:], np.bool_), {server: row for row, server in enumerate(used)}
    for fault in past.faults:
        if fault.kind is not FaultKind.ERRORS and not fault.kind.is_slowness:
            is_bad[rows[fault.server]] |= (edges_s[1:] > fault.since_s) & (edges_s[:-1] <= fault.until_s)
    services = [past.names.services[past.names.servers[server].service] for server in used]
    return Traffic(
        [nodes[server] for server in used],
        services,
        edges_s,
        counts[0],
        counts[1],
        counts[2],
        np.zeros(len(used)),
        is_bad,
        np.flatnonzero(np.diff(edges_s) > GAP_STEPS * timeline.step_s).tolist(),
        ServiceNaming(services[0] if len(set(services)) == 1 else ""),
    )
