"""The commands before IACE governs: `iace init`, `doctor`, `backtest` and `notify`; and `canary` for pipelines."""

import argparse
import gc
import sys
from typing import cast

from controller.balancers.balancer_flags import BALANCER_FLAGS
from controller.commands import parser as cli
from controller.commands.plant_options import add_log_option
from controller.commands.run import remove_report_if_refused

CHECKS = (
    "permissions", "stores", "journal", "plant", "api", "tokens", "notify", "influxdb", "prometheus", "grafana",
    "clock", "fleet.counters", "fleet.prometheus", "fleet.balancer", "fleet.log", "fleet.reload", "fleet.reboot",
    "fleet.tuning", "fleet.selectors", "fleet.signals", "fleet.servers", "fleet.services", "fleet.groups",
    "fleet.choice", "fleet.traffic", "fleet.load", "fleet.quiet", "repair",
)  # fmt: skip


def add_commands(commands: cli.Commands) -> None:
    """Add the commands of this module."""
    init = cli.add_command(commands, "init", _init)
    prometheus = """address of Prometheus, Thanos, Mimir or VictoriaMetrics, with the path before /api/v1 if there is
    one; not needed with --haproxy or --envoy, which count requests themselves"""
    cli.add_argument(init, "--prometheus URL", prometheus)
    balancer = init.add_mutually_exclusive_group()
    for kind, option in BALANCER_FLAGS.items():
        cli.add_argument(balancer, f"{option.flag} {option.metavar}", option.help, dest=kind, action="append")
    _add_prometheus_access(init)

    doctor = cli.add_command(commands, "doctor", _doctor)
    cli.add_argument(doctor, "--config")
    cli.add_argument(doctor, "--url URL", "check this QECS cluster, and list what IACE can do with it")
    cli.add_argument(doctor, "--prometheus URL", "also check this Prometheus")
    cli.add_argument(doctor, "--job JOB", "the daemon's scrape job in Prometheus (default iace)", default="iace")
    cli.add_argument(doctor, "--grafana URL", "also check this Grafana")
    skip = "skip a check, may be repeated: %(choices)s"
    cli.add_argument(doctor, "--skip CHECK", skip, action="append", choices=CHECKS, default=[])
    cli.add_balancer_options(doctor, "check the servers behind this balancer, such as {}; may be repeated")
    add_log_option(doctor)
    cli.add_options(doctor, *cli.API_OPTIONS)

    _add_backtest(commands)

    notify = cli.add_command(commands, "notify", _notify, "--config")
    cli.add_argument(notify, "--test", "send a test message", required=True)
    cli.add_argument(notify, "url URL", "webhook or Apprise URL to test (default: the one in [notify])", nargs="?")

    canary = cli.add_command(commands, "canary", _canary)
    new = "servers of the new version: a name such as 'shop-canary-*', or a label such as version=2.4.1"
    cli.add_argument(canary, "--new PATTERN", new, type=cli.name, required=True)
    old = "servers of the old version (default: all others that do the same work)"
    cli.add_argument(canary, "--old PATTERN", old, type=cli.unless_empty(cli.name))
    cli.add_argument(canary, "--prometheus URL", "compare what this Prometheus records from now on")
    cli.add_balancer_options(canary, "compare what this balancer counts from now on, such as {}; may be repeated")
    recording = "access logs, or one recording that holds both versions, in any format that `iace backtest` reads"
    cli.add_argument(canary, "--from FILE", recording, action=_SourcesOnce, nargs="+")
    canary.set_defaults(sources=(), service=None)
    within = (
        "wait this long at most; of a longer file, this time at its end is also compared alone (default %(default)s)"
    )
    cli.add_argument(canary, "--within DURATION", within, default="15m")
    last = "only the last 15m, 2h, ... before the file's end: the time since the deployment (default all)"
    cli.add_argument(canary, "--last DURATION", last, type=cli.unless_empty(cli.duration))
    route = "do not compare this route, such as '/admin/*' or 'POST /v1/login'; may be repeated"
    cli.add_argument(canary, "--ignore-route PATTERN", route, dest="ignored_routes", action="append", default=[])
    cli.add_argument(canary, "--as")
    _add_prometheus_access(canary)
    cli.add_argument(canary, "--format")
    cli.add_argument(canary, "--report", "also write canary.json, canary.md and junit.xml to DIR", default=None)
    remove_report_if_refused(canary, ("canary.json", "canary.md", "junit.xml"))


def _add_backtest(commands: cli.Commands) -> None:
    backtest = cli.add_command(commands, "backtest", _backtest)
    source = """prometheus (default): the past of the servers of [fleet], also where IACE has recorded it itself;
    access logs: files, folders or -; or a recording: a file (CSV, query_range, exports of Grafana, InfluxDB and
    VictoriaMetrics, also gzipped), a run's number, govern for the daemon's telemetry, influxdb or
    influxdb:PLANT"""
    cli.add_argument(backtest, "--from", source, default="prometheus", action=_Sources, nargs="+")
    backtest.set_defaults(sources=())
    cli.add_argument(backtest, "--as")
    cli.add_argument(backtest, "--prometheus URL", "read this Prometheus, as `iace init` would configure it")
    _add_prometheus_access(backtest)
    cli.add_balancer_options(backtest, "read the past of the servers behind this balancer, such as {}; changes nothing")
    last = "only the last 15m, 24h, ... (default all; with prometheus 1h)"
    cli.add_argument(backtest, "--last DURATION", last, type=cli.unless_empty(cli.duration))
    cli.add_argument(backtest, "--service NAME", "only the servers of this service, with prometheus or a log")
    cli.add_argument(backtest, "--config FILE", "configuration to test (default iace.toml)")
    against = """compare with `rules` (those of HAProxy, Envoy and Kubernetes); with your haproxy.cfg, Envoy or Istio
    configuration, Deployment or Prometheus alerts; or with another iace.toml, with exit code 1 if that is worse"""
    cli.add_argument(backtest, "--against FILE", against)
    cli.add_argument(backtest, "--html FILE", "also write the comparison with other rules as a page, with timelines")
    at = "list the suspects at this time, even without an alarm: seconds, 2026-01-31T12:00Z, or as a report prints it"
    cli.add_argument(backtest, "--at TIME", f"{at}; may be repeated", action="append", default=[])
    cli.add_argument(backtest, "--format")
    cli.add_argument(backtest, "--report", "also write backtest.json, .txt, .md and junit.xml to DIR", default=None)
    text = "exit with 1 if a server would have been isolated or blocked, and with 61 if there is no verdict on one"
    cli.add_argument(backtest, "--fail-on-isolation", text)
    cli.add_argument(backtest, "--resume", "continue from the checkpoint in the --report directory")
    cli.add_argument(backtest, "--data-dir")


class _Sources(argparse.Action):
    """Stores the values of --from in `sources`, and the first of them in `source`."""

    def __call__(self, _parser: object, options: argparse.Namespace, values: object, _flag: str | None = None) -> None:
        options.sources = [*options.sources, *cast("list[str]", values)]
        options.source = options.sources[0]


class _SourcesOnce(cli.Once):
    """Stores the sources of a flag that may not be repeated."""

    def __call__(
        self, parser: argparse.ArgumentParser, options: argparse.Namespace, value: object, flag: str | None = None
    ) -> None:
        options.sources = value
        super().__call__(parser, options, options.sources[0], flag)


def _add_prometheus_access(parser: argparse.ArgumentParser) -> None:
    """Add the options for access to the Prometheus of --prometheus."""
    cli.add_argument(parser, "--token-file FILE", "file that holds the bearer token for Prometheus")
    cli.add_argument(parser, "--user NAME", "user, if Prometheus requires a user and a password")
    cli.add_argument(parser, "--password-file FILE", "file that holds the password of --user")
    header = "further header for Prometheus, such as the tenant of a Mimir, 'X-Scope-OrgID: shop'; may be repeated"
    cli.add_argument(parser, "--header 'NAME: VALUE'", header, action="append", default=[])
    cli.add_argument(parser, "--job NAME", "use only this scrape job (default: the most suitable one)")


def _init(options: argparse.Namespace) -> int:
    """Propose a configuration from the metrics in a Prometheus, or for HAProxy alone.

    Find the request metrics of your servers in a Prometheus, and print a complete iace.toml to standard output. Its
    comments list the findings and the alternatives. Nothing is changed anywhere, and with that file IACE only observes,
    until you change its `mode`. See docs/servers.md.

    Examples:
      iace init --haproxy /run/haproxy/admin.sock >iace.toml
      iace init --prometheus http://127.0.0.1:9090 >iace.toml
      iace init --prometheus http://127.0.0.1:9090 --pods shop/app=shop >iace.toml
      iace init --prometheus https://metrics.example/prometheus --token-file token --job shop >iace.toml

    exit codes: 0 proposed; 65 no server can be judged; 69 Prometheus or the balancer does not answer;
    77 not permitted; 78 an address or a file cannot be used
    """
    from controller.commands.init import propose

    return propose(options)


def _doctor(options: argparse.Namespace) -> int:
    """Check the setup, and say how to fix each problem.

    Check that IACE can measure your servers and drain them at the load balancer, that each service has enough servers
    and requests, and that the data directory and the other configured systems work. Nothing is changed, except that a
    configured InfluxDB gets a test point (iace_doctor). The exit code is 1 if there is a problem.

    Examples:
      iace doctor --haproxy /run/haproxy/admin.sock
      iace doctor    # the servers of iace.toml, or of the running `iace govern`
    """
    from controller.commands.doctor import examine

    return examine(options)


def _backtest(options: argparse.Namespace) -> int:
    """Replay an access log, a recording or the past in Prometheus, and show what IACE would have done.

    Show which servers IACE would have isolated in the past, when, and why. Nothing is changed. See docs/logs.md.

    Examples:
      iace backtest --from /var/log/nginx/access.log*  # is it a server, a route, a client or everything?
      iace backtest --last 24h                         # the servers of [fleet]
      iace backtest --last 24h --haproxy /run/haproxy/admin.sock
      iace backtest --last 7d --against rules --html report.html
      iace backtest --prometheus http://127.0.0.1:9090 --last 7d --against haproxy.cfg
      iace backtest --from recorded.csv
      curl -s "$PROMETHEUS/api/v1/query_range?..." | iace backtest --from - --as node=pod
      iace backtest --from 3 --against careful.toml
      iace backtest --from recorded.csv --at 1661148120 --format json
      iace backtest --from influxdb:embedded --last 24h
    """
    gc.set_threshold(cli.GARBAGE_OBJECTS)  # before the imports, which create many objects
    from controller.commands.backtest import run
    from controller.runtime.memory import refusing_what_does_not_fit

    with refusing_what_does_not_fit():
        return run(options)


def _notify(options: argparse.Namespace) -> int:
    """Test the messages about problems.

    Send a test message as [notify] in the configuration says, or to a URL, and print what the other side answered.
    It has the same fields as a real one. At a pager it opens an incident, and closes it again. The exit code is 1 if
    the message was not accepted.

    Examples:
      iace notify --test
      iace notify --test https://hooks.slack.com/services/...
      iace notify --test 'mailto://localhost?from=iace@example.com&to=ops@example.com'
    """
    from controller.config.loader import load
    from controller.views.alerting.delivery import caveat, check_url, deliver_test
    from controller.views.alerting.notifications import TEST
    from metrics.errors import ConfigInvalidError

    config = load(options.config, {"notify": {"url": options.url}})
    if not config.notify.is_configured:
        raise ConfigInvalidError("notify.url", ["is not set, so there are no messages: see docs/monitoring.md"])
    delivery = deliver_test(config.notify, TEST)
    if not delivery.delivered:
        check_url(config.notify)
    sys.stdout.write(f"{delivery.answer}\n")
    if delivery.delivered and (note := caveat(config.notify)):
        sys.stderr.write(f"iace: {note}\n")
    return int(not delivery.delivered)


def _canary(options: argparse.Namespace) -> int:
    """Say whether a new version is as good as the old one, for pipelines.

    Compare the routes, answers, durations and restarts of a new version with those of the old one at the same time.
    Ends as soon as the result is clear. Only differences that users notice count. Nothing is changed. See docs/ci.md.

    Examples:
      iace canary --prometheus http://127.0.0.1:9090 --new version=2.4.1 --within 15m
      iace canary --haproxy /run/haproxy/admin.sock --new 'canary-*'
      iace canary --from metrics.json --new 'shop-canary-*'
      iace canary --from access.log --last 15m --new 10.0.3.7:8080

    exit codes: 0 as good as the old version; 1 worse, so go back; 61 too little evidence, so do not continue yet;
    others: the comparison itself failed
    """
    from controller.commands.canary import run
    from controller.runtime.memory import refusing_what_does_not_fit

    with refusing_what_does_not_fit():
        return run(options)
