"""The flags that choose the configuration and the governed system, and the settings that follow from them."""

import argparse
import os
from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from controller.balancers.balancer_flags import BALANCER_FLAGS
from controller.commands import parser as cli
from controller.runtime.data_dir import DATA_DIR
from metrics.shell_text import shell_command

if TYPE_CHECKING:
    from controller.config.loader import Source


def add_governing_options(parser: argparse.ArgumentParser, qecs: argparse._ArgumentGroup) -> None:
    """Add the options that `iace run` and `iace govern` share; `qecs` is the group from `add_plant_options`."""
    cli.add_options(parser, "--dry-run")
    cli.add_options(qecs, "--allow-probes", "--allow-fault-injection")
    cli.add_options(parser, "--report", "--data-dir")
    parser.add_argument("-v", "--verbose", action="count", default=0, help="log more (-vv for everything)")


def add_plant_options(parser: argparse.ArgumentParser) -> argparse._ArgumentGroup:
    """Add the options that choose configuration and plant; returns the group of those that a fleet does not need."""
    qecs = parser.add_argument_group("options for QECS clusters and recordings")
    cli.add_argument(parser, "--config")
    text = """what to govern: a simulated cluster (the default without a load balancer), a real one, a program, servers,
    or a recording"""
    cli.add_argument(qecs, "--plant {embedded,http,program,fleet,replay}", text)
    cli.add_argument(
        qecs, "--from", "recording to replay: a file as `iace backtest` reads it, a run's number, influxdb"
    )
    cli.add_argument(qecs, "--as")
    cli.add_argument(qecs, "--url URL", "address of a QECS cluster, or of Prometheus with --plant program or fleet")
    cli.add_argument(qecs, "--nodes N", "nodes of the simulated cluster (default 50)")
    cli.add_argument(qecs, "--clusters N", "groups of nodes in the simulated cluster (default by its size)")
    cli.add_argument(qecs, "--seed N", "seed of the simulated cluster (default 0)")
    cli.add_argument(parser, "--interval SECONDS", "time between two measurements (default 1)")
    cli.add_balancer_options(parser)
    add_log_option(parser)
    return qecs


def add_log_option(parser: argparse.ArgumentParser) -> None:
    """Add the flag that names an access log to follow."""
    text = """judge servers by the balancer's access log: a file or a quoted pattern, a syslog socket to listen on
    (unix:PATH, udp:HOST:PORT), or an ingress controller (pods:NAMESPACE/SELECTOR); may be repeated"""
    cli.add_argument(parser, "--log SOURCE", text, action="append")


def balancer_overrides(options: argparse.Namespace) -> dict[str, dict[str, object]]:
    """The settings for the flags that name balancers and their logs; empty if none was given."""
    fleet: dict[str, object] = {}
    for kind, addresses in cli.balancers_in(options).items():
        fleet.setdefault("actuator", partial(_actuator, kind, addresses))
    if sources := getattr(options, "log", None):
        fleet["log"] = {"sources": sources}
    return {"plant": {"kind": "fleet"}, "fleet": fleet} if fleet else {}


def _actuator(kind: str, addresses: Sequence[str], settings: Mapping[str, Any]) -> dict[str, object]:
    """The settings of the balancers at these addresses; `settings` are those of the configuration."""
    from controller.balancers.settings import KINDS

    configured = settings.get("fleet", {}).get("actuator", {})
    kind_settings = configured if configured.get("kind") == kind else {}
    return {"kind": kind, **KINDS[kind].govern_all(addresses, kind_settings)}


def balancer_flags(options: argparse.Namespace) -> list[str]:
    """The balancers on the command line, as its arguments."""
    arguments = []
    for kind, addresses in cli.balancers_in(options).items():
        for address in addresses:
            arguments += [BALANCER_FLAGS[kind].flag, address]
    return arguments


def overrides(options: argparse.Namespace) -> dict[str, dict[str, object]]:
    """The settings from the command line; None for flags that were not given."""
    balancer = balancer_overrides(options)
    usual_kind = "fleet" if balancer else "http" if options.url else "replay" if options.source else None
    flags = vars(options)  # not every command has all of them
    plant_flags = ("url", "nodes", "clusters", "seed", "allow_probes", "allow_fault_injection")
    return {
        **balancer,
        "plant": {
            "kind": options.plant or usual_kind,
            "recording": _recording(options),
            "recording_as": options.reading or None,
            **{name: flags.get(name) for name in plant_flags},
        },
        "schedule": {"interval_s": options.interval, "ticks": flags.get("ticks"), "deadline_s": flags.get("deadline")},
        "notify": {"url": flags.get("notify")},
        "log": {"level": (None, "info", "debug")[min(flags.get("verbose", 0), 2)]},
    }


def configured(options: argparse.Namespace) -> Source:
    """Where the configuration comes from, with what the command line sets."""
    from controller.config.loader import Source

    return Source(options.config, overrides(options), os.environ, governs=True)


def _recording(options: argparse.Namespace) -> str | None:
    """The recording to replay; a run's number becomes the path of its telemetry."""
    source: str | None = options.source
    if source is None or not source.isdecimal():
        return source
    from controller.recordings.plant import resolve_source

    return resolve_source(source, getattr(options, "data_dir", DATA_DIR))


def release_command(options: argparse.Namespace) -> str:
    """The command that readmits all servers that this one has drained, in any directory."""
    arguments = balancer_flags(options)
    if not arguments:
        file = configured(options).file
        arguments = ["--config", str(file.absolute())] if file.exists() else []
        arguments += ["--data-dir", str(options.data_dir.absolute())]
    return shell_command("iace", "release", "--all", *arguments)
