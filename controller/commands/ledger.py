"""`iace ledger accept` ends the findings of a ledger's audit."""

import argparse
import getpass
import os
from contextlib import suppress

from controller.commands import parser as cli
from controller.commands.client import FINDING, show
from controller.commands.controls import post
from controller.runtime.data_dir import AUDITS
from controller.runtime.operating_system import IS_POSIX
from metrics.errors import ConfigInvalidError, NotLeaderError, NotPermittedError, PlantUnavailableError


def add_commands(commands: cli.Commands) -> None:
    """Add `iace ledger`."""
    ledger = cli.add_group(commands, "ledger", "accept what the audit of a ledger has found")
    accept = cli.add_command(ledger, "accept", _accept, "--config", *cli.API_OPTIONS)
    reason = "why the findings may end; it is recorded in the journal with your name"
    cli.add_argument(accept, "--reason TEXT", reason, required=True, type=cli.name)
    cli.add_argument(accept, "--url URL", "address of the cluster, if runs have audited several in this directory")


def _accept(options: argparse.Namespace) -> int:
    """End the findings of the ledger's audit.

    Wrong balances count as right from then on, and forbidden transactions as dealt with. If the audited history is
    gone, the audit begins anew with the one that the ledger has now. The command goes to the daemon if one runs.
    Otherwise it changes the audit in the data directory, and the next run journals it.

    Examples:
      iace ledger accept --reason "the development server was reset"
    """
    from controller.cluster.ledger.audit_store import audited_plants
    from controller.runtime.leadership.journal_access import DirectoryLease

    names_daemon = options.api or os.environ.get("IACE_API", "").strip()
    plants = [] if names_daemon else audited_plants(options.data_dir)
    if plants:
        with suppress(NotLeaderError), DirectoryLease(options.data_dir):
            return _accept_stored(options, plants)
    try:
        return post(options, ("control", "ledger", "accept"), {})
    except PlantUnavailableError as error:
        if names_daemon or plants:
            raise
        raise PlantUnavailableError(
            f"{options.data_dir} has no audit of a ledger: for the findings of `iace run`, name its directory with "
            f"--data-dir. For those of a daemon, {error}"
        ) from error


def _accept_stored(options: argparse.Namespace, plants: list[str]) -> int:
    """Accept the findings in a data directory that no controller uses."""
    from controller.cluster.ledger.audit_store import AuditStore
    from controller.cluster.ledger.check_results import summary_of
    from controller.cluster.ledger.ledger_audit import Acceptance, LedgerAuditor
    from controller.config.loader import load
    from controller.runtime.clock import SystemClock
    from controller.runtime.endpoint import parse_endpoint
    from state.operator_commands import NO_FINDINGS, accepted_findings

    if IS_POSIX and (options.data_dir / AUDITS).stat().st_uid != os.geteuid():
        raise NotPermittedError(f"the owner of {options.data_dir} could not read what you write: run this as that user")
    config = load(options.config)
    if url := options.url or (config.plant.url if config.plant.kind == "http" else None):
        plants = [parse_endpoint(url).name]
    stores = [AuditStore(options.data_dir, plant) for plant in plants]
    auditors = {store: LedgerAuditor(store.load(), config.ledger) for store in stores}
    damaged = [store for store, auditor in auditors.items() if auditor.acceptable()]
    if len(damaged) > 1:
        names = ", ".join(store.plant for store in damaged)
        raise ConfigInvalidError("--url", [f"is needed, since several ledgers have findings: {names}"])
    text = NO_FINDINGS
    for store in damaged:
        auditor = auditors[store]
        findings = summary_of(auditor.acceptable())
        auditor.accept(Acceptance(_user(), options.reason, SystemClock().wall(), findings, is_journaled=False))
        store.save(auditor.stored())
        text = accepted_findings(findings)
    show(options, {"text": text, "repeated": False, "seq": None, "hash": None}, "tables.printable", text)
    return 0 if damaged else FINDING


def _user() -> str:
    try:
        return getpass.getuser()
    except OSError:  # as in many containers
        return "an unnamed user"
