"""Reads the credentials for a Kubernetes API server, from a kubeconfig or a service account."""

import base64
import binascii
import json
import logging
import math
import os
import ssl
import tempfile
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

from controller.runtime.documents import DocumentError, LimitError, load_json, load_yaml, read_file
from controller.runtime.processes import run_program
from metrics.errors import ConfigInvalidError
from metrics.tls_trust import trust_context

_log = logging.getLogger(f"iace.{__name__}")


PROGRAM_S = 60.0  # time limit of the program
RENEW_BEFORE_S = 120.0  # the usual tokens last for 15 minutes or an hour
RETRY_S = 10.0  # pause after a failure
LASTS_S = 600.0  # lifetime of a token without an expiry time


class TokenPlugin:
    """A program that a kubeconfig names, as for EKS, GKE and AKS; thread-safe.

    It prints tokens in an `ExecCredential` of `api_version`. That takes seconds, longer than a request may take. So it
    runs in a separate thread, starts before the token has expired, and continues if a request has stopped waiting.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], api_version: str) -> None:
        self._command = tuple(command)
        request = {"apiVersion": api_version, "kind": "ExecCredential", "spec": {"interactive": False}}
        self._environment = {**environment, "KUBERNETES_EXEC_INFO": json.dumps(request)}
        self._token, self._ends_s = "", -math.inf  # time of day, s
        self._problem, self._rests_until_s = f"{command[0]} has not given one yet", -math.inf  # monotonic time, s
        self._running: threading.Thread | None = None
        self._lock = threading.Lock()

    def token(self, ends_s: float) -> str:
        """The token as it is now; a first or late one is waited for until `ends_s` (monotonic time).

        Raises `OSError` if the program gives none in time; it is not started again immediately.
        """
        with self._lock:
            is_due = time.time() >= self._ends_s - RENEW_BEFORE_S and time.monotonic() >= self._rests_until_s
            if is_due and (self._running is None or not self._running.is_alive()):
                self._running = threading.Thread(target=self._run, name="iace-token", daemon=True)
                self._running.start()
        if self._running is not None and time.time() >= self._ends_s:
            self._running.join(max(0.0, ends_s - time.monotonic()))
        if time.time() >= self._ends_s:
            raise OSError(self._problem)
        return self._token

    def _run(self) -> None:
        """Get a new token, and the time of day at which it expires."""
        problem = ""
        try:
            ended = run_program(self._command, time.monotonic() + PROGRAM_S, self._environment)
            if ended.code:
                problem = f"exit code {ended.code}, {' '.join(ended.errors.split())[-300:] or 'without a reason'}"
            else:
                status = load_json(ended.output)["status"]
                token, ends = str(status["token"]), status.get("expirationTimestamp")
                ends_s = time.time() + LASTS_S if ends is None else datetime.fromisoformat(ends).timestamp()
                self._token, self._ends_s = token, ends_s
        except TimeoutError:
            problem = f"it did not end within {PROGRAM_S:g} s"
        except OSError as error:
            problem = str(error)
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            problem = f"expected an ExecCredential with a token, but {error!r}"
        if problem:
            self._problem, self._rests_until_s = f"{self._command[0]}: {problem}", time.monotonic() + RETRY_S


SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
USERS_OWN = Path(".kube/config")  # below the home directory

Pem = Path | bytes
"""The path of a file that may be renewed, or its content."""


@dataclass(frozen=True, slots=True)
class Credentials:
    """The address of an API server, and our credentials.

    Attributes:
        server: its URL.
        source: where this is configured, for messages.
        authority: the trusted certificate authority; None for the system's default.
        certificate, key: the client's; None without one. The key may be in the certificate's file.
        token: the bearer token, its file, or the program that prints it; None without one.
    """

    server: str
    source: str
    authority: Pem | None = None
    certificate: Pem | None = None
    key: Pem | None = None
    token: Path | str | TokenPlugin | None = None

    def bearer(self, ends_s: float) -> str | None:
        """The current token; a program must print it by `ends_s` (monotonic time). `OSError` without a token."""
        if isinstance(self.token, TokenPlugin):
            return self.token.token(ends_s)
        return self.token.read_text(encoding="utf-8").strip() if isinstance(self.token, Path) else self.token

    def trust(self) -> ssl.SSLContext:
        """The context for one connection; raises `OSError` or `ssl.SSLError` for an invalid certificate."""
        authority = None if self.authority is None else _read(self.authority).decode("ascii", "replace")
        context = trust_context(cadata=authority)
        if self.certificate is not None:
            # OpenSSL takes our own certificate from a file only.
            with tempfile.NamedTemporaryFile() as file:
                file.write(_read(self.certificate) + b"\n" + (_read(self.key) if self.key is not None else b""))
                file.flush()
                context.load_cert_chain(file.name)
        return context


def service_account() -> Credentials | None:
    """The credentials of the pod in which IACE runs; None outside of a cluster."""
    host, port = os.environ.get("KUBERNETES_SERVICE_HOST"), os.environ.get("KUBERNETES_SERVICE_PORT", "443")
    if not host or not (SERVICE_ACCOUNT / "token").exists():
        return None
    return Credentials(
        server=f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}",
        source="the pod's service account",
        authority=SERVICE_ACCOUNT / "ca.crt",
        token=SERVICE_ACCOUNT / "token",
    )


def kubeconfig_files(configured: Path | None) -> list[Path]:
    """The kubeconfigs to use, in order of precedence; empty for the pod's service account.

    Without a `configured` one it looks in the same places as kubectl. Raises `ConfigInvalidError` if there is none.
    """
    if configured is not None:
        return [configured.expanduser()]
    if listed := os.environ.get("KUBECONFIG"):
        return [Path(name) for name in listed.split(os.pathsep) if name]
    if service_account() is not None:
        return []
    user_kubeconfig = Path.home() / USERS_OWN
    if user_kubeconfig.exists():
        return [user_kubeconfig]
    problem = f"there is no {user_kubeconfig}, no variable KUBECONFIG, and this is no pod: name a kubeconfig in it"
    raise ConfigInvalidError("fleet.actuator.kubeconfig", [problem])


def _read(pem: Pem) -> bytes:
    if isinstance(pem, bytes):
        return pem
    try:
        return pem.read_bytes()
    except OSError as error:
        raise OSError(error.errno, f"{pem}: {error.strerror}") from error


_SETTING = "fleet.actuator.kubeconfig"
_PROXY = 'start `kubectl proxy` and set fleet.actuator.server = "http://127.0.0.1:8001" instead'
# Settings that are not supported, each with its section.
_UNKNOWN = {
    "cluster": ("insecure-skip-tls-verify", "tls-server-name", "proxy-url"),
    "user": ("auth-provider", "username", "as"),
}

Entry = dict[str, Any]


class RenewedKubeconfig:
    """Reads the credentials of a context again when a file has changed, as login tools renew tokens there.

    The address of the server is that of the first reading. Raises as `read_kubeconfig`.
    """

    def __init__(self, files: Sequence[Path], context: str | None) -> None:
        self._files = files
        self._context = context
        self._versions: list[tuple[int, int, int]] | None = None
        self.credentials()

    def credentials(self) -> Credentials:
        """The current credentials; the previous ones while a file cannot be read."""
        statuses = [file.stat() for file in self._files if file.exists()]
        versions = [(status.st_ino, status.st_size, status.st_mtime_ns) for status in statuses]
        if versions != self._versions:
            try:
                self._credentials = read_kubeconfig(self._files, self._context)
            except ConfigInvalidError as error:  # the file may be incomplete: it is read again when it changes
                if self._versions is None:
                    raise
                _log.warning("the previous credentials stay in use: %s", error)
            self._versions = versions
        return self._credentials


def read_kubeconfig(files: Sequence[Path], context: str | None) -> Credentials:
    """The credentials of a context; None for the current one.

    As with kubectl, the first file that defines a name takes precedence, and missing files are skipped if others exist.
    Rarely used features and servers without certificate checks are not supported; `kubectl proxy` serves for them.
    Raises `ConfigInvalidError` if a file cannot be read, or if the context is missing or uses such settings.
    """
    existing = [file for file in files if file.exists()] or files
    documents = [(file, _parsed(file)) for file in existing]
    chosen = context or next((name for _, document in documents if (name := document.get("current-context"))), None)
    if not chosen:
        raise _invalid(existing, "no context is chosen: name one in fleet.actuator.context")
    _, described = _find("context", chosen, documents)
    cluster_file, cluster = _find("cluster", str(described.get("cluster")), documents)
    user_file, user = _find("user", described["user"], documents) if described.get("user") else (cluster_file, {})
    for part, entry in (("cluster", cluster), ("user", user)):
        if unknown := [key for key in _UNKNOWN[part] if entry.get(key)]:
            raise _invalid(
                existing, f"the {part} of the context {chosen!r} has `{unknown[0]}`, which IACE lacks: {_PROXY}"
            )
    if not isinstance(cluster.get("server"), str):
        raise _invalid(existing, f"the cluster of the context {chosen!r} has no `server`")
    try:
        return Credentials(
            server=cluster["server"],
            source=f"the context {chosen!r} of {', '.join(map(str, existing))}",
            authority=_pem(cluster, "certificate-authority", cluster_file),
            certificate=_pem(user, "client-certificate", user_file),
            key=_pem(user, "client-key", user_file),
            token=_token(user, user_file),
        )
    except (binascii.Error, TypeError, LookupError, AttributeError) as error:
        raise _invalid(existing, f"the context {chosen!r} has a value that cannot be one: {error}") from error


def _parsed(file: Path) -> Entry:
    try:
        document = load_yaml(read_file(file))
    except OSError as error:
        raise _invalid([file], f"cannot be read: {error.strerror}") from error
    except DocumentError as error:
        raise _invalid([file], str(error) if isinstance(error, LimitError) else f"is no YAML: {error}") from error
    if not isinstance(document, dict):
        raise _invalid([file], "is no kubeconfig: expected a mapping with clusters, users and contexts")
    return document


def _find(part: str, name: str, documents: Sequence[tuple[Path, Entry]]) -> tuple[Path, Entry]:
    """The entry with this name, and its file, to which paths are relative."""
    names = []
    for file, document in documents:
        for entry in document.get(f"{part}s") or ():
            if isinstance(entry, dict) and isinstance(entry.get(part), dict):
                if entry.get("name") == name:
                    return file, entry[part]
                names.append(str(entry.get("name")))
    files = [file for file, _ in documents]
    raise _invalid(files, f"has no {part} {name!r}: there are {', '.join(names) or 'none'}")


def _token(user: Entry, file: Path) -> Path | str | TokenPlugin | None:
    """The token of a user, its file, or the program that prints it."""
    if user.get("tokenFile"):
        return file.parent / str(user["tokenFile"])
    if user.get("token") or not user.get("exec"):
        return user.get("token")
    plugin = user["exec"]
    program = str(plugin["command"])
    command = [str(file.parent / program) if "/" in program else program, *map(str, plugin.get("args") or ())]
    variables = {str(entry["name"]): str(entry["value"]) for entry in plugin.get("env") or ()}
    return TokenPlugin(command, variables, str(plugin["apiVersion"]))


def _pem(entry: Entry, key: str, file: Path) -> Pem | None:
    """A certificate or key, which may be in the kubeconfig itself."""
    if data := entry.get(f"{key}-data"):
        return base64.b64decode(data, validate=True)
    return file.parent / entry[key] if entry.get(key) else None


def _invalid(files: Sequence[Path], problem: str) -> ConfigInvalidError:
    return ConfigInvalidError(_SETTING, [f"{', '.join(map(str, files))}: {problem}"])


def own_namespace(token: str = "") -> str:
    """The namespace of the pod in which IACE runs; outside of a cluster that of the token's account, or the default."""
    file = SERVICE_ACCOUNT / "namespace"
    if file.exists():
        return file.read_text(encoding="utf-8").strip()
    try:
        claims = load_json(base64.urlsafe_b64decode(token.split(".")[1] + "=="))
        return str(claims["kubernetes.io"]["namespace"])
    except ValueError, LookupError, TypeError:
        return "default"
