"""`iace report` shows what a running daemon did, or would have done, in each service; or writes a page of it."""

import argparse

from controller.commands import parser as cli
from controller.commands.client import client_of, show
from metrics.errors import PlantUnavailableError

REPORTS_MAX = 20  # services in one report


def add_commands(commands: cli.Commands) -> None:
    """Add `iace report`."""
    report = cli.add_command(commands, "report", _report)
    default = f"default all, or the first {REPORTS_MAX}, those with a problem first"
    service = report.add_mutually_exclusive_group()
    cli.add_argument(service, "name SERVICE", f"service to report on ({default})", nargs="?")
    cli.add_argument(service, "--service SERVICE", "the same as an option")
    cli.add_argument(report, "--last DURATION", "default 7d", default="7d")
    cli.add_argument(report, "--html FILE", "write a page of what IACE did, from the data directory; needs no daemon")
    cli.add_argument(
        report, "--run", "with --html: number of an `iace run` (default the daemon, or else the latest run)"
    )
    cli.add_options(report, *cli.API_OPTIONS)


def _report(options: argparse.Namespace) -> int:
    """Show what IACE did, or would have done, in a service.

    Begin with the totals: the incidents, and the failed and slow requests with IACE and with the balancer alone. Then
    show for each service which servers IACE drained, which it would have drained if it had been allowed to act, how
    many bad requests that would have avoided, and whether a healthy server was among them. For a program or a QECS
    cluster, list the problems that IACE has reported, and each trial with its values and the KPIs before and after.

    With --html, write a page with each incident: its evidence, the actions, and what users got before and after.

    Examples:
      iace report shop
      iace report --last 24h --html night.html
    """
    chosen = options.name if options.service is None else options.service
    if options.html is not None:
        from controller.commands.report_page import write_page

        return write_page(options, chosen)
    if options.run is not None:
        return cli.usage_error("report", "--run needs --html FILE")
    client = client_of(options)
    try:
        services = client.get("api", "services")["services"]
    except PlantUnavailableError:
        from controller.commands.questions import print_end

        print_end(options, client)
        raise
    if not services and chosen is None and options.format != "json":  # JSON is always a list of services
        return show(options, client.get("api", "problems", last_s=options.last)["data"], "screens.healing.report")
    problems = {service["service"]: service.get("problem") for service in services}
    names = list(problems) if chosen is None else [chosen]
    documents = []
    for name in names[:REPORTS_MAX]:
        document = client.get("api", "report", service=name, last_s=options.last)["data"]
        documents.append({"totals": document["totals"], **document, "problem": problems.get(name)})  # totals first
    answer = documents if chosen is None else documents[0]
    return show(options, answer, "tables.reports", documents, len(names))
