"""Formats services and groups: one in full, or a line for each."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.console import Group, RenderableType
from rich.padding import Padding
from rich.table import Table

from controller.commands import tables
from controller.commands.screens.server_table import server_table
from controller.commands.screens.servers import not_judged_lines, obstacle_lines
from controller.commands.tables import actor, line, number, plain, styled, when
from controller.views.report.event_text import (
    bad_shares,
    blind_spot,
    headline,
)
from controller.views.report.fitted_text import ShortLine
from metrics.number_text import counted, response_time_text

if TYPE_CHECKING:
    from controller.views.answers.servers import ClusterFields
    from controller.views.answers.services import ServiceCountsFields, ServiceFields

WRAPPED_MAX = 5  # services whose problems may take several lines, so that all fit one screen


def overview(
    services: Sequence[ServiceFields], counts: ServiceCountsFields, services_max: int, healthy: Sequence[str] = ()
) -> RenderableType:
    """The services that need attention, at most `services_max` of them, and the number of others.

    The names of the `healthy` ones are added if they are given.
    """
    table = Table.grid(padding=(0, 2), expand=True)
    table.add_column(overflow="fold")  # a name that was cut off could not be used in a command
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold", ratio=1)
    for service in services[:services_max]:
        in_service = int(service["nodes"]) - int(service["out"])
        style = "bold red" if service.get("problem") else ""
        text = plain("; ".join(notes(service)) or _condition(service))
        condition = ShortLine(text.plain) if len(services) > WRAPPED_MAX else text
        table.add_row(styled(service["service"], style), f"{in_service} of {service['nodes']} in service", condition)
    parts: list[RenderableType] = [Padding.indent(table, 2)] if services else []
    if len(services) > services_max:
        parts.append(line(f"and {len(services) - services_max} more services that need attention: iace clusters"))
    if len(services) == counts["total"]:
        return Group(*parts)
    if silent := counts.get("unseen"):
        parts.append(line(f"{counted(int(silent), 'service')} with missing measurements"))
    if unjudged := counts.get("unjudged"):
        parts.append(line(f"{counted(int(unjudged), 'service')} not judged, with too few requests or a single server"))
    if unconfirmed := counts.get("unconfirmed"):
        parts.append(
            line(f"{counted(int(unconfirmed), 'service')} without a bad server, but not known to serve all users")
        )
    if counts["healthy"]:
        names = f": {', '.join(healthy)}" if healthy else ""
        parts.append(line(f"{counted(int(counts['healthy']), 'service')} without a known problem{names}", "green"))
    return Group(*parts)


def one_service(service: ServiceFields, system: str = "fleet") -> RenderableType:
    """A service, and those of its servers that are not healthy."""
    parts: list[RenderableType] = [styled(headline(service), "bold")]
    listed = service.get("servers") or ()
    parts += map(line, notes(service, with_problem=bool(service.get("alert") or not listed)))  # or the table has it
    if service.get("unjudged"):
        parts.append(line(_condition(service)))
    parts.append(line(tables.mode_text(service)))
    parts += not_judged_lines(service)
    parts += obstacle_lines(service.get("obstacles") or ())
    if listed:
        parts.append(server_table(listed, len(listed), system))
    if service.get("to_do"):
        parts.append(line(f"to do: {service['to_do']}"))
    elif not listed and not service.get("unjudged"):
        parts.append(line("no server looks bad", "green"))
    return Group(*parts)


def notes(service: ServiceFields, *, with_problem: bool = True) -> Iterator[str]:
    """The problem of a service, its cause, a new normal, its pause and its deployment."""
    if with_problem and service.get("problem"):
        yield str(service["problem"])
    if service.get("cause"):
        yield str(service["cause"])
    if service.get("changed"):
        yield str(service["changed"])
    if new_normal := service.get("new_normal"):
        yield new_normal["text"]
    if pause := service.get("pause"):
        yield f"paused until {when(pause, 'until')} by {actor(pause.get('by'))}: {pause.get('reason')}"
    if deployment := service.get("deployment"):
        text = f"deployment by {deployment.get('by')} until {when(deployment, 'until')}"
        reason = deployment.get("reason")
        text += "" if reason in {None, "deployment"} else f" ({reason})"  # the latter is the default of the command
        yield f"{text}: servers that start now are not drained"


def cluster_text(cluster: ClusterFields, gravity: str) -> str:
    """A cluster or group in a sentence."""
    counts = {
        "out of service": cluster.get("out"),
        "worse than their peers": cluster.get("bad"),
        "without measurements": cluster.get("unseen"),
    }
    parts = [f"{count} {text}" for text, count in counts.items() if count]
    parts = parts or ["all alike" if cluster.get("at_fault") else "none is bad"]
    if cluster.get("reason") and cluster.get("at_fault"):
        parts.append(str(cluster["reason"]))
    worst = ", ".join(map(str, cluster.get("worst_nodes") or ()))
    prefix = "bad as a whole; " if cluster.get("at_fault") else ""
    size = counted(int(cluster.get("nodes") or 0), "node" if gravity else "server")
    text = f"{cluster.get('cluster')}: {prefix}{size}, {', '.join(parts)}"
    if worst:
        text += f": {worst}"
    figure = _gravity_text(cluster, gravity) if gravity else ""
    return f"{text}; {figure}" if figure else text


def _gravity_text(cluster: ClusterFields, gravity: str) -> str:
    """The gravity of what is bad, the whole cluster or its worst node, with the limit; "" if neither is."""
    limit = f"limit {number(cluster.get('limit'))}"
    if cluster.get("at_fault") and cluster.get("gravity") is not None:
        return f"{gravity} of the cluster {number(cluster['gravity'])}, {limit}"
    if cluster.get("worst_reason"):
        return str(cluster["worst_reason"])
    if cluster.get("bad") and cluster.get("worst_gravity") is not None:
        return f"highest {gravity} of a node {number(cluster['worst_gravity'])}, {limit}"
    return ""


def _condition(service: ServiceFields) -> str:
    """How a service without a problem is, and which of its servers are on probation."""
    servers = service.get("on_probation")
    if not servers:
        return _health(service)
    more = service.get("on_probation_total", 0) - len(servers)
    return f"{_health(service)}; on probation: {', '.join(servers)}" + (f" and {more} more" if more > 0 else "")


def _health(service: ServiceFields) -> str:
    unseen = int(service["unseen"])
    if service.get("unjudged"):
        return f"not judged: {service['unjudged']}"
    if unseen:
        return f"no measurements of {counted(unseen, 'server')}"
    # The figures replace a verdict such as "healthy", which slowness that IACE has missed would make untrue.
    failed = bad_shares({"error_ratio": service["error_ratio"]}, None, blind_spot(service))
    return "; ".join(filter(None, ["no bad server", *failed, response_time_text(service.get("response_ms"), None)]))
