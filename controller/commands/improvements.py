"""`iace proposals` lists, shows, verifies, approves and rejects improvement proposals, and submits values."""

import argparse
import math
import re
import sys
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, cast

from controller.commands import parser as cli
from controller.commands.client import client_of, show
from controller.commands.controls import add_control, post, send
from metrics.errors import PlantUnavailableError

if TYPE_CHECKING:
    from controller.views.api.client import ApiClient, Json

# The same values as in the API's `ProposalsQuery`, which is slow to import.
PROPOSAL_STATUSES = (
    "proposed",
    "approved",
    "rejected",
    "expired",
    "applied",
    "verified",
    "rolled_back",
    "kept",
    "rollback_failed",
)
POLL_S = 1.0
_TRY = "try your values of parameters, and wait for the verdict; exit code 1 unless they are kept"


def add_commands(commands: cli.Commands) -> None:
    """Add the commands of this module."""
    actions = cli.add_group(commands, "proposals", "list, show, approve or reject improvement proposals, or try values")
    listed = cli.add_command(actions, "list", _proposals)
    status = f"only proposals with this status: {'; '.join(PROPOSAL_STATUSES)}"
    cli.add_argument(listed, "--status STATUS", status, choices=("", *PROPOSAL_STATUSES))
    cli.add_options(listed, *cli.API_OPTIONS)
    add_control(actions, "new", "write a report and new proposals now, ahead of schedule", send("proposals"))
    trial = add_control(actions, "try", _TRY, _try)
    cli.add_argument(trial, "values NAME=VALUE", "a parameter and its new value", nargs="+", type=_assignment)
    cli.add_argument(trial, "--no-wait", "end once the values are submitted", action="store_true")
    cli.add_command(actions, "show", _proposal, "proposal", *cli.API_OPTIONS)
    proof = cli.add_command(actions, "verify", _verify)
    cli.add_argument(proof, "files FILE", "the proposal as JSON, from the report or from the API", nargs="+")
    cli.add_options(proof, "--run", "--data-dir")
    for verb in ("approve", "reject"):
        add_control(actions, verb, f"{verb} a proposal", _decide, "proposal").set_defaults(decision=verb)


def _proposals(options: argparse.Namespace) -> int:
    """List the proposals, the newest first."""
    answer = client_of(options).get("api", "proposals", status=options.status)["proposals"]
    return show(options, answer, "tables.proposals")


def _proposal(options: argparse.Namespace) -> int:
    """Show one proposal in full."""
    answer = client_of(options).get("api", "proposals", options.proposal)["proposal"]
    return show(options, answer, "tables.proposal")


def _assignment(text: str) -> tuple[str, float | str]:
    """A name and a number; or a text, which only the daemon can read, such as 64MB."""
    name, _, value = (part.strip() for part in text.partition("="))
    if not (name and value):
        raise argparse.ArgumentTypeError(f"expected a name and a value, such as lambda2=0.5, got {text!r}")
    with suppress(ValueError):
        if math.isfinite(float(value)):
            return name, float(value)
    return name, value


def _try(options: argparse.Namespace) -> int:
    import uuid

    client = client_of(options)
    body = {"parameters": dict(options.values), "reason": options.reason}
    answer = client.post("api", "trials", body=body, key=str(uuid.uuid4()))
    if options.no_wait:
        return show(options, answer, "tables.printable", answer["text"])
    try:
        proposal = _await_verdict(client, answer["proposal"])
    except PlantUnavailableError:
        sys.stderr.write(f"iace: {answer['proposal']} has no verdict; IACE rolls an unfinished trial back\n")
        raise
    return show(options, proposal, "tables.proposal") or int(proposal["status"] not in ("verified", "kept"))


def _await_verdict(client: ApiClient, name: str) -> Json:
    """The proposal once it has an outcome; meanwhile print what it waits for."""
    last_progress = ""
    while "outcome" not in (proposal := client.get("api", "proposals", name)["proposal"]):
        state = client.get("api", "control", "state")["data"]
        waits = {waiting["proposal"]: waiting["waits_for"] for waiting in state["waiting"] if waiting["guard"]}
        progress = f"{name} waits for {waits.get(name, 'its verdict')}"
        if re.sub(r"\d", "", progress) != re.sub(r"\d", "", last_progress):  # a count that goes on is no news
            sys.stderr.write(f"iace: {progress}\n")
        last_progress = progress
        time.sleep(POLL_S)
    return cast("Json", proposal)


def _decide(options: argparse.Namespace) -> int:
    return post(options, ("proposals", options.proposal, options.decision), {})


def _verify(options: argparse.Namespace) -> int:
    """Prove from the journal, offline, that a proposal is genuine.

    Compare a proposal's id and SHA-256 with the journal's events and check the journal's chain. Exit code 65 if they
    differ. Needs no running daemon.
    """
    from controller.proposals.builder import load, prove
    from controller.runtime.data_dir import journal_path
    from controller.runtime.leadership.journal_access import open_stored

    documents = [load(file) for file in options.files]
    with closing(open_stored(journal_path(options.data_dir, options.run))) as journal:
        for proven in (prove(document, journal) for document in documents):
            sys.stdout.write(
                f"{proven.id}: written at event {proven.seq} ({proven.hash}), {proven.at}, "
                f"SHA-256 {proven.sha256}; anchored at event {proven.anchor}; {proven.events} events, chain whole\n"
            )
    return 0
