"""Further commands: `iace token`, `mcp`, `qecs` and `simulate`."""

import argparse
import json
import signal
import sys
import threading
from typing import TYPE_CHECKING

from controller.commands import parser as cli
from controller.commands.client import client_of, show, token_of
from controller.runtime.files import json_bytes, jsonable
from metrics.errors import BadDataError, ConfigInvalidError, NotPermittedError
from state.exit_codes import ExitCode

if TYPE_CHECKING:
    from collections.abc import Callable

    from controller.runtime.http_server import StrictServer
    from controller.simulation.faults import Schedule
    from controller.simulation.runner import Tally
    from controller.views.api.tokens import TokenFile
    from qecs.cluster import Cluster
    from qecs.host import ClusterHost

FIRST = (
    "Once there is a token, reading needs one as well: dashboards, other accounts and monitoring on another machine "
    "are refused without it. The commands of the account that runs IACE need none. To keep reading open to everyone, "
    "set api.anonymous_read = true."
)
BODIES_MAX = 3600  # ticks whose transactions the ledger keeps
NODES_MIN, NODES_MAX = 4, 64  # of a simulation
NOT_INSTALLED = (  # on the package index, this name belongs to another project
    "the package mcp is not installed; install IACE again with its extra `agents`: pip install '.[agents]' "
    "in a checkout, 'FILE.whl[agents]', or 'iace[agents] @ git+URL'"
)


def add_commands(commands: cli.Commands) -> None:
    """Add the commands of this module."""
    stored = "They are stored as hashes in DATA-DIR/tokens.json, which a running daemon reads again when it changes."
    actions = cli.add_group(commands, "token", "create, list or revoke API tokens", f"Tokens of the HTTP API. {stored}")
    description = f"Create a token and print it once to standard output. {FIRST}"
    create = cli.add_command(actions, "create", _create, description=description)
    cli.add_argument(create, "name NAME", "owner's name, recorded in the journal with every command")
    role = "viewers may read, operators may also control (default %(default)s)"
    cli.add_argument(create, "--role {viewer,operator}", role, default="viewer")
    cli.add_argument(create, "--expires-in DURATION", "e.g. 90d (default never)")
    cli.add_argument(create, "--data-dir")
    cli.add_command(actions, "list", _list, "--format", "--data-dir")
    revoke = cli.add_command(actions, "revoke", _revoke, "--data-dir")
    cli.add_argument(revoke, "name NAME", "owner of the tokens")

    mcp = cli.add_command(commands, "mcp", _mcp, *cli.DAEMON_OPTIONS)
    cli.add_argument(mcp, "--allow-act", "also offer the tools that act; needs an operator's token")
    cli.add_argument(mcp, "--config", "configuration that backtests change (default iace.toml)")
    cli.add_argument(mcp, "--from", "recording for backtests (default the daemon's telemetry)")
    cli.add_options(mcp, "--as")

    group = cli.add_group(commands, "qecs", "run a reference cluster to govern")
    serve = cli.add_command(group, "serve", _serve)
    cli.add_argument(serve, "--nodes N", "nodes (default %(default)s)", default=50)
    cli.add_argument(serve, "--clusters N", "clusters (default by the model's rule)")
    cli.add_argument(serve, "--seed N", "seed (default %(default)s)", default=0)
    cli.add_argument(serve, "--interval SECONDS", "real time per tick (default 1)", default=1.0)
    cli.add_argument(serve, "--host HOST", "address to bind (default %(default)s; no password)", default="127.0.0.1")
    cli.add_argument(serve, "--port N", "port; 0 for any free one (default %(default)s)", default=8600)
    cli.add_argument(serve, "--data-dir", "keep the ledger in DIR, and continue from it", default=None)
    cli.add_argument(serve, "--allow-faults", "allow clients to inject faults")

    simulate = cli.add_command(commands, "simulate", _simulate)
    cli.add_argument(simulate, "--hours H", "simulated hours (default 240; with --full 4)", type=float)
    cli.add_argument(
        simulate, "--seed N", "seed of the first simulation; each further one adds 1 (default 1)", default=1
    )
    cli.add_argument(simulate, "--nodes N", f"number of nodes, {NODES_MIN} to {NODES_MAX} (default random)")
    cli.add_argument(simulate, "--full", "simulate the full plant, in ticks of 1 s")
    cli.add_argument(simulate, "--save DIR", "write the schedule of a violation to DIR")
    cli.add_argument(simulate, "--schedule FILE", "run this schedule again")
    cli.add_argument(simulate, "--format")


def _simulate(options: argparse.Namespace) -> int:
    """Test the real controller against simulated faults, in virtual time.

    Run the real controller against simulated failures of servers, networks, disks and operators, drawn from a seed, and
    check its invariants after every step. A violation is reduced to the faults that cause it, and the exit code is 1.
    See CONTRIBUTING.md.

    Examples:
      iace simulate
      iace simulate --hours 10000 --seed 7
      iace simulate --full --hours 4
      iace simulate --schedule found/budgets_hold-7.json
    """
    import logging

    from controller.commands.progress import progress_bar
    from controller.simulation.faults import FULL, LEAST_HOURS, LIGHT, load, schedules
    from controller.simulation.runner import simulate

    logging.getLogger("iace").addHandler(logging.NullHandler())  # the simulated controller's log is not for the user
    world, usual_hours, nodes_min = (FULL, 4.0, NODES_MIN + 1) if options.full else (LIGHT, 240.0, NODES_MIN)
    hours = usual_hours if options.hours is None else options.hours
    problem = ""
    if not LEAST_HOURS[world] <= hours < float("inf"):
        problem = f"--hours must be at least {LEAST_HOURS[world]:g}, as half of them have no faults"
    elif options.seed < 0 or not nodes_min <= (options.nodes or NODES_MAX) <= NODES_MAX:
        problem = f"--seed must be 0 or more, and --nodes {nodes_min} to {NODES_MAX}"
    if problem:
        return cli.usage_error("simulate", problem)
    planned = [load(options.schedule)] if options.schedule else schedules(options.seed, hours, options.nodes, world)
    with progress_bar(hours) as progress:
        tally = simulate(planned, report_hours=progress)
    minimal = None if tally.violation is None else _minimal(tally, options)
    sys.stdout.write(_json(tally, minimal) if options.format == "json" else _text(tally, minimal))
    return int(ExitCode.COHERENT_LOCK if minimal is None else ExitCode.FINDING)


def _minimal(tally: Tally, options: argparse.Namespace) -> Schedule:
    """Reduce the schedule of a violation to the faults that cause it, unless it was given; saved if requested."""
    from controller.simulation.runner import shrink

    assert tally.violation is not None  # noqa: S101 - or there is nothing to reduce
    schedule, violation = tally.violation

    def report(faults: int) -> None:
        sys.stderr.write(f"  {faults} faults left\n")

    if options.schedule is None:
        sys.stderr.write(f"{violation}; searching {len(schedule.faults)} faults for those that cause it ...\n")
        schedule = shrink(schedule, violation, report_faults=report)
    if options.save is not None:
        path = options.save / f"{violation.invariant}-{schedule.seed}.json"
        from controller.views.report.report_files import write_file

        write_file(path, schedule.to_json().encode(), "--save")
        sys.stderr.write(f"written to {path}\n")
    return schedule


def _text(tally: Tally, minimal: Schedule | None) -> str:
    faults = ", ".join(f"{name} {count}" for name, count in sorted(tally.faults.items())) or "none"
    lines = [
        f"simulated: {tally.hours:.1f} h in {tally.runs} simulations, {tally.events} events",
        f"effects: {tally.effects}",
        f"faults: {faults}",
    ]
    if tally.violation is None or minimal is None:
        lines.append("no violation")
    else:
        lines.append(f"VIOLATED with seed {minimal.seed}, {minimal.nodes} nodes: {tally.violation[1]}")
        lines.append(f"minimal schedule ({len(minimal.faults)} faults):")
        lines += [
            f"  {fault.at_s:10.1f} s  {fault.kind} for {fault.for_s:g} s {dict(fault.args)}" for fault in minimal.faults
        ]
    return "\n".join([*lines, ""])


def _json(tally: Tally, minimal: Schedule | None) -> str:
    from dataclasses import asdict

    document = {
        "schema_version": 1,
        "hours": tally.hours,
        "lives": tally.runs,
        "events": tally.events,
        "effects": tally.effects,
        "faults": dict(sorted(tally.faults.items())),
        "violation": None if tally.violation is None else asdict(tally.violation[1]),
        "schedule": None if minimal is None else asdict(minimal),
    }
    return json_bytes({name: jsonable(part) for name, part in document.items()}).decode()


def _file(options: argparse.Namespace) -> TokenFile:
    from controller.views.api.tokens import FILE, TokenFile

    return TokenFile(options.data_dir / FILE)


def _create(options: argparse.Namespace) -> int:
    """Create a token and print it once to standard output."""
    from controller.views.api.tokens import Role

    tokens = _file(options)
    first = not tokens.any()
    secret = tokens.create(options.name, Role(options.role), options.expires_in)
    sys.stderr.write(f"the token is shown only this once; its hash is in {tokens.path}\n")
    if first:
        sys.stderr.write(f"{FIRST}\n")
    return cli.output(f"{secret}\n")


def _list(options: argparse.Namespace) -> int:
    """List names, roles and validity; never the tokens."""
    return show(options, [token.described() for token in _file(options).tokens()], "tables.tokens")


def _revoke(options: argparse.Namespace) -> int:
    """Revoke all tokens of a name immediately."""
    count = _file(options).revoke(options.name)
    sys.stderr.write(f"{json.dumps(options.name)}: {count} revoked\n")
    return 0


def _serve(options: argparse.Namespace) -> int:
    """Serve a reference cluster over its HTTP API.

    Run a reference QECS cluster in real time and serve its HTTP API until stopped.

    Example:
      iace qecs serve --interval 0.05 --allow-faults &
      iace run --plant http --url http://127.0.0.1:8600 --interval 0.05 --allow-probes
    """
    from qecs.errors import LedgerCorruptError, QecsError
    from qecs.host import ClusterHost

    try:
        host = ClusterHost(_cluster(options), interval_s=options.interval, allow_faults=options.allow_faults)
        serve(host, options.host, options.port, _announce)
    except LedgerCorruptError as error:
        raise BadDataError(f"the ledger in {options.data_dir} is damaged: {error}") from error
    except QecsError as error:
        raise ConfigInvalidError("iace qecs serve", [str(error)]) from error
    except PermissionError as error:
        raise NotPermittedError(f"{error}: choose a --port above 1023, or another --data-dir") from error
    except OSError as error:
        problem = f"cannot serve on {options.host}:{options.port}: {error.strerror or error}"
        raise ConfigInvalidError("iace qecs serve", [problem]) from error
    return 0


def serve(host: ClusterHost, address: str, port: int, ready: Callable[[StrictServer], None]) -> None:
    """Run and serve the cluster until stopped, then write the ledger to disk; port 0 is any free one.

    Stops on SIGTERM and SIGINT if it runs in the main thread, and on `stop` of the server, which is passed to `ready`
    before the first answer. Raises `OSError` if the address cannot be bound.
    """
    from controller.runtime.http_server import StrictServer
    from qecs.routes import BODY_BYTES_MAX, create_app

    server = StrictServer(create_app(host), address=address, port=port, body_bytes_max=BODY_BYTES_MAX)
    if threading.current_thread() is threading.main_thread():
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: server.stop())
    host.start()
    try:
        ready(server)
        server.run()
    finally:
        host.stop()


def _cluster(options: argparse.Namespace) -> Cluster:
    import numpy as np

    from qecs.chain import Ledger
    from qecs.cluster import GENESIS_BALANCE, Cluster

    # An hour of transactions is enough for an audit; all of them would exhaust the memory.
    plain = Cluster(options.nodes, clusters=options.clusters, seed=options.seed, bodies_max=BODIES_MAX)
    if options.data_dir is None:
        return plain
    directory = options.data_dir / "ledger"
    if directory.exists():
        ledger = Ledger.recover(directory)
    else:
        balances = np.full(options.nodes, GENESIS_BALANCE, dtype=np.int64)
        bounds = plain.ledger.cluster_bounds
        ledger = Ledger.genesis(balances, bounds, directory=directory, bodies_max=BODIES_MAX)
    return Cluster(options.nodes, clusters=options.clusters, seed=options.seed, ledger=ledger)


def _announce(server: StrictServer) -> None:
    sys.stdout.write(f"qecs serves on http://{server.effective_host}:{server.port}\n")
    sys.stdout.flush()


def _mcp(options: argparse.Namespace) -> int:
    """Serve agents over MCP on standard input and output.

    Serve the Model Context Protocol on standard input and output, so that an agent can query a running daemon and, with
    --allow-act, control it. See docs/api.md.

    Examples:
      iace mcp --data-dir .iace                       # an agent that reads and backtests
      iace mcp --allow-act --token-file ops.token     # an agent that may also act
    """
    if options.allow_act and token_of(options) is None:
        raise NotPermittedError(
            "--allow-act needs an operator's token: give its file with --token-file, or set IACE_TOKEN; "
            "iace token create NAME --role operator creates one"
        )
    try:
        from controller.commands.agents.server import create_server, serve
        from controller.commands.agents.tools import BacktestSource
        from controller.recordings.notation import parsed
    except ModuleNotFoundError as missing:
        if (missing.name or "").partition(".")[0] != "mcp":
            raise
        raise ConfigInvalidError("iace mcp", [NOT_INSTALLED]) from None
    try:
        hints = parsed(options.reading)
        if options.reading and options.source is None:
            raise ValueError("--as says how to read a recording: name it with --from")  # noqa: TRY301 - as the others
    except ValueError as error:
        return cli.usage_error("mcp", error)
    bench = BacktestSource(options.config, options.data_dir, options.source, hints)
    serve(create_server(client_of(options), bench, act=options.allow_act))
    return 0
