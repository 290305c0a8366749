"""The commands that ask or control a running daemon, such as `iace status`, `explain`, `isolate` and `approve`.

All commands that talk to a daemon use `client_of`, `show` and `refused`.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from http import HTTPStatus
from importlib import import_module
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from controller.commands import parser as cli
from controller.system.terminal import wrapped
from metrics.errors import ConfigInvalidError, PlantUnavailableError
from metrics.kpi import EVERY_KPI
from metrics.shell_text import harmless

if TYPE_CHECKING:
    from controller.system.endpoint import Token
    from controller.views.api.client import ApiClient

FINDING, USAGE = 1, 2
NODES_SHOWN = 30
REPORTS_MAX = 20  # services in one report
RUN_FAILED = "IaceRunFailed"  # the alert about a run, which no daemon can answer for
OUT_ELSEWHERE = "out, not by us"
# How a fleet's statuses are displayed, where that differs from the API.
SERVER_STATUSES = {"healthy": "in service", "suspect": "looks bad", "reduced": "lower weight", "unseen": "no data"}
SERVER_STATUSES |= {OUT_ELSEWHERE: "out of service"}
# The same values as in the API's `NodesQuery` and `ProposalsQuery`, which are slow to import.
NODE_STATUSES = ("out", "healthy", "suspect", "isolating", "isolated", "reduced", "probation", "unseen", OUT_ELSEWHERE)
PROPOSAL_STATUSES = ("proposed", "approved", "rejected", "expired", "applied", "verified", "rolled_back")


def add_commands(commands: cli.Commands) -> None:
    """Add the commands of this module."""
    _add_questions(commands)

    summary = "drain a server for a while, if enough others stay in service"
    isolate = _add_control(commands, "isolate", summary, _send("control/isolate", "node", "for_s"), "node")
    cli.add_argument(isolate, "--for", "for how long (default 15m, the setting isolation.ttl_s)")
    summary = "readmit an isolated server now, or restore its weight"
    _add_control(commands, "restore", summary, _send("control/restore", "node"), "node")

    exempt = _add_control(commands, "exempt", "protect a server from isolation for a while", _exempt, "node")
    cli.add_argument(
        exempt, "--kind {veto,maintenance}", "maintenance also ignores its measurements (default veto)", default="veto"
    )
    end = exempt.add_mutually_exclusive_group(required=True)
    cli.add_argument(end, "--for", "for how long, e.g. 2h")
    cli.add_argument(end, "--end", "end the exemption now")
    cli.add_argument(exempt, "--in DURATION", "delay before it begins (default none)", dest="in_s")

    summary = "isolate and readmit no server for a while, in one service or in all"
    pause = _add_control(commands, "pause", summary, _send("control/pause", "for_s", "service"), "service")
    cli.add_argument(pause, "--for", "e.g. 30m", required=True)
    _add_control(commands, "resume", "end a pause early", _send("control/resume", "service"), "service")
    summary = "hand over to another controller that shares the journal"
    _add_control(commands, "step-down", summary, _send("control/step-down"))
    summary = "read the configuration again; an invalid one is refused"
    _add_control(commands, "reload", summary, _send("control/reload"))
    safe_mode = cli.add_group(commands, "safe-mode", "end SAFE_MODE, in which IACE only observes")
    _add_control(safe_mode, "clear", "leave SAFE_MODE, once its cause has been fixed", _send("control/safe-mode/clear"))

    summary = "list the isolations that wait for approval, or approve one"
    approve = _add_control(commands, "approve", summary, _approve, reason="approved")
    cli.add_argument(
        approve, "node SERVER", "server to isolate, or zone to leave; without it, list all requests", nargs="?"
    )
    summary = "announce a deployment, so that the servers it starts are not isolated"
    start = _send("control/deployment", "service", "for_s")
    started = _add_control(commands, "deploy-started", summary, start, reason="deployment")
    cli.add_argument(started, "service", "service to be deployed", nargs=None)
    cli.add_argument(started, "--for", "maximum duration", required=True)
    end_ = _send("control/deployment/end", "service")
    ended = _add_control(commands, "deploy-ended", "end an announced deployment early", end_, reason="deployment")
    cli.add_argument(ended, "service", "service that was deployed", nargs=None)

    _add_report(commands)

    actions = cli.add_group(commands, "proposals", "list, show, approve or reject improvement proposals")
    listed = cli.add_command(actions, "list", _proposals)
    status = f"only proposals with this status: {'; '.join(PROPOSAL_STATUSES)}"
    cli.add_argument(listed, "--status STATUS", status, choices=("", *PROPOSAL_STATUSES))
    cli.add_options(listed, *cli.API_OPTIONS)
    _add_control(actions, "new", "write a report and new proposals now, ahead of schedule", _send("proposals"))
    cli.add_command(actions, "show", _proposal, "proposal", *cli.API_OPTIONS)
    proof = cli.add_command(actions, "verify", _verify)
    cli.add_argument(proof, "files FILE", "the proposal as JSON, from the report or from the API", nargs="+")
    cli.add_options(proof, "--run", "--data-dir")
    for verb in ("approve", "reject"):
        _add_control(actions, verb, f"{verb} a proposal", _decide, "proposal").set_defaults(decision=verb)


def _add_report(commands: cli.Commands) -> None:
    """Add `iace report`."""
    report = cli.add_command(commands, "report", _report)
    default = f"default all, or the first {REPORTS_MAX}, those with a problem first"
    service = report.add_mutually_exclusive_group()
    cli.add_argument(service, "name SERVICE", f"service to report on ({default})", nargs="?")
    cli.add_argument(service, "--service SERVICE", "the same as an option")
    cli.add_argument(report, "--last DURATION", "default 7d", default="7d")
    cli.add_options(report, *cli.API_OPTIONS)


def _add_questions(commands: cli.Commands) -> None:
    """Add the commands that change nothing."""
    status = cli.add_command(commands, "status", _status)
    cli.add_argument(status, "service", "only this service, with its servers")
    cli.add_options(status, *cli.API_OPTIONS, "--data-dir")

    nodes = cli.add_command(commands, "nodes", _nodes)
    text = "only servers with this status: in-service, looks-bad, lower-weight, no-data, or by the API's names: "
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

    watch = cli.add_command(commands, "watch", _watch)
    cli.add_argument(watch, "--ticks N", "stop after N measurements (default never)", type=cli.count)
    cli.add_options(watch, *cli.API_OPTIONS)

    explain = cli.add_command(commands, "explain", _explain)
    names = (
        "name of a server, service, group, metric (error_ratio), alert (IaceStorm) or proposal, an event's number, or "
        "a term of QECS (HARU, CAF, I_eff, gravity well)"
    )
    cli.suggest(cli.add_argument(explain, "subject SUBJECT", names, type=cli.name), tuple(EVERY_KPI))
    cli.add_argument(explain, "words WORD", "further words of a term", nargs="*")
    cli.add_options(explain, *cli.API_OPTIONS, "--data-dir")


def _node_status(text: str) -> str:
    """The API's name for a status, which may be written as `iace nodes` displays it."""
    names = {label: status for status, label in SERVER_STATUSES.items()} | {"out of service": "out"}
    return names.get(text.replace("-", " "), text)


def _add_control(
    commands: cli.Commands,
    name: str,
    summary: str,
    function: cli.Command,
    *options: str,
    reason: str = "no reason given",
) -> argparse.ArgumentParser:
    """Add a command that needs an operator's token; `reason` is recorded if the operator gives none."""
    description = (
        f"{summary[0].upper()}{summary[1:]}. Run it as the user of `iace govern`, or with an operator's token."
    )
    parser = cli.add_command(commands, name, function, *options, summary=summary, description=description)
    reason_help = "why you do this; it is recorded in the journal with your name"
    cli.add_argument(parser, "--reason TEXT", reason_help, default=reason)
    cli.add_options(parser, *cli.API_OPTIONS)
    return parser


def client_of(options: argparse.Namespace) -> ApiClient:
    """Create the API client from the options; `ConfigInvalidError` for a wrong address or token file."""
    from controller.views.api.client import ApiClient

    return ApiClient(options.api or os.environ.get("IACE_API", "").strip() or _configured_url(), token_of(options))


def _configured_url() -> str:
    """The API address in the configuration of this directory, or the default address."""
    from controller.config.loader import load
    from controller.views.api.client import DEFAULT_URL

    try:
        api = load().api
    except ConfigInvalidError:  # a daemon may still run with the configuration from before
        sys.stderr.write(f"iace: the configuration is invalid (iace config check), so this asks {DEFAULT_URL}\n")
        return DEFAULT_URL
    host = {"0.0.0.0": "127.0.0.1", "::": "::1"}.get(api.host, api.host)  # noqa: S104 - compared, not bound
    return api.url_at(host, api.port) if api.port else DEFAULT_URL


def token_of(options: argparse.Namespace) -> Token | None:
    """The token from the options or the environment, if any; `ConfigInvalidError` if its file cannot be used."""
    if options.token_file is None:
        return os.environ.get("IACE_TOKEN", "").strip() or None
    from controller.config.loader import renewed_secret

    return renewed_secret("--token-file", options.token_file)


def show(options: argparse.Namespace, document: object, view: str, *values: object) -> int:
    """Print an answer to standard output, as JSON or as text; returns exit code 0.

    `view` is the function that formats the text, such as "tables.nodes", and `values` are its arguments, by default the
    document. Its module is slow to import, so that is only done for text.
    """
    if options.format == "json":
        return cli.output(json.dumps(document, ensure_ascii=False) + "\n")
    from controller.views.report import progress

    module, _, function = view.partition(".")
    text = getattr(import_module(f"controller.commands.{module}"), function)(*(values or (document,)))
    progress.rich_console(sys.stdout).print(text, crop=False)
    return 0


def refused(options: argparse.Namespace, refusal: Any) -> int:  # noqa: ANN401 - its module is imported only when needed
    """Print the refusal of a daemon, an `ApiRefusedError`, without the name of a guard; returns the exit code."""
    from controller.views.report.event_text import refused_command

    if getattr(options, "format", "text") == "json":
        sys.stdout.write(json.dumps(refusal.answer, ensure_ascii=False) + "\n")
    text = refused_command(str(refusal))
    if str(refusal).startswith("guard budget_"):
        text += ". Readmit another server first (iace status), or raise this limit"
    sys.stderr.write(f"iace: {'' if refusal.status == HTTPStatus.NOT_FOUND else 'refused: '}{text}\n")
    return USAGE if refusal.status == HTTPStatus.UNPROCESSABLE_ENTITY else FINDING


def _status(options: argparse.Namespace) -> int:
    """Show which servers are out of service, what is wrong, and what to do now.

    Show the state of a running daemon: the servers that are out of service, with the reason; everything that is wrong,
    and since when; what to do now; and the latest events.
    """
    client = client_of(options)
    try:
        if options.service is not None:
            return show(options, client.get("api", "services", options.service)["data"], "answers.one_service")
        return show(options, client.get("api", "control", "state")["data"], "answers.status")
    except PlantUnavailableError:
        _print_end(options, client)
        raise


def _print_end(options: argparse.Namespace, client: ApiClient) -> None:
    """Print how the daemon ended, from its files, if it should run on this machine."""
    from controller.commands.release import daemon_end, still_drained
    from controller.views.api.auth import is_loopback

    if is_loopback(urlsplit(client.url).hostname or ""):
        lines = [*daemon_end(options.data_dir), *still_drained(options.data_dir)]
        sys.stderr.writelines(f"{wrapped(harmless(line))}\n" for line in lines)


def _nodes(options: argparse.Namespace) -> int:
    """Show the status of each server with its reason, the worst first."""
    client = client_of(options)
    filters = {key: getattr(options, key) for key in ("status", "cluster", "service", "limit")}
    answer = client.get("api", "nodes", **filters)
    return show(options, answer, "tables.nodes", answer["nodes"], answer["total"], answer.get("system", ""))


def _clusters(options: argparse.Namespace) -> int:
    """List the groups of servers, the worst first."""
    answer = client_of(options).get("api", "clusters")
    return show(options, answer["clusters"], "tables.clusters", answer["clusters"], answer["system"])


def _watch(options: argparse.Namespace) -> int:
    """Show every measurement of a running daemon, live or as one line each."""
    from controller.commands.answers import watch

    return watch(client_of(options), ticks=options.ticks, as_json=options.format == "json")


def _explain(options: argparse.Namespace) -> int:
    """Explain why a server is in service or not; also a service, an alert or an event.

    Explain why a server is in service or isolated; the state of a service, a group or a metric; what an alert means and
    what to do now; what a proposal waits for; or why an event happened. For a term of QECS: what it is, its values and
    limits now, and what IACE last did about it.

    Examples:
      iace explain shop/web3
      iace explain shop
      iace explain HARU
    """
    from controller.views.api.client import ApiRefusedError

    options.subject = " ".join([options.subject, *options.words])
    if options.subject == RUN_FAILED and _print_run(options):
        return 0
    client = client_of(options)
    try:
        answer = client.get("api", "explain", options.subject)["data"]
    except PlantUnavailableError:
        if options.format == "text":  # the meaning of an alert, as no daemon can say whether it is active
            from controller.commands.answers import in_general

            sys.stdout.writelines(f"{wrapped(harmless(line))}\n" for line in in_general(options.subject))
        _print_end(options, client)
        raise
    except ApiRefusedError as refusal:
        code = refused(options, refusal)
        meant = list(refusal.answer.get("suggestions") or ())
        if refusal.status == HTTPStatus.NOT_FOUND and not meant:
            sys.stderr.write("iace: for valid names see iace nodes, iace clusters and iace proposals list\n")
        if options.format == "text" and len(meant) == 1:
            show(options, client.get("api", "explain", meant[0])["data"], "answers.explanation")
        return code
    explained = answer if options.format == "json" else _in_context(answer, client)
    return show(options, answer, "answers.explanation", explained)


def _print_run(options: argparse.Namespace) -> bool:
    """Print how the latest run ended, which only its files show; returns whether there is one."""
    from controller.commands.release import run_end

    lines = run_end(options.data_dir)
    if lines and options.format == "json":
        lines = [json.dumps({"subject": RUN_FAILED, "lines": lines}, ensure_ascii=False)]
    sys.stdout.writelines(f"{wrapped(harmless(line))}\n" for line in lines)
    return bool(lines)


def _in_context(answer: Mapping[str, Any], client: ApiClient) -> Mapping[str, Any]:
    """Add what concerns all servers of a service, without which one of them could look healthy.

    That is a lost connection, or a problem that they share: each looks healthy then, because its peers are as bad. Such
    a problem names no single server as the worst.
    """
    node = answer.get("node") or {}
    if answer.get("system") != "fleet" or not node:
        return answer
    from controller.commands.answers import outdated

    state = client.get("api", "control", "state")["data"]
    if state.get("connected") is False:
        return {**answer, "outdated": outdated(state)}
    is_only_service = state.get("service_counts", {}).get("total") == 1
    is_compared = node.get("status") not in ("healthy", "unseen")  # it may be the only server
    for service in state.get("services") or ():
        has_node = is_only_service or str(node["node"]).startswith(f"{service['service']}/")
        is_shared = not service.get("worst_nodes") or service.get("nodes") == 1
        if has_node and not is_compared and service.get("problem") and is_shared:
            return {**answer, "service_problem": service}
    return answer


def _send(route: str, *fields: str) -> cli.Command:
    """A function that sends a command to this route of the API, with these options in its body."""
    return lambda options: _post(options, route.split("/"), {field: getattr(options, field) for field in fields})


def _post(options: argparse.Namespace, path: Sequence[str], body: Mapping[str, Any]) -> int:
    """Send a command, and print its effect."""
    import uuid

    answer = client_of(options).post("api", *path, body={**body, "reason": options.reason}, key=str(uuid.uuid4()))
    event = "" if answer["seq"] is None else f" (journal event {answer['seq']})"
    return show(options, answer, "tables.printable", f"{answer['text']}{event}")


def _exempt(options: argparse.Namespace) -> int:
    if options.end:
        return _send("control/exempt/end", "node")(options)
    return _send("control/exempt", "node", "kind", "for_s", "in_s")(options)


def _approve(options: argparse.Namespace) -> int:
    if options.node is not None:
        return _send("control/approve", "node")(options)
    return show(options, client_of(options).get("api", "approvals")["approvals"], "tables.approvals")


def _report(options: argparse.Namespace) -> int:
    """Show what IACE did, or would have done, in a service.

    Show for each service which servers IACE isolated, which it would have isolated if it had been allowed to act, how
    many bad requests that would have avoided, and whether a healthy server was among them.
    """
    client = client_of(options)
    problems = {service["service"]: service.get("problem") for service in client.get("api", "services")["services"]}
    chosen = options.name if options.service is None else options.service
    names = list(problems) if chosen is None else [chosen]
    documents = [
        {**client.get("api", "report", service=name, last_s=options.last)["data"], "problem": problems.get(name)}
        for name in names[:REPORTS_MAX]
    ]
    answer = documents if chosen is None else documents[0]
    return show(options, answer, "tables.reports", documents, len(names))


def _proposals(options: argparse.Namespace) -> int:
    """List the proposals, the newest first."""
    answer = client_of(options).get("api", "proposals", status=options.status)["proposals"]
    return show(options, answer, "tables.proposals")


def _proposal(options: argparse.Namespace) -> int:
    """Show one proposal in full."""
    answer = client_of(options).get("api", "proposals", options.proposal)["proposal"]
    return show(options, answer, "tables.proposal")


def _decide(options: argparse.Namespace) -> int:
    return _post(options, ("proposals", options.proposal, options.decision), {})


def _verify(options: argparse.Namespace) -> int:
    """Prove from the journal, offline, that a proposal is genuine.

    Compare a proposal's id and SHA-256 with the journal's events and check the journal's chain. Exit code 65 if they
    differ. Needs no running daemon.
    """
    from controller.cluster.proposals.builder import load, prove
    from controller.loop.leadership.journal_access import open_stored
    from controller.system.data_dir import journal_path

    documents = [load(file) for file in options.files]
    with closing(open_stored(journal_path(options.data_dir, options.run))) as journal:
        for proven in (prove(document, journal) for document in documents):
            sys.stdout.write(
                f"{proven.id}: written at event {proven.seq} ({proven.hash}), {proven.at}, "
                f"SHA-256 {proven.sha256}; anchored at event {proven.anchor}; {proven.events} events, chain whole\n"
            )
    return 0
