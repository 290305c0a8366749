"""`iace config` checks and shows the configuration."""

import argparse
import os
import sys

from controller.commands import parser as cli
from controller.commands.plant_options import add_plant_options, configured


def add_commands(commands: cli.Commands) -> None:
    """Add `iace config`."""
    actions = cli.add_group(commands, "config", "check or show the configuration")
    add_plant_options(cli.add_command(actions, "check", _check_config))
    show = cli.add_command(actions, "show", _show_config)
    add_plant_options(show)
    cli.add_argument(show, "--all", "for servers, also print the settings of QECS clusters that are not set")


def _check_config(options: argparse.Namespace) -> int:
    """Validate the configuration and list every problem."""
    from controller.config.repair_warnings import repair_warnings
    from controller.config.response_times import WITHOUT_RESPONSE_TIMES, lacks_response_times
    from controller.views.alerting.delivery import check_url

    config = configured(options).load()
    check_url(config.notify)
    if lacks_response_times(config):
        sys.stderr.write(f"warning: {WITHOUT_RESPONSE_TIMES}\n")
    for warning in repair_warnings(config, os.environ):
        sys.stderr.write(f"warning: {warning}\n")
    return cli.output("the configuration is valid\n")


def _show_config(options: argparse.Namespace) -> int:
    """Print the effective configuration."""
    from controller.config import loader as configuration

    return cli.output(configuration.effective(configured(options).load(), complete=options.all))
