"""`iace govern` governs a plant until it is stopped."""

import argparse
import sys

from controller.commands import parser as cli
from controller.commands.plant_options import add_governing_options, add_plant_options, configured, release_command
from metrics.shell_text import shell_command


def add_commands(commands: cli.Commands) -> None:
    """Add `iace govern`."""
    govern = cli.add_command(commands, "govern", _govern)
    qecs = add_plant_options(govern)
    take_over = "if another IACE governs these servers, replace it now instead of waiting for its end"
    cli.add_argument(govern, "--take-over", take_over)
    cli.add_argument(govern, "--no-api", "do not serve the HTTP API")
    text = "send problems to this webhook, such as Slack's, or Apprise URL, such as mailto://; see iace notify"
    cli.add_argument(govern, "--notify URL", text)
    add_governing_options(govern, qecs)


def _govern(options: argparse.Namespace) -> int:
    """Isolate bad servers and readmit them after their recovery, until stopped.

    Check the measurements, then compare every server with its peers, isolate bad ones, and readmit them after their
    recovery. Heal a cluster, or a program that iace.toml describes, by its parameters. Serves the HTTP API and /metrics
    on port 8470, or on that in the variable IACE_API__PORT. After a stop or a crash it continues where it left off.
    Without a load balancer or a configuration, it governs a simulated cluster.

    Examples:
      iace govern --haproxy /run/haproxy/admin.sock    # every backend of this HAProxy
      iace govern --dry-run                            # the servers of iace.toml, without changing anything
      iace status; iace explain shop/web3              # ask it, from another terminal
      iace govern --nodes 50                           # a simulated QECS cluster
    """
    from controller.runtime.log import set_up_log
    from controller.runtime.memory import set_up_memory
    from controller.runtime.signals import ReloadSignals, end_at_sigterm

    end_at_sigterm()  # before the imports, which take more than a second
    hangups = ReloadSignals()
    set_up_memory()
    with cli.without_garbage_collection():
        from controller.loop.daemon import GovernJob
        from controller.loop.daemon_process import govern
        from controller.views.alerting.delivery import check_url
        from controller.views.report.progress import RunConsole

    source = configured(options)
    config = source.load()
    check_url(config.notify)
    set_up_log(config.log.level, config.log.format)
    # The URL is a secret, and the command is journaled.
    arguments = [word.replace(options.notify, "URL") if options.notify else word for word in sys.argv[1:]]
    command = shell_command("iace", *arguments)
    with RunConsole(config.catalogue(), system=config.plant.kind, real_time=True) as console:
        job = GovernJob(
            config,
            None,
            options.data_dir,
            options.report,
            options.dry_run,
            load_config=source.load,
            reload_asked=hangups.take,
            api=not options.no_api,
            config_file=source.file,
            take_over=options.take_over,
            command=command,
            release_command=release_command(options),
        )
        return int(govern(job, console))
