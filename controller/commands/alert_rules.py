"""`iace alert-rules` writes the rules for Prometheus."""

import argparse

from controller.commands import parser as cli


def add_commands(commands: cli.Commands) -> None:
    """Add `iace alert-rules`."""
    command = cli.add_command(commands, "alert-rules", _alert_rules)
    cli.add_argument(command, "directory DIR", "where to write them; it is created if it is missing")
    runbooks = "address of your own copy of docs/runbooks, for the alerts' links (default: the controller's API)"
    cli.add_argument(command, "--runbooks ADDRESS", runbooks, default="")


def _alert_rules(options: argparse.Namespace) -> int:
    """Write the alerting and recording rules for Prometheus.

    Write the rules of this version into a directory, and print the names of the files. List them under `rule_files` in
    Prometheus' configuration, and write them again after an upgrade.

    Examples:
      iace alert-rules /etc/prometheus/iace
      iace alert-rules rules --runbooks https://wiki.example/iace
    """
    from controller.views.alerting.rule_files import write_rules

    return cli.output("".join(f"{path}\n" for path in write_rules(options.directory, options.runbooks)))
