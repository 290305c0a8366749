"""The commands that ask a running daemon and change nothing, such as `iace status`, `nodes` and `explain`."""

import argparse
import json
import sys
from http import HTTPStatus
from typing import TYPE_CHECKING, cast
from urllib.parse import urlsplit

from controller.commands import parser as cli
from controller.commands.client import client_of, refused, show
from controller.commands.status_names import NODE_STATUSES, SERVER_STATUSES
from controller.runtime.system_names import PROGRAM
from controller.runtime.terminal import wrapped
from metrics.errors import PlantUnavailableError
from metrics.kpi import EVERY_KPI
from metrics.shell_text import harmless

if TYPE_CHECKING:
    from controller.views.answers.explanation import ShownExplanation
    from controller.views.answers.servers import ClustersAnswer, NodesAnswer
    from controller.views.answers.status import StateFields
    from controller.views.api.client import ApiClient


NODES_SHOWN = 30
ANOMALIES_SHOWN = 20
RUN_FAILED = "IaceRunFailed"  # the alert about a run, which no daemon can answer for


def add_commands(commands: cli.Commands) -> None:
    """Add the commands that change nothing."""
    status = cli.add_command(commands, "status", _status)
    cli.add_argument(status, "service", "only this service, with its servers")
    cli.add_options(status, *cli.API_OPTIONS)

    nodes = cli.add_command(commands, "nodes", _nodes)
    text = (
        "only servers with this status: in-service, looks-bad, drained, lower-weight, no-data, or by the API's names: "
    )
    cli.add_argument(
        nodes, "--status STATUS", text + "; ".join(NODE_STATUSES), type=_node_status, choices=("", *NODE_STATUSES)
    )
    group = "only servers of this group or cluster"
    nodes.add_argument("--cluster", "--group", type=cli.name, metavar="NAME", help=group)
    cli.add_argument(nodes, "--service NAME", "only servers of this service", type=cli.name)
    limit = "number of servers to show (default %(default)s)"
    cli.add_argument(nodes, "--limit N", limit, type=cli.count, default=NODES_SHOWN)
    cli.add_options(nodes, *cli.API_OPTIONS)

    cli.add_command(commands, "clusters", _clusters, *cli.API_OPTIONS)

    anomalies = cli.add_command(commands, "anomalies", _anomalies)
    kpi = cli.add_argument(anomalies, "--kpi NAME", "only anomalies of this KPI", type=cli.name)
    cli.suggest(kpi, tuple(EVERY_KPI))
    cli.add_argument(anomalies, "--node SERVER", "only anomalies of this node")
    cli.add_argument(anomalies, "--severity {warning,critical}", "only anomalies of this severity")
    cli.add_argument(anomalies, "--last DURATION", "only anomalies of the last 15m, 2h, ...", dest="last_s")
    limit = "number of anomalies to show (default %(default)s)"
    cli.add_argument(anomalies, "--limit N", limit, type=cli.count, default=ANOMALIES_SHOWN)
    cli.add_options(anomalies, *cli.API_OPTIONS)

    watch = cli.add_command(commands, "watch", _watch)
    cli.add_argument(watch, "--ticks N", "stop after N measurements (default never)", type=cli.count)
    cli.add_options(watch, *cli.API_OPTIONS)

    explain = cli.add_command(commands, "explain", _explain)
    names = (
        "name of a server, service, group, metric (error_ratio), parameter, alert (IaceStorm) or proposal, an event's "
        "number, or a term of QECS (HARU, CAF, I_eff, gravity well)"
    )
    cli.suggest(cli.add_argument(explain, "subject SUBJECT", names, type=cli.name), tuple(EVERY_KPI))
    cli.add_argument(explain, "words WORD", "further words of a term", nargs="*")
    at = "explain a server at this time, without a daemon: 03:12 (UTC), 03:12+01:00, 'yesterday 23:40', '2h ago'"
    cli.add_argument(explain, "--at TIME", at, type=cli.period)
    cli.add_argument(explain, "--save FILE", "with --at: write the counts of the ten minutes before, to replay them")
    cli.add_argument(explain, "--config", "with --save: the settings to use if none were recorded for that time")
    cli.add_argument(explain, "--run", "with --at: the number of an `iace run`, or govern (default by the time)")
    cli.add_options(explain, *cli.API_OPTIONS)


def _node_status(text: str) -> str:
    """The API's name for a status, which may be written as `iace nodes` displays it."""
    names = {label: status for status, label in SERVER_STATUSES.items()} | {"out of service": "out"}
    return names.get(text.replace("-", " "), text)


def _status(options: argparse.Namespace) -> int:
    """Show which servers are out of service, what is wrong, and what to do now.

    Show the state of a running daemon: the servers that are out of service, with the reason; everything that is wrong,
    and since when; what to do now; and the latest events.
    """
    client = client_of(options)
    try:
        if options.service is not None:
            return show(options, client.get("api", "services", options.service)["data"], "screens.services.one_service")
        return show(options, client.get("api", "control", "state")["data"], "screens.status.status")
    except PlantUnavailableError:
        print_end(options, client)
        raise


def print_end(options: argparse.Namespace, client: ApiClient) -> None:
    """Print how the daemon ended, from its files, if it should run on this machine and has not answered."""
    from controller.commands.release import daemon_end, still_drained, still_on_trial
    from controller.views.api.auth import is_loopback

    if not client.has_answered and is_loopback(urlsplit(client.url).hostname or ""):
        lines = [*daemon_end(options.data_dir), *still_drained(options.data_dir), *still_on_trial(options.data_dir)]
        sys.stderr.writelines(f"{wrapped(harmless(line))}\n" for line in lines)


def _nodes(options: argparse.Namespace) -> int:
    """Show the status of each server with its reason, the worst first.

    Behind a load balancer, each server has its requests a second, its share of errors, its mean response time, and the
    part of its configured weight that it has now. A question mark means that no source shows that figure.
    """
    client = client_of(options)
    filters = {key: getattr(options, key) for key in ("status", "cluster", "service", "limit")}
    answer = cast("NodesAnswer", client.get("api", "nodes", **filters))
    view = "screens.server_table.server_table"
    return show(options, answer, view, answer["nodes"], answer["total"], answer.get("system", ""))


def _clusters(options: argparse.Namespace) -> int:
    """List the groups of servers, the worst first."""
    answer = cast("ClustersAnswer", client_of(options).get("api", "clusters"))
    return show(options, answer["clusters"], "tables.clusters", answer["clusters"], answer["system"])


def _anomalies(options: argparse.Namespace) -> int:
    """List the unusual values that a running daemon has found, the newest first."""
    filters = {key: getattr(options, key) for key in ("kpi", "node", "severity", "last_s", "limit")}
    return show(options, client_of(options).get("api", "anomalies", **filters), "tables.anomalies")


def _watch(options: argparse.Namespace) -> int:
    """Show every measurement of a running daemon, live or as one line each.

    Servers behind a load balancer have the figures of `iace nodes`. If the daemon goes away, say so and wait for it:
    without a limit, or with --ticks for two minutes.
    """
    from controller.commands.screens.watch import watch

    return watch(client_of(options), ticks=options.ticks, as_json=options.format == "json")


def _explain(options: argparse.Namespace) -> int:
    """Explain why a server is in service or not; also a service, an alert or an event.

    Explain why a server is in service or isolated; the state of a service, a group or a metric; what an alert means and
    what to do now; what a proposal waits for; or why an event happened. For a parameter: its value, yours, its
    trials, and why IACE holds back. For a term of QECS: what it is, its values and limits now, and what IACE last did
    about it.

    With --at, explain from the data directory what IACE did with a server at a past time: why, what refused, and what
    followed.

    Examples:
      iace explain shop/web3
      iace explain web3 --at 03:12
      iace explain shop
      iace explain HARU
    """
    options.subject = " ".join([options.subject, *options.words])
    if options.at is not None:
        from controller.commands.past import explain_past

        return explain_past(options)
    if options.run is not None or options.save is not None:
        return cli.usage_error("explain", "--run and --save need --at TIME, such as --at 03:12 or --at now")
    return _explain_present(options)


def _explain_present(options: argparse.Namespace) -> int:
    """Ask the daemon about the subject."""
    from controller.views.api.client import ApiRefusedError

    if options.subject == RUN_FAILED and _print_run(options):
        return 0
    client = client_of(options)
    try:
        answer: ShownExplanation = client.get("api", "explain", options.subject)["data"]
    except PlantUnavailableError:
        if options.format == "text":  # the meaning of an alert, as no daemon can say whether it is active
            from controller.commands.screens.problems import in_general

            sys.stdout.writelines(f"{wrapped(harmless(line))}\n" for line in in_general(options.subject))
        print_end(options, client)
        raise
    except ApiRefusedError as refusal:
        code = refused(options, refusal)
        meant = list(refusal.answer.get("suggestions") or ())
        if refusal.status == HTTPStatus.NOT_FOUND and not meant:
            sys.stderr.write(f"iace: {_valid_names(client)}\n")
        if options.format == "text" and len(meant) == 1:
            show(options, client.get("api", "explain", meant[0])["data"], "screens.explanation.explanation")
        return code
    explained = answer if options.format == "json" else _in_context(answer, client)
    return show(options, answer, "screens.explanation.explanation", explained)


def _valid_names(client: ApiClient) -> str:
    """Say which subjects `iace explain` knows."""
    state: StateFields = client.get("api", "control", "state")["data"]
    if state.get("system") == PROGRAM:
        return "name one of your KPIs or parameters, an alert, or a proposal of iace proposals list"
    return "for valid names see iace nodes, iace clusters and iace proposals list"


def _print_run(options: argparse.Namespace) -> bool:
    """Print how the latest run ended, which only its files show; returns whether there is one."""
    from controller.commands.release import run_end

    lines = run_end(options.data_dir)
    if lines and options.format == "json":
        lines = [json.dumps({"subject": RUN_FAILED, "lines": lines}, ensure_ascii=False)]
    sys.stdout.writelines(f"{wrapped(harmless(line))}\n" for line in lines)
    return bool(lines)


def _in_context(answer: ShownExplanation, client: ApiClient) -> ShownExplanation:
    """Add what concerns all servers of a service, without which one of them could look healthy.

    That is a lost connection, or a problem that they share: each looks healthy then, because its peers are as bad. Such
    a problem names no single server as the worst.
    """
    node = answer.get("node")
    if not answer.get("outdated") and (answer.get("system") != "fleet" or not node):
        return answer
    from controller.commands.screens.status import is_outdated, outdated

    state: StateFields = client.get("api", "control", "state")["data"]
    if is_outdated(state):
        return {**answer, "outdated": outdated(state)}
    if answer.get("outdated") or node is None:  # the measurements have not begun yet, or are back since this answer
        return answer
    counts = state.get("service_counts")
    is_only_service = counts is not None and counts.get("total") == 1
    is_compared = node.get("status") not in ("healthy", "unseen")  # it may be the only server
    for service in state.get("services") or ():
        has_node = is_only_service or str(node["node"]).startswith(f"{service['service']}/")
        is_shared = not service.get("worst_nodes") or service.get("nodes") == 1
        if has_node and not is_compared and service.get("problem") and is_shared:
            return {**answer, "service_problem": service}
    return answer
