"""The flags of `iace release`; its work is in `release.py`, which is slow to import."""

import argparse
import math

from controller.commands import parser as cli


def add_commands(commands: cli.Commands) -> None:
    """Add `iace release`."""
    release = cli.add_command(commands, "release", _release)
    text = "minimum time since the time limit expired (default %(default)s)"
    cli.add_argument(release, "--after DURATION", text, dest="grace_s", default="5m")
    text = "readmit all servers that IACE has isolated, whatever their time limit"
    cli.add_argument(release, "--all", text, dest="grace_s", action="store_const", const=-math.inf)
    text = "readmit servers up to this long before their time limit expires, if no controller governs them"
    cli.add_argument(release, "--before DURATION", text, dest="grace_s", type=lambda text: -cli.duration(text))
    cli.add_argument(release, "--dry-run", "show what would be done, and change nothing")
    text = "first stop a running IACE, which would isolate the servers again; none can start for two minutes"
    cli.add_argument(release, "--take-over", text)
    cli.add_balancer_options(release, "the load balancer, such as {}; can be repeated", every_kind=True)
    text = "the program that controls the balancer, as in fleet.actuator.command: '/etc/iace/nginx.py /etc/nginx/shop'"
    cli.add_argument(release, "--program COMMAND", text)
    cli.add_options(release, "--config", "--data-dir")
    release.set_defaults(data_dir=None)


def _release(options: argparse.Namespace) -> int:
    """Readmit servers that IACE has isolated, after it has stopped.

    Readmit the servers that a stopped IACE has left isolated: all of them with --all, otherwise only those whose time
    limit has expired. Servers that an operator has drained stay drained. Name the load balancer with a flag, or in the
    configuration. While IACE runs, use `iace restore` instead.

    For a QECS cluster, roll back the parameters of a trial that was open when IACE ended.

    Examples:
      iace release --dry-run      # isolated servers, with their time limits
      iace release --all --haproxy /run/haproxy/admin.sock
    """
    from controller.commands.release import release

    return release(options)
