"""Formats single servers: as a few lines in the status, and in full for `iace explain`."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rich.console import RenderableType

from controller.commands import tables
from controller.commands.status_names import OUT_ELSEWHERE, PARTLY_OUT, SERVER_STATUSES
from controller.commands.tables import actor, line, number, styled, when
from controller.views.report.event_text import (
    Vocabulary,
    reduced_node,
    vocabulary,
)
from metrics.number_text import percent
from state.journal.records import POLICY, NodeStatus
from state.journal.repair_records import OUT_OF_SERVICE

if TYPE_CHECKING:
    from controller.views.answers.explanation import ExplanationFields
    from controller.views.answers.servers import NodeFields, OutFields, SignalFields
    from controller.views.answers.services import BadNodeFields, ServiceFields

UNUSED = "not in use"  # a status
LISTED_MAX = 5  # servers that are described in full, and events, so that the rest stays visible
OBSTACLES_MAX = 3
_FOUND = " (when it was found)"


def out_lines(out: Sequence[OutFields], total: int, terms: Vocabulary) -> Iterator[RenderableType]:
    """The servers out of service; `total` counts all of them."""
    for node in out[:LISTED_MAX]:
        yield from _out(node, terms)
    if out and total > LISTED_MAX:
        yield line(f"and {total - LISTED_MAX} more: iace nodes --status out")


def bad_lines(node: BadNodeFields) -> Iterator[RenderableType]:
    """A bad server that gets requests: what is wrong with it, and why it is not isolated."""
    outlook: str | None
    if share := node["weight_share"]:
        yield line(f"{node['node']} {reduced_node(node)} since {when(node, 'since')}")
        because = f", because {node['limited_by']}" if node.get("limited_by") else ""
        outlook = f"IACE has lowered its weight instead of draining it{because}, and restores it once it is healthy"
    else:
        outlook = node.get("outlook", node["why"])
        if outlook is None:  # its latest measurements are not bad, or missing
            yield line(f"{node['node']} was bad a moment ago; now: {node['why']}")
            return
        yield line(f"{node['node']} is bad, and still in service")
    yield from (line(str(text), indent=4) for text in (f"{node['reason']}{_FOUND if share else ''}", outlook))


def server_lines(node: NodeFields, data: ExplanationFields) -> Iterator[RenderableType]:
    """Why one server is in service, or out of it."""
    status = str(node.get("status"))
    name = str(node.get("node"))
    group = str(node.get("cluster"))
    title = name if group == "all" or name.startswith(f"{group}/") else f"{name} of {group}"
    is_bad_again = status == "probation" and node.get("outlook") is not None
    isolated = isolated_word(node, vocabulary(data.get("system", "")))
    labels = SERVER_STATUSES | {"isolated": isolated, "isolating": f"being {isolated}"}
    label = PARTLY_OUT if node.get("partly_out") else labels.get("suspect" if is_bad_again else status, status)
    title += f": {label}"
    if node.get("weight_share"):
        title = f"{name} {reduced_node(node)} since {when(node, 'since')}"
        reasons = [f"when IACE lowered its weight: {node.get('reason')}"]
        reasons += [f"not drained: {node['limited_by']}"] if node.get("limited_by") else []
        reasons.append("to lower its share of the requests, IACE may also have raised the weights of the other servers")
    elif isolated_by := _isolated_by(node):
        title += f" {isolated_by}"
        reasons = [str(node.get("reason") or node.get("why"))]
        if (offences := int(node.get("offences") or 0)) > 1:
            reasons.append(f"it has been {isolated} at least {offences} times recently, so it stays out longer")
    else:
        reasons = [str((data.get("blocked_by") and node.get("reason")) or node.get("why"))]
    signals = node.get("signals") or ()
    repeated = {_signal_text(signal) for signal in signals}
    yield styled(title, tables.STATUS_STYLES.get(status, "bold"))
    yield from (line(reason) for reason in reasons if reason not in repeated)
    has_note_already = node.get("weight_share") or status in (OUT_ELSEWHERE, NodeStatus.UNSEEN, UNUSED)
    if (note := node.get("balancer_note")) and not has_note_already:
        yield line(f"{note['text']}. {note['to_do']}")
    yield from (line(_signal_text(signal) + _effect(signal)) for signal in signals)
    yield from not_judged_lines(node)
    yield from obstacle_lines(node.get("obstacles") or ())
    if vocabulary(str(data.get("system", ""))).gravity and node.get("components") and "reported_gravity" not in node:
        components = ", ".join(f"{part} {number(value)}" for part, value in node["components"].items())
        yield line(f"gravity {number(node.get('gravity'))}, with the components {components}")


def isolated_word(node: OutFields, terms: Vocabulary) -> str:
    """What a server is while IACE keeps it out. A pod that another one replaces is not merely drained."""
    return "isolated" if node.get("disposable") else terms.words["isolated"]


def _signal_text(signal: SignalFields) -> str:
    """A server's share of bad requests, beside that of its peers."""
    return f"{signal.get('signal')}: {signal.get('text')}"


def _effect(signal: SignalFields) -> str:
    everyone = signal.get("everyone")
    without = signal.get("without")
    if not signal.get("effect") or everyone is None or without is None:
        return ""
    return f"; whole service {percent(everyone)}, and {percent(without)} without it"


def obstacle_lines(texts: Sequence[str]) -> Iterator[RenderableType]:
    """What keeps IACE from seeing, draining or readmitting servers."""
    yield from (styled(text, "yellow") for text in texts[:OBSTACLES_MAX])
    if len(texts) > OBSTACLES_MAX:
        yield line(f"and {len(texts) - OBSTACLES_MAX} more such obstacles: iace doctor")


def not_judged_lines(subject: NodeFields | ServiceFields) -> Iterator[RenderableType]:
    """The faults of a server or service that no signal shows, and which one would."""
    if note := subject.get("not_judged"):
        yield line(f"not judged: {note['text']}. {note['to_do']}")


def _out(node: OutFields, terms: Vocabulary) -> Iterator[RenderableType]:
    """A server that is out of service: who isolated it and when, the reason, and when it returns."""
    note = node.get("balancer_note")
    name = node.get("node")
    isolated_by = _isolated_by(node)
    if not isolated_by:
        label = PARTLY_OUT if node.get("partly_out") else SERVER_STATUSES[OUT_ELSEWHERE]
        yield line(f"{name} is {label}: {(note and note.get('text')) or node.get('why')}")
        if note and (repair := node.get("repair")):  # `why` has it already
            yield line(repair["text"], indent=4)
        return
    yield line(f"{name} is {isolated_word(node, terms)} {isolated_by}")
    suffix = _FOUND if terms.is_fleet and node.get("by") == POLICY and node.get("reason") else ""
    yield line(f"{node.get('reason') or node.get('why')}{suffix}", indent=4)
    if repair := node.get("repair"):
        yield line(repair["text"], indent=4)
    if repair and repair["stage"] in OUT_OF_SERVICE:
        yield line("it returns on probation after its repair", indent=4)
    elif node.get("disposable"):
        yield line("another server replaces it, so it does not return", indent=4)
    elif node.get("by") != POLICY:
        yield line(f"returns {when(node, 'until')}", indent=4)
    elif node.get("flapping"):
        yield line("only an operator can readmit it, because it has failed again and again", indent=4)
    elif "stays_out" in node:
        yield line(f"IACE {node['stays_out']}", indent=4)
    elif terms.is_fleet:
        yield line(
            "IACE tries it again with real requests after a waiting time, and drains it again if they fail", indent=4
        )
    else:
        yield line("returns on probation after a waiting time, unless a fault is still visible", indent=4)
    if note:
        yield line(f"{note['text']}. {note['to_do']}", indent=4)


def _isolated_by(node: OutFields) -> str:
    """Who has isolated a server, and when; "" for a server that IACE does not hold out of service."""
    since = f" since {when(node, 'since')}" if node.get("since") else ""
    return f"by {actor(node.get('by') or POLICY)}{since}" if node.get("status") in ("isolated", "isolating") else ""
