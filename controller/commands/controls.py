"""The commands that control a running daemon, such as `iace isolate`, `pause` and `approve`."""

import argparse
from collections.abc import Mapping, Sequence

from controller.commands import parser as cli
from controller.commands.client import client_of, show


def add_commands(commands: cli.Commands) -> None:
    """Add the commands of this module."""
    summary = "drain a server for a while, if enough others stay in service"
    isolate = add_control(commands, "isolate", summary, send("control/isolate", "node", "for_s"), "node")
    cli.add_argument(isolate, "--for", "for how long (default 15m, the setting isolation.ttl_s)")
    summary = "readmit an isolated server now, or restore its weight"
    add_control(commands, "restore", summary, send("control/restore", "node"), "node")
    summary = "drain a server, and run its repair program"
    repair = add_control(commands, "repair", summary, send("control/repair", "node", "step"), "node")
    cli.add_argument(repair, "--step N", "number of the repair step, starting at 1 (default the next one)", type=int)

    exempt = add_control(commands, "exempt", "protect a server from isolation for a while", _exempt, "node")
    cli.add_argument(
        exempt, "--kind {veto,maintenance}", "maintenance also ignores its measurements (default veto)", default="veto"
    )
    end = exempt.add_mutually_exclusive_group(required=True)
    cli.add_argument(end, "--for", "for how long, e.g. 2h")
    cli.add_argument(end, "--end", "end the exemption now")
    cli.add_argument(exempt, "--in DURATION", "delay before it begins (default none)", dest="in_s")

    summary = "isolate and readmit no server for a while, in one service or in all"
    pause = add_control(commands, "pause", summary, send("control/pause", "for_s", "service"), "service")
    cli.add_argument(pause, "--for", "e.g. 30m", required=True)
    add_control(commands, "resume", "end a pause early", send("control/resume", "service"), "service")
    summary = "hand over to another controller that shares the journal"
    add_control(commands, "step-down", summary, send("control/step-down"))
    summary = "read the configuration again; an invalid one is refused"
    add_control(commands, "reload", summary, send("control/reload"))
    safe_mode = cli.add_group(commands, "safe-mode", "end SAFE_MODE, in which IACE only observes")
    add_control(safe_mode, "clear", "leave SAFE_MODE, once its cause has been fixed", send("control/safe-mode/clear"))

    summary = "list the isolations and repairs that wait for approval, or approve one"
    approve = add_control(commands, "approve", summary, _approve, reason="approved")
    cli.add_argument(
        approve,
        "node SERVER",
        "server to drain or repair, zone to leave, or slow service to accept; without it, list all requests",
        nargs="?",
    )
    summary = "announce a deployment, so that the servers it starts are not isolated"
    start = send("control/deployment", "service", "for_s")
    started = add_control(commands, "deploy-started", summary, start, reason="deployment")
    cli.add_argument(started, "service", "service to be deployed", nargs=None)
    cli.add_argument(started, "--for", "maximum duration", required=True)
    end_ = send("control/deployment/end", "service")
    ended = add_control(commands, "deploy-ended", "end an announced deployment early", end_, reason="deployment")
    cli.add_argument(ended, "service", "service that was deployed", nargs=None)


def add_control(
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


def send(route: str, *fields: str) -> cli.Command:
    """A function that sends a command to this route of the API, with these options in its body."""
    return lambda options: post(options, route.split("/"), {field: getattr(options, field) for field in fields})


def post(options: argparse.Namespace, path: Sequence[str], body: Mapping[str, object]) -> int:
    """Send a command, and print its effect."""
    import uuid

    answer = client_of(options).post("api", *path, body={**body, "reason": options.reason}, key=str(uuid.uuid4()))
    event = "" if answer["seq"] is None else f" (journal event {answer['seq']})"
    return show(options, answer, "tables.printable", f"{answer['text']}{event}")


def _exempt(options: argparse.Namespace) -> int:
    if options.end:
        return send("control/exempt/end", "node")(options)
    return send("control/exempt", "node", "kind", "for_s", "in_s")(options)


def _approve(options: argparse.Namespace) -> int:
    if options.node is not None:
        return send("control/approve", "node")(options)
    return show(options, client_of(options).get("api", "approvals")["approvals"], "tables.approvals")
