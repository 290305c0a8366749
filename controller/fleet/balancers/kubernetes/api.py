"""Connects to a Kubernetes API server, and sends the requests that are needed to isolate pods, each with a deadline.

A change includes the version of the object that it is based on, and the server rejects it if the object has changed
since. `pods.py` reads the objects.

The address and the credentials come from a kubeconfig, or from the pod that this runs in. Files are named, not copied:
tokens and certificates are renewed on disk, so a token is read for each request and a certificate for each connection.
"""

from __future__ import annotations

import base64
import binascii
import copy
import json
import logging
import math
import os
import ssl
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar
from urllib.parse import quote, urlencode

from controller.fleet.balancers.kubernetes.settings import KubernetesSettings
from controller.system.documents import DocumentError, LimitError, load_json, load_yaml, read_file
from controller.system.endpoint import checked_token, parse_endpoint
from controller.system.http_client import Answer, StatusError, Stream, Transport
from controller.system.processes import run_program
from metrics.errors import ConfigInvalidError, PlantError, PlantRefusedError, PlantUnavailableError

Document = Mapping[str, Any]

MANAGER = "iace"  # the name under which the API server records IACE's changes

# The API group of each requested kind, all in version 1.
_GROUPS = {
    "pods": "",
    "services": "",
    "events": "",
    "endpointslices": "discovery.k8s.io",
    "poddisruptionbudgets": "policy",
    "leases": "coordination.k8s.io",
    "replicasets": "apps",
    "statefulsets": "apps",
    "daemonsets": "apps",
}
PART = 500  # objects in one answer, which need about 20 MB while they are parsed
_REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_LATER = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUEST_TIMEOUT)  # temporary refusals
_MESSAGE_MAX = 300  # characters

_T = TypeVar("_T")


class ConflictError(Exception):
    """The object was changed or created in the meantime: read it again, and repeat the decision."""


class KubernetesApi:
    """One namespace at one API server; raises `ConfigInvalidError` for an invalid address.

    Every call returns or raises a `PlantError` by `ends_s` of `time.monotonic()`.

    Args:
        credentials: the address of the server, and our credentials.
        namespace: "" for all namespaces, in which objects can only be listed.
        renewed: returns the current credentials, for each request and connection.
    """

    def __init__(
        self, credentials: Credentials, namespace: str, renewed: Callable[[], Credentials] | None = None
    ) -> None:
        self.namespace = namespace
        self.source = credentials.source
        self._credentials = renewed or (lambda: credentials)
        self.options = {"fieldManager": MANAGER}
        endpoint = parse_endpoint(credentials.server, f"the API server of {credentials.source}")
        self.url = endpoint.url
        self._transport = Transport(
            endpoint,
            server="the API server",
            address=f"its address in {credentials.source}",
            trust=lambda: self._credentials().trust(),
            authority=f"correct `certificate-authority` in {credentials.source}",
        )

    def within(self, namespace: str) -> KubernetesApi:
        """The same server and connection, for another namespace."""
        other = copy.copy(self)
        other.namespace = namespace
        return other

    def trying(self) -> KubernetesApi:
        """The same server and connection, for changes that are checked but not made."""
        other = copy.copy(self)
        other.options = {**self.options, "dryRun": "All"}
        return other

    def list(
        self, resource: str, read: Callable[[Sequence[Document]], Iterable[_T]], ends_s: float, **selectors: str
    ) -> tuple[Sequence[_T], float]:
        """List the objects of one kind, such as "pods"; returns them with the server's time of day, s.

        `read` parses the documents, which arrive in parts; `selectors` are `labelSelector` and `fieldSelector` in
        Kubernetes' syntax.
        """
        query, items, now_s = {**selectors, "limit": str(PART)}, [], 0.0
        while True:
            answer = self._send("GET", f"{self._route(resource)}?{urlencode(query)}", ends_s)
            part, following = self._read(
                answer,
                f"to list the {resource} of {self.place}",
                lambda document: ([*read(document["items"])], (document.get("metadata") or {}).get("continue")),
            )
            items += part
            now_s = now_s or time_s(answer)
            if not following:
                return items, now_s
            query["continue"] = following

    def patch(self, resource: str, name: str, changes: Document, ends_s: float) -> None:
        """Merge changes into an object, or raise `ConflictError` if its `resourceVersion` has changed."""
        self._change("PATCH", f"{self._route(resource)}/{quote(name, safe='')}", changes, ends_s)

    def create(self, resource: str, document: Document, ends_s: float) -> None:
        """Create an object, or raise `ConflictError` if the name exists already."""
        self._change("POST", self._route(resource), document, ends_s)

    def log(self, pod: str, query: Mapping[str, str], deadline_s: float, silence_s: float) -> Stream:
        """Start to read the log of a pod, which ends after `silence_s` without a line."""
        route = f"{self._route('pods')}/{quote(pod, safe='')}/log?{urlencode(query)}"
        headers = {"Accept": "application/json, */*", **self._authorization(time.monotonic() + deadline_s)}
        try:
            return self._transport.stream(route, deadline_s=deadline_s, silence_s=silence_s, headers=headers)
        except StatusError as error:
            request = f"to read the log of {pod}"
            self._read(error.answer, request, lambda _: None)  # raises the error with the server's reason
            raise self._error(error.answer.status, "", request) from error

    def may(self, verb: str, resource: str, ends_s: float) -> bool:
        """Whether we have this permission in the namespace; changes nothing."""
        attributes = {"namespace": self.namespace, "verb": verb, "group": _GROUPS[resource], "resource": resource}
        review = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes},
        }
        answer = self._send("POST", _REVIEWS, ends_s, body=review)
        request = f"to say whether we may {verb} {resource}"
        return self._read(answer, request, lambda document: bool(document["status"]["allowed"]))

    @property
    def place(self) -> str:
        """The namespace, as words for a message."""
        return f"the namespace {self.namespace!r}" if self.namespace else "all namespaces"

    def close(self) -> None:
        """Close the connection; a later request opens a new one."""
        self._transport.close()

    def _route(self, resource: str) -> str:
        group = _GROUPS[resource]
        namespace = f"namespaces/{quote(self.namespace, safe='')}/" if self.namespace else ""
        return f"{f'/apis/{group}' if group else '/api'}/v1/{namespace}{resource}"

    def _change(self, method: str, route: str, document: Document, ends_s: float) -> None:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        # Never repeated automatically, because the second request would conflict with the first.
        target = f"{route}?{urlencode(self.options)}"
        answer = self._send(method, target, ends_s, body=document, content_type=kind, repeatable=False)
        if answer.status == HTTPStatus.CONFLICT:
            raise ConflictError
        self._read(answer, f"{method} {route}", lambda _: None)

    def _send(
        self,
        method: str,
        route: str,
        ends_s: float,
        *,
        body: Document | None = None,
        content_type: str | None = None,
        repeatable: bool = True,
    ) -> Answer:
        headers = {} if content_type is None else {"Content-Type": content_type}
        headers |= self._authorization(ends_s)
        data, deadline_s = None if body is None else json.dumps(body).encode(), max(0.0, ends_s - time.monotonic())
        return self._transport.request(
            method, route, deadline_s=deadline_s, body=data, repeatable=repeatable, headers=headers
        )

    def _authorization(self, ends_s: float) -> dict[str, str]:
        """The header with the token, which is read for each request, because it is renewed on disk."""
        try:
            token = self._credentials().bearer(ends_s)
            return {} if token is None else {"Authorization": f"Bearer {checked_token(token)}"}
        except (OSError, UnicodeDecodeError, ConfigInvalidError) as error:
            reason = "; ".join(error.problems) if isinstance(error, ConfigInvalidError) else error
            raise PlantUnavailableError(f"the token of {self.source} cannot be used: {reason}") from error

    def _read(self, answer: Answer, request: str, read: Callable[[Document], _T]) -> _T:
        """Interpret a successful answer; `request` describes the request, such as "to list the pods"."""
        try:
            document = load_json(answer.body)
        except LimitError as error:
            raise PlantUnavailableError(f"{self.url} was asked {request}: {error}; see what answers there") from error
        except ValueError:
            document = None
        if not isinstance(document, dict) or answer.status not in (HTTPStatus.OK, HTTPStatus.CREATED):
            message = document.get("message") if isinstance(document, dict) else None
            raise self._error(answer.status, str(message or "")[:_MESSAGE_MAX], request)
        try:
            return read(document)
        except (LookupError, TypeError, ValueError, AttributeError, OverflowError) as error:
            raise PlantUnavailableError(
                f"{self.url} was asked {request}: expected the form of Kubernetes' API, but {error!r}; see what "
                "answers there"
            ) from error

    def _error(self, status: int, message: str, request: str) -> PlantError:
        """The error for an unsuccessful answer, with the server's message and a remedy."""
        is_refusal = message != "" and status < HTTPStatus.INTERNAL_SERVER_ERROR and status not in _LATER
        remedies: dict[int, str] = {
            HTTPStatus.UNAUTHORIZED: f": renew the credentials of {self.source}",
            HTTPStatus.FORBIDDEN: "; allow it by a Role, as docs/balancers/kubernetes.md has it",
        }
        if is_refusal or status in remedies:
            reason = f"{message or self.url} (HTTP {status}){remedies.get(status, '')}"
            return PlantRefusedError(request, reason, "Kubernetes")
        return PlantUnavailableError(
            f"{self.url} was asked {request}: expected the answer of a Kubernetes API server, but HTTP {status} came"
            f"{f', saying: {message}' if message else ' without a reason'}; see what is wrong there, or what else "
            "answers there"
        )


def time_s(answer: Answer) -> float:
    """The server's time of day, s; this machine's if the answer has none."""
    try:
        return parsedate_to_datetime(answer.headers.get("date", "")).timestamp()
    except ValueError:
        return time.time()


def own_namespace() -> str:
    """The namespace of the pod in which IACE runs; outside of a cluster the default one."""
    file = SERVICE_ACCOUNT / "namespace"
    return file.read_text(encoding="utf-8").strip() if file.exists() else "default"


def connect_api(settings: KubernetesSettings) -> KubernetesApi:
    """Create a client for the configured API server; raises `ConfigInvalidError` without usable credentials."""
    namespace = settings.namespace or ""
    if settings.server is not None:
        return KubernetesApi(Credentials(settings.server, "fleet.actuator.server"), namespace)
    if files := kubeconfig_files(settings.kubeconfig):
        kubeconfig = RenewedKubeconfig(files, settings.context)
        return KubernetesApi(kubeconfig.credentials(), namespace, kubeconfig.credentials)
    account = service_account()
    assert account is not None  # noqa: S101 - there are no files only where there is one
    return KubernetesApi(account, namespace)


# The credentials.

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
        if self.authority is None:
            context = ssl.create_default_context()
        else:
            context = ssl.create_default_context(cadata=_read(self.authority).decode("ascii", "replace"))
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
    own = Path.home() / USERS_OWN
    if own.exists():
        return [own]
    problem = f"there is no {own}, no variable KUBECONFIG, and this is no pod: name a kubeconfig in it"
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

_log = logging.getLogger(f"iace.{__name__}")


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
