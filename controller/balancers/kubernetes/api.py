"""Connects to a Kubernetes API server, and sends the requests that are needed to isolate pods, each with a deadline.

A change includes the version of the object that it is based on, and the server rejects it if the object has changed
since. `pods.py` reads the objects.

The address and the credentials come from a kubeconfig, or from the pod that this runs in. Files are named, not copied:
tokens and certificates are renewed on disk, so a token is read for each request and a certificate for each connection.
"""

import copy
import json
import logging
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from email.utils import parsedate_to_datetime
from functools import cache
from http import HTTPStatus
from operator import itemgetter
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from controller.balancers.kind import ChangedMeanwhileError
from controller.balancers.kubernetes.credentials import (
    Credentials,
    RenewedKubeconfig,
    kubeconfig_files,
    own_namespace,
    service_account,
)
from controller.balancers.kubernetes.settings import KubernetesSettings
from controller.runtime.documents import LimitError, expecting, load_json
from controller.runtime.endpoint import checked_token, parse_endpoint
from controller.runtime.http_client import Answer, StatusError, Stream, Transport
from metrics.errors import ConfigInvalidError, PlantError, PlantRefusedError, PlantUnavailableError

Document = Mapping[str, Any]

MANAGER = "iace"  # the name under which the API server records IACE's changes

# The API group of each requested kind, all in version 1.
_GROUPS = {
    "pods": "",
    "services": "",
    "nodes": "",
    "events": "",
    "endpointslices": "discovery.k8s.io",
    "poddisruptionbudgets": "policy",
    "leases": "coordination.k8s.io",
    "deployments": "apps",
    "replicasets": "apps",
    "statefulsets": "apps",
    "daemonsets": "apps",
}
PART = 500  # objects in one answer, which need about 20 MB while they are parsed
_REVIEWS = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"
_LATER = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.REQUEST_TIMEOUT)  # temporary refusals
_BUDGET_REFUSALS = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.INTERNAL_SERVER_ERROR)  # the latter for several budgets
_MESSAGE_MAX = 300  # characters


class ConflictError(ChangedMeanwhileError):
    """The object was changed or created in the meantime: read it again, and repeat the decision."""


class EvictionRefusedError(PlantRefusedError):
    """A disruption budget does not allow an eviction now."""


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

    def list[T](
        self, resource: str, read: Callable[[Sequence[Document]], Iterable[T]], ends_s: float, **selectors: str
    ) -> tuple[Sequence[T], float]:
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

    def served(self, groups: Mapping[str, str], ends_s: float) -> dict[str, str]:
        """Those of some resources that the cluster has, each as "GROUP/VERSION/RESOURCE" for `list`.

        `groups` has the API group of each resource. Every account may ask this, whereas a list without the permission
        is refused whether or not its kind exists.
        """

        @cache
        def discover(route: str, key: str) -> Sequence[Document]:
            answer = self._send("GET", route, ends_s)
            documents: Sequence[Document] = self._read(answer, "to name its resources", itemgetter(key))
            return documents

        served: dict[str, str] = {}
        with expecting("the resources of a Kubernetes API server", f"see what answers at {self.url}"):
            versions = {group["name"]: group["versions"] for group in discover("/apis", "groups")}
            for resource, group in groups.items():
                for version in (entry["groupVersion"] for entry in versions.get(group, ())):  # the preferred one first
                    if any(entry["name"] == resource for entry in discover(f"/apis/{version}", "resources")):
                        served[resource] = f"{version}/{resource}"
                        break
        return served

    def patch(self, resource: str, name: str, changes: Document, ends_s: float) -> None:
        """Merge changes into an object, or raise `ConflictError` if its `resourceVersion` has changed."""
        self._change("PATCH", f"{self._route(resource)}/{quote(name, safe='')}", changes, ends_s)

    def create(self, resource: str, document: Document, ends_s: float) -> None:
        """Create an object, or raise `ConflictError` if the name exists already."""
        self._change("POST", self._route(resource), document, ends_s)

    def evict(self, pod: str, version: str, ends_s: float) -> None:
        """Delete a pod if it still has this version; `EvictionRefusedError` if its disruption budget forbids that."""
        eviction = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod, "namespace": self.namespace},
            "deleteOptions": {"preconditions": {"resourceVersion": version}},
        }
        self._change("POST", f"{self._route('pods')}/{quote(pod, safe='')}/eviction", eviction, ends_s)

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

    def may(self, verb: str, resource: str, ends_s: float, name: str = "") -> bool:
        """Whether we have this permission in the namespace, for all objects or for the one with a `name`."""
        kind, _, subresource = resource.partition("/")
        attributes = {"namespace": self.namespace, "verb": verb, "group": _GROUPS[kind], "resource": kind}
        attributes |= {"subresource": subresource} if subresource else {}
        attributes |= {"name": name} if name else {}
        review = {
            "apiVersion": "authorization.k8s.io/v1",
            "kind": "SelfSubjectAccessReview",
            "spec": {"resourceAttributes": attributes},
        }
        answer = self._send("POST", _REVIEWS, ends_s, body=review)
        request = f"to say whether we may {verb} {resource}"
        return self._read(answer, request, lambda document: bool(document["status"]["allowed"]))

    def own_namespace(self) -> str:
        """The namespace of IACE's pod, or else that of its service account."""
        token = self._credentials().token
        with suppress(OSError, UnicodeDecodeError):  # the first request reports that
            token = token.read_text(encoding="utf-8") if isinstance(token, Path) else token
        return own_namespace(token if isinstance(token, str) else "")

    @property
    def place(self) -> str:
        """The namespace, as words for a message."""
        return f"the namespace {self.namespace!r}" if self.namespace else "all namespaces"

    def close(self) -> None:
        """Close the connection; a later request opens a new one."""
        self._transport.close()

    def _route(self, resource: str) -> str:
        version, _, name = resource.rpartition("/")
        version = version or f"{_GROUPS[name]}/v1"
        namespace = f"namespaces/{quote(self.namespace, safe='')}/" if self.namespace else ""
        return f"{'/api' if version == '/v1' else '/apis/'}{version}/{namespace}{name}"

    def _change(self, method: str, route: str, document: Document, ends_s: float) -> None:
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        # Never repeated automatically, because the second request would conflict with the first.
        target = f"{route}?{urlencode(self.options)}"
        answer = self._send(method, target, ends_s, body=document, content_type=kind, repeatable=False)
        if answer.status == HTTPStatus.CONFLICT:
            raise ConflictError
        if document.get("kind") == "Eviction" and answer.status in _BUDGET_REFUSALS:
            reason = self._read(replace(answer, status=HTTPStatus.OK), "to evict a pod", itemgetter("message"))
            raise EvictionRefusedError("to evict a pod", str(reason)[:_MESSAGE_MAX].rstrip("."), "Kubernetes")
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

    def _read[T](self, answer: Answer, request: str, read: Callable[[Document], T]) -> T:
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


_log = logging.getLogger(f"iace.{__name__}")
