"""A fake Kubernetes API server with the pods and Services of one namespace, and access rights.

EndpointSlices follow the rules of the endpoints controller, and access rights those of RBAC. The tests of the balancer
contract send the same requests to a real API server.
"""

import copy
import http.server
import json
import re
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import cache
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import jsonschema

from testbed.real.served import ServedHttp
from testbed.repository import ROOT

Document = dict[str, Any]
NOTHING: Mapping[str, str] = {}


def pod(name: str, labels: Mapping[str, str], ip: str, port: int) -> Document:
    """A pod as its ReplicaSet creates it, ready immediately."""
    now = _now()
    return {
        "metadata": {
            "name": name,
            "uid": name,
            "creationTimestamp": now,
            "labels": dict(labels),
            "managedFields": [_managed("kube-controller-manager", labels, now)],
        },
        "spec": {"containers": [{"name": "web", "image": "web:1", "ports": [{"containerPort": port}]}]},
        "status": {"phase": "Running", "podIP": ip, "conditions": [condition(ready=True)]},
    }


def condition(*, ready: bool) -> Document:
    """Whether a pod is ready, as of now."""
    return {"type": "Ready", "status": str(ready), "lastTransitionTime": _now()}


def service(name: str, selector: Mapping[str, str]) -> Document:
    """A Service."""
    return {
        "metadata": {"name": name},
        "spec": {"selector": dict(selector), "ports": [{"port": 80, "targetPort": 8080}]},
    }


def endpoint_slices(
    services: Mapping[str, Document], pods: Mapping[str, Document], ports: Sequence[int] = ()
) -> Iterator[Document]:
    """The EndpointSlices of each Service, which decide where requests go."""
    for name, described in services.items():
        selector = described["spec"]["selector"].items()
        yield {
            "metadata": {"name": f"{name}-1", "labels": {"kubernetes.io/service-name": name}},
            "addressType": "IPv4",
            "ports": [{"port": port} for port in ports],
            "endpoints": [
                {
                    "addresses": [pod_document["status"]["podIP"]],
                    "conditions": {"ready": _is_ready(pod_document)},
                    "targetRef": {"kind": "Pod", "name": pod_name},
                }
                for pod_name, pod_document in pods.items()
                if selector <= pod_document["metadata"]["labels"].items()
            ],
        }


def _is_ready(described: Document) -> bool:
    return any(condition["status"] == "True" for condition in described["status"].get("conditions", ()))


def merge_metadata(metadata: Document, patch: Document, manager: str) -> None:
    """Apply a merge patch to a pod's metadata; the API server records who set which label or annotation, and when."""
    previous = {part: dict(metadata.get(part, {})) for part in ("labels", "annotations")}
    for part, changes in patch.items():
        if isinstance(changes, list):  # a merge patch replaces it
            metadata[part] = changes
            continue
        merged = {**metadata.get(part, {}), **changes}
        metadata[part] = {key: value for key, value in merged.items() if value is not None}
    changed = {
        part: {key: value for key, value in metadata.get(part, {}).items() if values.get(key) != value}
        for part, values in previous.items()
    }
    if any(changed.values()):
        for entry in metadata["managedFields"]:
            for part, keys in changed.items():
                for key in keys:
                    entry["fieldsV1"]["f:metadata"][f"f:{part}"].pop(f"f:{key}", None)
        metadata["managedFields"].append(_managed(manager, changed["labels"], _now(), changed["annotations"]))


def selected(things: Mapping[str, Document], query: Mapping[str, str]) -> Iterator[Document]:
    """Select objects by their name or node, and by labels that must exist, or have one of some values."""
    terms = re.findall(r"([^,= ]+)(?:=([^,]*)| in \(([^)]*)\))?", query.get("labelSelector", ""))
    field, _, field_value = query.get("fieldSelector", "").partition("=")
    for name, resource in things.items():
        labels = resource["metadata"].get("labels", {})
        actual = resource["spec"].get("nodeName") if field == "spec.nodeName" else name
        if field_value in ("", actual) and all(
            labels.get(key) in (value or values).split(",") if value or values else key in labels
            for key, value, values in terms
        ):
            yield resource


def _managed(manager: str, labels: Mapping[str, str], now: str, annotations: Mapping[str, str] = NOTHING) -> Document:
    return {
        "manager": manager,
        "operation": "Update",
        "apiVersion": "v1",
        "time": now,
        "fieldsType": "FieldsV1",
        "fieldsV1": {
            "f:metadata": {
                "f:labels": {f"f:{label}": {} for label in labels},
                "f:annotations": {f"f:{annotation}": {} for annotation in annotations},
            }
        },
    }


def _now() -> str:
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


@cache
def openapi() -> Mapping[str, Any]:
    """The document."""
    return _strict(json.loads((ROOT / "tests" / "data" / "kubernetes-api.json").read_text(encoding="utf-8")))


def problems(definition: str, document: object) -> list[str]:
    """The problems of a document that should match a definition."""
    return [f"{error.json_path}: {error.message}" for error in _validator(definition).iter_errors(document)]


def definition_of(api_version: str, kind: str) -> str:
    """Return the name of the definition for a manifest's `apiVersion` and `kind`."""
    group, _, version = api_version.rpartition("/")
    group_version_kind = {"group": group, "version": version, "kind": kind}
    return next(
        name
        for name, definition in openapi()["definitions"].items()
        if group_version_kind in definition.get("x-kubernetes-group-version-kind", ())
    )


@cache
def _validator(definition: str) -> jsonschema.Draft4Validator:
    return jsonschema.Draft4Validator({"$ref": f"#/definitions/{definition}", "definitions": openapi()["definitions"]})


def _strict(schema: Any) -> Any:
    """The same schema without unknown fields; and a port may be a number, which OpenAPI 2 cannot say."""
    if isinstance(schema, list):
        return [_strict(part) for part in schema]
    if not isinstance(schema, dict):
        return schema
    strict = {key: _strict(part) for key, part in schema.items()}
    if schema.get("format") == "int-or-string":
        strict["type"] = ["integer", "string"]
    if schema.get("type") == "object" and isinstance(schema.get("properties"), dict):
        strict.setdefault("additionalProperties", False)
    return strict


NAMESPACE = "shop"
SELECTOR = "app=shop"
LABEL = "iace.dev/serving"
EVERYTHING = frozenset({("*", "*")})

Rights = frozenset[tuple[str, str]]


class Refusal(Exception):  # noqa: N818 - an answer, not an error of ours
    """An error as an answer."""

    def __init__(self, status: int, message: str) -> None:
        self.status, self.document = status, {"kind": "Status", "message": message}
        super().__init__(message)


class KubernetesServer(ServedHttp):
    """An API server on loopback; `with` serves it.

    Attributes:
        namespace: the only namespace.
        pods, services, deployments, replica_sets, stateful_sets, budgets, leases, nodes: by name, as the API has them.
        routes: the objects of further resources in all namespaces, by names such as "networking.k8s.io/v1/ingresses".
        ports: those in all EndpointSlices.
        allows_evictions: whether disruption budgets do.
        events: all that were created.
        rights: the rights of each user, by bearer token, or by name for impersonated users.
        before_change: called once before the next change of a pod is processed.
        requests: method and path of each request.
        guards_owners: whether it checks changes of owners as OpenShift does.
    """

    def __init__(self, *pods: str) -> None:
        self.namespace = NAMESPACE
        self.pods: dict[str, Document] = {}
        self.services: dict[str, Document] = {}
        self.deployments: dict[str, Document] = {}
        self.routes: dict[str, list[Document]] = {"networking.k8s.io/v1/ingresses": []}
        self.replica_sets: dict[str, Document] = {}
        self.stateful_sets: dict[str, Document] = {}
        self.budgets: dict[str, Document] = {}
        self.leases: dict[str, Document] = {}
        self.rights: dict[str, Rights] = {"admin": EVERYTHING}
        self.before_change: Callable[[], object] | None = None
        self.events: list[Document] = []
        self.requests: list[str] = []
        self.guards_owners = False
        self.nodes: dict[str, Document] = {}
        self.ports: Sequence[int] = ()
        self.allows_evictions = True
        self._roles: dict[str, Rights] = {}
        self._changes = 100
        self._turn = threading.RLock()
        server = self

        class Handler(http.server.BaseHTTPRequestHandler):
            disable_nagle_algorithm = True  # or each answer waits 40 ms for an acknowledgement of its headers
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                server._handle(self)

            do_PATCH = do_POST = do_DELETE = do_GET  # noqa: N815 - as the library calls them

        super().__init__(Handler)
        for name in pods:
            self.add_pod(name, {"app": "shop", LABEL: "yes"})
        self.services["shop"] = service("shop", {"app": "shop", LABEL: "yes"})

    def secure(self, context: ssl.SSLContext) -> None:
        """Switch to https; call this before the first request."""
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.url = f"https://{self.address}"

    def add_pod(self, name: str, labels: Mapping[str, str], address: str | None = None) -> None:
        """Add a pod, which is ready immediately."""
        ip, port = (address or f"10.0.0.{len(self.pods) + 1}:8080").split(":")
        self.pods[name] = pod(name, labels, ip, int(port))
        self.pods[name]["metadata"]["namespace"] = self.namespace
        self._changed(self.pods[name])

    def set_ready(self, name: str, *, ready: bool) -> None:
        """Set the readiness of a pod, as the kubelet does."""
        self.pods[name]["status"]["conditions"] = [condition(ready=ready)]
        self._changed(self.pods[name])

    def set_label(self, name: str, value: str | None) -> None:
        """What `kubectl label pod NAME --overwrite LABEL=VALUE` does; None removes the label."""
        merge_metadata(self.pods[name]["metadata"], {"labels": {LABEL: value}}, "kubectl-label")
        self._changed(self.pods[name])

    def _handle(self, request: http.server.BaseHTTPRequestHandler) -> None:
        length = int(request.headers.get("Content-Length") or 0)
        body = json.loads(request.rfile.read(length)) if length else None
        url = urlsplit(request.path)
        with self._turn:
            self.requests.append(f"{request.command} {url.path}")
            query = dict(parse_qsl(url.query))
            try:
                rights = self._rights(request)
                if re.fullmatch(r"/apis(/[^/]+/[^/]+)?", url.path):
                    status, document = 200, self._discovery(url.path)
                else:
                    status, document = self._carry_out(request.command, url.path, query, rights, body)
            except Refusal as refusal:
                status, document = refusal.status, refusal.document
        data = json.dumps(document).encode()
        request.send_response(status)
        request.send_header("Content-Type", "application/json")
        request.send_header("Content-Length", str(len(data)))
        request.end_headers()
        request.wfile.write(data)

    def _rights(self, request: http.server.BaseHTTPRequestHandler) -> Rights:
        """The rights of the user with that token, or of the user that it impersonates."""
        user = (request.headers.get("Authorization") or "").removeprefix("Bearer ")
        if user not in self.rights:
            raise Refusal(401, "Unauthorized")
        return self.rights.get(request.headers.get("Impersonate-User") or user, frozenset())

    def _carry_out(
        self, method: str, path: str, query: Mapping[str, str], rights: Rights, body: Any
    ) -> tuple[int, Document]:
        if path.endswith("/selfsubjectaccessreviews"):
            attributes = body["spec"]["resourceAttributes"]
            resource = "/".join(filter(None, (attributes["resource"], attributes.get("subresource"))))
            is_in_scope = attributes["namespace"] == self.namespace or resource == "nodes"
            allowed = is_in_scope and _allows(rights, attributes["verb"], resource)
            return 201, {**body, "metadata": {}, "status": {"allowed": allowed}}
        if path.endswith("/eviction"):
            return 201, self._evict(body, rights, is_dry_run="dryRun" in query)
        resource, name = re.fullmatch(r".+?(?:/namespaces/[^/]+)?/([a-z]+)(?:/([^/]+))?", path).groups()
        verb = {"GET": "list", "PATCH": "patch", "POST": "create", "DELETE": "delete"}[method]
        if not _allows(rights, verb, resource):
            text = f'{resource} is forbidden: User "iace" cannot {verb} resource "{resource}" in API group "" in the '
            raise Refusal(403, f'{text}namespace "{self.namespace}"')
        if verb == "create":
            return 201, self._create(resource, body)
        if verb == "delete":
            return 200, {"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success"}
        kinds = {"services": self.services, "replicasets": self.replica_sets, "leases": self.leases}
        kinds["deployments"] = self.deployments
        kinds["statefulsets"] = self.stateful_sets
        kinds["poddisruptionbudgets"] = self.budgets
        objects = {"pods": self.pods, "nodes": self.nodes, **kinds}.get(resource, {})
        if verb == "patch":
            if query.get("dryRun") == "All":
                objects = copy.deepcopy(objects)
            if self.guards_owners and "ownerReferences" in body["metadata"] and not _allows(rights, "delete", resource):
                raise Refusal(403, f"{resource} is forbidden: cannot set an ownerRef on a resource you can't delete")
            return 200, self._patch(resource, objects, name, body, query["fieldManager"])
        slices = resource == "endpointslices"
        matching = endpoint_slices(self.services, self.pods, self.ports) if slices else selected(objects, query)
        return 200, {"metadata": {"resourceVersion": "1"}, "items": [*matching, *self._listed_routes(path, rights)]}

    def _discovery(self, path: str) -> Document:
        """The API groups of `routes`, or the resources in one version of a group."""
        served = [name.rpartition("/")[::2] for name in self.routes]
        if path != "/apis":
            return {"resources": [{"name": name} for version, name in served if path == f"/apis/{version}"]}
        groups: dict[str, list[Document]] = {}
        for version in dict(served):
            groups.setdefault(version.partition("/")[0], []).append({"groupVersion": version})
        return {"groups": [{"name": name, "versions": versions} for name, versions in groups.items()]}

    def _listed_routes(self, path: str, rights: Rights) -> list[Document]:
        """The objects of a resource in `routes`. A Role shows only those of the namespace."""
        name = path.removeprefix("/apis/").replace(f"/namespaces/{self.namespace}/", "/")
        if name not in self.routes:
            return []
        if "/namespaces/" in path:
            return [route for route in self.routes[name] if route["metadata"]["namespace"] == self.namespace]
        if rights != EVERYTHING:
            raise Refusal(403, f"{name} is forbidden at the cluster scope")
        return self.routes[name]

    def _evict(self, eviction: Document, rights: Rights, *, is_dry_run: bool) -> Document:
        name = eviction["metadata"]["name"]
        act, self.before_change = self.before_change, None
        if act is not None:
            act()
        if not _allows(rights, "create", "pods/eviction"):
            raise Refusal(403, 'User "iace" cannot create resource "pods/eviction"')
        if not self.allows_evictions:
            raise Refusal(429, "Cannot evict pod as it would violate the pod's disruption budget.")
        if not eviction["deleteOptions"]["preconditions"].items() <= self.pods[name]["metadata"].items():
            raise Refusal(409, "the ResourceVersion in the precondition does not match")
        if not is_dry_run:
            del self.pods[name]
        return {"kind": "Status", "status": "Success"}

    def _create(self, resource: str, body: Document) -> Document:
        name = body["metadata"].get("name")
        if resource == "events":
            self.events.append(body)
        elif resource == "leases":
            if name in self.leases:
                raise Refusal(409, f'leases.coordination.k8s.io "{name}" already exists')
            body["metadata"]["namespace"] = self.namespace
            self.leases[name] = body
            self._changed(body)
        elif resource == "namespaces":
            self.namespace = name
        elif resource == "pods":
            self.add_pod(name, body["metadata"]["labels"])
        elif resource == "services":
            self.services[name] = body
        elif resource == "roles":
            self._roles[name] = granted(body["rules"])
        else:
            for subject in body["subjects"]:
                account = f"system:serviceaccount:{subject.get('namespace')}:{subject['name']}"
                user = subject["name"] if subject["kind"] == "User" else account
                self.rights[user] = self._roles[body["roleRef"]["name"]]
        return body

    def _patch(
        self, resource: str, objects: Mapping[str, Document], name: str, patch: Document, manager: str
    ) -> Document:
        act, self.before_change = self.before_change, None
        if act is not None:
            act()
        if name not in objects:
            raise Refusal(404, f'{resource} "{name}" not found')
        if patch["metadata"].pop("resourceVersion", None) not in (None, objects[name]["metadata"]["resourceVersion"]):
            text = f'Operation cannot be fulfilled on {resource} "{name}": the object has been modified; please apply '
            raise Refusal(409, f"{text}your changes to the latest version and try again")
        if resource in ("pods", "nodes"):
            merge_metadata(objects[name]["metadata"], patch["metadata"], manager)
        else:
            objects[name]["metadata"]["annotations"].update(patch["metadata"]["annotations"])
        objects[name]["spec"].update(patch.get("spec", {}))
        self._changed(objects[name])
        return objects[name]

    def _changed(self, resource: Document) -> None:
        self._changes += 1
        resource["metadata"]["resourceVersion"] = str(self._changes)


def granted(rules: list[Document]) -> Rights:
    """The rights from the rules of a Role, as verb and resource."""
    return frozenset((verb, resource) for rule in rules for verb in rule["verbs"] for resource in rule["resources"])


def _allows(rights: Rights, verb: str, resource: str) -> bool:
    return rights == EVERYTHING or (verb, resource) in rights
