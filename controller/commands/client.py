"""What all commands that talk to a daemon share: the client of its API, and the output of answers and refusals."""

import argparse
import json
import os
import sys
from http import HTTPStatus
from importlib import import_module
from typing import TYPE_CHECKING, cast

from controller.commands import parser as cli
from controller.runtime.data_dir import DATA_DIR
from metrics.errors import ConfigInvalidError, RequestRefusedError

if TYPE_CHECKING:
    from pathlib import Path

    from controller.runtime.endpoint import Token
    from controller.views.api.client import ApiClient, ApiRefusedError


FINDING, USAGE = 1, 2


def client_of(options: argparse.Namespace) -> ApiClient:
    """Create the API client from the options; `ConfigInvalidError` for a wrong address or token file.

    An address or a port in `--api` or the environment comes first, then the daemon in `--data-dir`, then the
    configuration.
    """
    from controller.views.api.client import ApiClient, NoAddressClient
    from controller.views.api.tokens import OWNER_FILE, daemon_url

    data_dir = getattr(options, "data_dir", DATA_DIR)
    url = options.api or os.environ.get("IACE_API", "").strip()
    port = os.environ.get("IACE_API__PORT", "").strip()
    if not url and port in ("", "0") and data_dir is not DATA_DIR:  # the default one may be left from another daemon
        url = daemon_url(data_dir)
    # With the port 0, only the daemon knows its address. Whatever answers at the default one is something else.
    url = url or _configured_url(getattr(options, "config", None), port) or daemon_url(data_dir)
    if not url:
        return NoAddressClient(data_dir)
    return ApiClient(url, token_of(options), owner_file=data_dir / OWNER_FILE)


def _configured_url(file: Path | None, port_variable: str) -> str | None:
    """The API address in `file` or the configuration of this directory, or the default one; None for the port 0."""
    from controller.config.files import may_have_table
    from controller.views.api.client import DEFAULT_URL

    if port_variable == "0":
        return None
    if file is None and not may_have_table("api"):  # validating would take as long as the rest of the command
        return DEFAULT_URL
    from controller.config.loader import load

    try:
        api = load(file).api
    except ConfigInvalidError:  # a daemon may still run with the configuration from before
        url = f"http://127.0.0.1:{port_variable}" if port_variable.isdecimal() else DEFAULT_URL
        sys.stderr.write(f"iace: the configuration is invalid (iace config check), so this asks {url}\n")
        return url
    return api.local_url(api.port) if api.port else None


def token_of(options: argparse.Namespace) -> Token | None:
    """The token from the options or the environment, if any; `ConfigInvalidError` if its file cannot be used."""
    if options.token_file is None:
        return os.environ.get("IACE_TOKEN", "").strip() or None
    from controller.config.secrets import renewed_secret

    return renewed_secret("--token-file", options.token_file)


def show(options: argparse.Namespace, document: object, view: str, *values: object) -> int:
    """Print an answer to standard output, as JSON or as text; returns exit code 0.

    `view` is the function that formats the text, such as "tables.nodes", and `values` are its arguments, by default the
    document. Its module is slow to import, so that is only done for text.
    """
    if options.format == "json":
        return cli.output(json.dumps(document, ensure_ascii=False) + "\n")
    from controller.views.report.rich_console import rich_console

    module, _, function = view.rpartition(".")
    text = getattr(import_module(f"controller.commands.{module}"), function)(*(values or (document,)))
    rich_console(sys.stdout).print(text, crop=False)
    return 0


def refused(options: argparse.Namespace, error: RequestRefusedError) -> int:
    """Print the refusal of a daemon without the name of a guard; returns the exit code."""
    from controller.views.report.event_text import printable, refused_command
    from state.nodes.guards.guards import Guard

    refusal = cast("ApiRefusedError", error)  # the only kind; `main` catches its base, which is quick to import
    if getattr(options, "format", "text") == "json":
        sys.stdout.write(json.dumps(refusal.answer, ensure_ascii=False) + "\n")
    text = printable(str(refusal.answer.get("because") or refused_command(str(refusal))))
    if refusal.answer.get("guard") in (Guard.BUDGET_CLUSTER, Guard.BUDGET_FRACTION, Guard.BUDGET_ABSOLUTE):
        text += ". Readmit another server first (iace status), or raise this limit"
    sys.stderr.write(f"iace: {'' if refusal.status == HTTPStatus.NOT_FOUND else 'refused: '}{text}\n")
    return USAGE if refusal.status == HTTPStatus.UNPROCESSABLE_ENTITY else FINDING
