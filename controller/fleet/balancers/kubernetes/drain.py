"""Isolates and restores pods by the labels that Services select them by.

With `isolate = "label"` the serving label becomes "no". A Service that selects by this label stops sending requests,
and the pod stays in its ReplicaSet, StatefulSet or DaemonSet. With `isolate = "replace"` the pod also loses the labels
by which its Services and its ReplicaSet select it, so the ReplicaSet starts another pod. When the isolation ends the
pod gets its labels back, and the ReplicaSet removes the pod with the lowest deletion cost, which is this one. While the
ReplicaSet would remove another one, such as a replacement that is still starting, it does not count this pod yet.

EndpointSlices show which pods get requests. Pods that start while IACE is not running serve. Every change requires that
the pod has not changed since it was read, so manual changes are never overwritten. Open connections continue.
"""

import logging
import re
import time
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any

from controller.fleet.balancers.driver import Driver, Order, Target
from controller.fleet.balancers.kind import BalancerRefusedError, Mark, Member
from controller.fleet.balancers.kubernetes import pods as kubernetes
from controller.fleet.balancers.kubernetes.api import MANAGER, ConflictError, Document, KubernetesApi
from controller.fleet.balancers.kubernetes.lease import OtherControllers
from controller.fleet.balancers.kubernetes.pods import (
    ISOLATED,
    SERVES,
    Fleet,
    Pod,
    PodKey,
    Service,
    Snapshot,
    label_command,
)
from controller.fleet.balancers.plan import Goal, ServerState, Step
from metrics.errors import PlantError, PlantUnavailableError
from metrics.observation import ServiceId
from metrics.shell_text import iace_command

Metadata = dict[str, Any]

_NAME = re.compile(r"[a-z0-9]([a-z0-9.-]*[a-z0-9])?")  # other texts could change the request
_SIBLINGS_MIN = 2  # pods that lack the label because of their template, and not because an operator removed it

_log = logging.getLogger(f"iace.{__name__}")


def isolated(
    pod: Pod, mark: str, label: str, services: Sequence[Service], sibling: Pod | None, *, replace: bool
) -> Metadata:
    """The changes that isolate a pod.

    With `replace` its ReplicaSet starts another pod; pods of other owners are isolated by the label alone.
    """
    annotations: dict[str, str | None] = {kubernetes.MARK: mark, kubernetes.REMOVED_LABELS: None}
    if kubernetes.DELETION_COST not in pod.annotations:  # an operator's own cost stays
        annotations[kubernetes.DELETION_COST] = kubernetes.LOWEST_COST
    changes: Metadata = {"labels": {label: ISOLATED}, "annotations": annotations}
    if replace and pod.is_replaceable:
        selected_by = {name for service in services for name in service.selector}
        selected_by |= {kubernetes.TEMPLATE_HASH, label}
        # A pod that has not returned to its ReplicaSet yet still lacks some of those that it had at first.
        removed = pod.removed or {name: pod.labels[name] for name in sorted(selected_by & pod.labels.keys())}
        annotations[kubernetes.REMOVED_LABELS] = ",".join(f"{name}={value}" for name, value in removed.items())
        changes["labels"] = {**dict.fromkeys(removed), label: ISOLATED}
        # Without an owner the pod would never be deleted; as a dependant it is deleted with its ReplicaSet. `kubectl
        # drain` refuses pods without a controller. Another pod can be that, as it ends with the ReplicaSet, too.
        changes["ownerReferences"] = [{**owner, "controller": False} for owner in _without_pods(pod.owners)]
        if sibling:
            reference = {"apiVersion": "v1", "kind": "Pod", "name": sibling.name, "uid": sibling.uid}
            changes["ownerReferences"].append({**reference, "controller": True})
        # The cluster autoscaler removes no node with a pod that has no controller, unless that is declared as safe.
        if kubernetes.SAFE_TO_EVICT not in pod.annotations:
            annotations[kubernetes.SAFE_TO_EVICT] = "true"
    return changes


def restored(pod: Pod, label: str, *, waits: bool = False) -> Metadata:
    """The changes that end an isolation, and remove its metadata, also from a pod that an operator has readmitted.

    If a replaced pod `waits`, it serves, but its ReplicaSet does not count it yet, and the metadata stays.
    """
    if waits:
        return {"labels": {**pod.removed, label: SERVES, kubernetes.TEMPLATE_HASH: None}}
    annotations: dict[str, str | None] = dict.fromkeys([kubernetes.MARK, kubernetes.REMOVED_LABELS, *pod.set_by_us])
    if pod.removed:  # its ReplicaSet now has a surplus pod, and should delete this one
        annotations[kubernetes.DELETION_COST] = kubernetes.LOWEST_COST
        owners = _without_pods(pod.owners)  # so that its ReplicaSet may adopt it
        return {"labels": {label: None, **pod.removed}, "annotations": annotations, "ownerReferences": owners}
    return {"labels": {label: SERVES} if pod.isolated else {}, "annotations": annotations}


def _without_pods(owners: Sequence[Document]) -> list[Document]:
    return [owner for owner in owners if owner["kind"] != "Pod"]


class Kubernetes(Driver):
    """The pods that match a selector, or with None those of all Services that opt in, each a separate service.

    The value of `label` says whether a pod may serve. With `replace`, a Deployment starts another pod for an isolated
    one. `api` has the namespace, or none for the Services of all namespaces.

    If the Service of an isolated pod is deleted or no longer opts in, the pod remains a node until it is readmitted.
    """

    def __init__(self, api: KubernetesApi, selector: str | None, label: str, *, replace: bool = False) -> None:
        self._api = api
        self._selector = selector
        self._label = label
        self._replace = replace
        self._others = OtherControllers(api, label)
        self._rollouts = kubernetes.Rollouts()
        self._fleets: Mapping[ServiceId, Fleet] = {}
        self._may_be_empty = selector is None
        self._unlabelled: list[Pod] = []  # pods that get no requests, as their template lacks the label
        self._with_leftovers: list[Pod] = []  # pods in service with metadata of an earlier isolation
        self._waiting: set[str] = set()  # nodes that were restored, but not to their ReplicaSet
        self._problems: dict[ServiceId, str] = {}  # why no more pods of a service can be isolated
        self._orphans: set[PodKey] = set()  # the pods whose loss of their owner was logged
        self._remedy = f'add the label {label}: "{SERVES}" to the pod template, and then to the selector of the Service'

    def nodes(self, ours: frozenset[str], deadline_s: float) -> Sequence[Member]:
        """All pods that have not ended; one behind several Services belongs to the first."""
        self._ours = ours
        snapshot = self._read(time.monotonic() + deadline_s)
        if not self._may_be_empty and not snapshot.pods_of(self._fleets[""]):
            scope = f"{self._api.place} with the labels {self._selector!r}"
            raise PlantUnavailableError(f"there is no pod in {scope}: correct [fleet.actuator], or start some")
        self._may_be_empty = True  # after the first pods, the fleet may be scaled to zero
        self._unlabelled, self._with_leftovers, self._problems = [], [], {}
        members: dict[PodKey, Member] = {}
        fleets = {service: snapshot.pods_of(fleet) for service, fleet in self._fleets.items()}
        undo_commands = self._rollouts.undo_commands([*chain(*fleets.values())], snapshot.now_s)
        for service, pods in fleets.items():
            self._note_labels(pods, snapshot)
            if not self._replace and (problem := kubernetes.isolation_problem(pods, self._label, self._remedy)):
                self._problems[service] = problem
            for pod in pods:
                members.setdefault(pod.key, self._member(service, pod, pods, snapshot, undo_commands.get(pod.key, "")))
        for pod in self._abandoned(members.keys(), snapshot):
            if pod.isolated:
                members[pod.key] = self._member(self._former_service(pod, snapshot), pod, (), snapshot, "")
            else:
                self._with_leftovers.append(pod)
        self._orphans &= {key for key, member in members.items() if member.drained}
        return [*members.values()]

    def find(self, order: Order, *, may_wait: bool = True) -> Target:
        """Read the pod. An isolated one is found whether or not IACE still governs its Service."""
        pod = self._find(order.node, order.deadline)
        services: Sequence[Service] = ()
        if order.goal is Goal.DRAINED and not (pod and pod.isolated):
            services = self._services_to_leave(order, pod)
        if pod is None:
            raise BalancerRefusedError(order.request, "there is no such pod, or it is terminating")
        is_out = pod.serving_label != SERVES
        if pod.serving_label is None:  # it serves behind a Service that ignores the label
            services = services or Snapshot(self._api, self._label, order.deadline).services_of(pod)
            is_out = not self._ignoring_label(services)
        state = ServerState(is_out, is_marked=pod.isolated if is_out else kubernetes.MARK in pod.annotations)
        note = kubernetes.held_note(pod, self._label)
        return Target(
            state, f"{note.text}. {note.to_do}", partial(self._write, order, pod, services, may_wait=may_wait)
        )

    def _write(self, order: Order, pod: Pod, services: Sequence[Service], step: Step, *, may_wait: bool) -> None:
        node, _, mark, deadline = order
        if step is Step.DRAIN:
            siblings = self._siblings(pod, self._fleet_of(order).selector, deadline) if self._replace else []
            sibling = next(iter(siblings), None)
            self._change(pod, isolated(pod, mark.text, self._label, services, sibling, replace=self._replace), deadline)
            self._write_event(pod, node, mark.reason, deadline)
        elif step is Step.RENEW_MARK and pod.annotations[kubernetes.MARK] != mark.text:
            self._change(pod, {"annotations": {kubernetes.MARK: mark.text}}, deadline)
        elif step in (Step.RESTORE, Step.REMOVE_MARK):
            waits = may_wait and self._would_displace(pod, deadline)
            self._change(pod, restored(pod, self._label, waits=waits), deadline)
            if waits:
                self._waiting.add(node)

    def complete(self, on_probation: frozenset[str], deadline_s: float, *, renew: bool = True) -> None:
        """Correct labels that prevent pods from serving.

        Pods get the serving label if they get no requests because it is missing in their template, as after a rollback.
        Marks of isolations are removed from pods in service. What fails is repeated at the next call. Without `renew`
        there is none, so restored pods return to their ReplicaSet immediately.
        """
        del on_probation
        ends_s, labelled = time.monotonic() + deadline_s, 0
        for pod in self._unlabelled:
            with suppress(ConflictError, PlantError):
                self._change(pod, {"labels": {self._label: SERVES}}, ends_s)
                labelled += 1
        if labelled:
            text = "%d pods got no requests because they had no serving label; IACE has added it: %s"
            _log.warning(text, labelled, self._remedy)
        for pod in self._with_leftovers:
            with suppress(ConflictError, PlantError):
                self._change(pod, restored(pod, self._label, waits=self._would_displace(pod, ends_s)), ends_s)
        for node in () if renew else self._waiting:
            with suppress(PlantError):
                self._carry_out(Order(node, Goal.IN_SERVICE, Mark("", 0), ends_s), partial(self.find, may_wait=False))
        self._unlabelled, self._with_leftovers, self._waiting = [], [], set()

    def marks(self, deadline_s: float) -> Mapping[str, Mark]:
        """The marks of all pods."""
        snapshot = self._read(time.monotonic() + deadline_s)
        fleets = reversed([*self._fleets.items()])  # a pod of several belongs to the first
        pods = {pod.key: (service, pod) for service, fleet in fleets for pod in snapshot.pods_of(fleet)}
        for pod in self._abandoned(pods.keys(), snapshot):
            pods[pod.key] = self._former_service(pod, snapshot), pod
        return {_node_name(service, pod): pod.mark for service, pod in pods.values() if pod.mark}

    def service_settings(self) -> Mapping[ServiceId, Mapping[str, str]]:
        """The settings in the annotations of each Service, as of the latest reading."""
        return {service: fleet.settings for service, fleet in self._fleets.items() if service}

    def close(self) -> None:
        """Close the connection."""
        self._api.close()

    def _governed(self, ends_s: float) -> Mapping[ServiceId, Fleet]:
        """The fleets that this controller governs now, by service."""
        fleets = kubernetes.find_fleets(self._api, self._selector, self._label, ends_s)
        return fleets if self._api.namespace else self._others.ungoverned_fleets(fleets, ends_s)

    def _read(self, ends_s: float) -> Snapshot:
        """Read the governed fleets, and all pods that may be nodes."""
        self._fleets = self._governed(ends_s)
        snapshot = Snapshot(self._api, self._label, ends_s)
        query = {} if self._selector is None else {"labelSelector": self._selector}
        for namespace in {self._api.namespace, *(fleet.namespace for fleet in self._fleets.values())} - {""}:
            snapshot.read_pods(namespace, **query)
        if self._selector is not None:
            # With `replace`, an operator may have set the label of a pod that has lost the others.
            isolated_pods = self._label if self._replace else f"{self._label}={ISOLATED}"
            snapshot.read_pods(self._api.namespace, labelSelector=isolated_pods)
        elif not self._api.namespace:
            # Those of a whole cluster come from the server's cache, which is much cheaper, but may be seconds old.
            snapshot.read_pods("", labelSelector=f"{self._label}={ISOLATED}", resourceVersion="0")
        return snapshot

    def _member(self, service: ServiceId, pod: Pod, peers: Sequence[Pod], snapshot: Snapshot, rollback: str) -> Member:
        """The state of a pod; `peers` are the pods of its fleet."""
        name = _node_name(service, pod)
        admitted = pod.serving_label == SERVES
        if pod.serving_label is None:  # while a rollout adds the label, older pods serve without it
            is_used = any(peer.serving_label == SERVES and not peer.removed for peer in peers)
            admitted = not is_used or not any(self._label in own.selector for own in snapshot.services_of(pod))
        held = ServerState(not admitted, pod.isolated).is_held_by_others(is_ours=name in self._ours)
        endpoints = snapshot.endpoints(pod.namespace) or {}
        serving = admitted and not snapshot.unrouted(pod) and (pod.ready or pod.name in endpoints)
        is_starting = admitted and not serving and pod.is_starting(snapshot.now_s)
        note = kubernetes.held_note(pod, self._label) if held else kubernetes.state_note(pod, self._label, snapshot)
        if note is None and kubernetes.is_orphaned(pod, peers):
            note = kubernetes.orphan_note(self._label)
            if pod.key not in self._orphans:
                self._orphans.add(pod.key)
                _log.warning("%s: %s. %s", name, note.text, note.to_do)
        return Member(
            name=name,
            address=pod.address,
            alias=None if not service else pod.name if self._api.namespace else f"{pod.namespace}/{pod.name}",
            admitted=admitted,
            serving=serving,
            waiting=is_starting and any(peer.ready for peer in peers),  # without any, the service is down
            held=held,
            drained=pod.isolated,
            unchanged_s=pod.unchanged_s(snapshot.now_s),
            note=note,
            service=service,
            passes_check=pod.ready,
            still_runs=pod.still_runs,
            rollback=rollback,
            is_disposable=pod.isolated and bool(pod.removed),
            drain_problem=self._problems.get(service, ""),
            attributes=pod.attributes,
        )

    def _note_labels(self, pods: Sequence[Pod], snapshot: Snapshot) -> None:
        """Remember pods whose labels `complete` should correct."""
        self._with_leftovers += [pod for pod in pods if pod.has_leftovers]
        siblings = defaultdict[tuple[str, str], list[Pod]](list)
        for pod in pods:
            siblings[pod.owner].append(pod)
        for own in siblings.values():
            # An operator may have removed the label of a single one.
            if own[0].owners and len(own) >= _SIBLINGS_MIN and all(pod.lacks_label for pod in own):
                for pod in own:
                    services = snapshot.unrouted(pod) if pod.serving_label is None else ()
                    if services and not self._ignoring_label(services):
                        self._unlabelled.append(pod)

    def _abandoned(self, current: Collection[PodKey], snapshot: Snapshot) -> list[Pod]:
        """The pods with metadata of an isolation that no controller governs; `current` are those of our fleets."""
        pods = [
            pod for in_namespace in snapshot.pods.values() for pod in in_namespace.values() if pod.key not in current
        ]
        return self._others.ungoverned_pods([pod for pod in pods if pod.isolated or pod.has_leftovers], snapshot.ends_s)

    def _former_service(self, pod: Pod, snapshot: Snapshot) -> ServiceId:
        """The service that an abandoned pod belonged to, or a possible one if that is unknown."""
        if self._selector is not None:
            return ""
        begin, end = "" if self._api.namespace else f"{pod.namespace}/", f"/{pod.name}"
        if nodes := sorted(node for node in self._ours if node.startswith(begin) and node.endswith(end)):
            return nodes[0].removesuffix(end)
        names = [service.name for service in snapshot.services_of(pod)]
        return f"{begin}{next(iter(names), pod.workload[1] or pod.name)}"

    def _find(self, node: str, ends_s: float) -> Pod | None:
        """The current state of the pod that is this node."""
        service, _, name = node.rpartition("/")
        namespace = self._api.namespace or service.partition("/")[0]
        if not (_NAME.fullmatch(name) and _NAME.fullmatch(namespace)):
            return None
        snapshot = Snapshot(self._api, self._label, ends_s)
        snapshot.read_pods(namespace, fieldSelector=f"metadata.name={name}")
        return snapshot.pods[namespace].get(name)

    def _would_displace(self, pod: Pod, ends_s: float) -> bool:
        """Whether the ReplicaSet of a replaced pod would delete another one if it counted this one again.

        It deletes pods that are not ready first. Karpenter also sets the lowest cost, on nodes that it drains.
        """
        if (template := pod.removed.get(kubernetes.TEMPLATE_HASH)) is None:
            return False
        return any(
            not other.ready or other.annotations.get(kubernetes.DELETION_COST) == kubernetes.LOWEST_COST
            for other in self._siblings(pod, f"{kubernetes.TEMPLATE_HASH}={template}", ends_s)
        )

    def _siblings(self, pod: Pod, selector: str, ends_s: float) -> list[Pod]:
        """The other pods of the same owner that match a selector."""
        pods = Snapshot(self._api, self._label, ends_s).read_pods(pod.namespace, labelSelector=selector)
        return [other for other in pods if other.owner == pod.owner and other.name != pod.name]

    def _fleet_of(self, order: Order) -> Fleet:
        """The governed fleet that the node of an order names."""
        service = order.node.rpartition("/")[0]
        fleet = self._fleets.get(service) or self._governed(order.deadline).get(service)
        if fleet is None:
            raise self._unknown_pod(order)
        return fleet

    def _unknown_pod(self, order: Order) -> BalancerRefusedError:
        governed = self._selector or ", ".join(self._fleets) or "no Service"
        text = f"there is no such pod, or it is terminating: IACE governs {governed} in {self._api.place}"
        return BalancerRefusedError(order.request, text)

    def _services_to_leave(self, order: Order, pod: Pod | None) -> list[Service]:
        """The Services that select a pod; `BalancerRefusedError` if it is not governed, or would still get requests."""
        if pod is None or not kubernetes.matches(self._fleet_of(order).selector, pod.labels):
            raise self._unknown_pod(order)
        if problem := self._problems.get(order.node.rpartition("/")[0]):
            raise BalancerRefusedError(order.request, problem)
        if pod.serving_label not in (SERVES, None):
            return []  # it has left them
        replaceable = self._replace and pod.is_replaceable
        if pod.serving_label is None and not replaceable:
            raise BalancerRefusedError(order.request, self._remedy)
        services = Snapshot(self._api, self._label, order.deadline).services_of(pod)
        ignoring_label = self._ignoring_label(services)
        if not services or (len(ignoring_label) == len(services) and not replaceable):
            raise BalancerRefusedError(
                order.request,
                f"no Service selects it by the label {self._label}, so it would still get requests: add {self._label}: "
                f'"{SERVES}" to the selector of its Service (there is {", ".join(ignoring_label) or "none"})',
            )
        return services

    def _ignoring_label(self, services: Sequence[Service]) -> list[str]:
        """The names of those Services that still send requests to isolated pods."""
        return [service.name for service in services if self._label not in service.selector]

    def _write_event(self, pod: Pod, node: str, reason: str, ends_s: float) -> None:
        """Show an isolation in `kubectl describe pod`, if IACE may create events."""
        end = "It returns once it is healthy"
        if self._replace and pod.is_replaceable:
            keep = label_command(pod, f"{self._label}=mine")
            end = f"Another pod replaces it, and it is deleted when its isolation ends. To keep it: {keep}"
        now, explain = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()), iace_command("explain", node)
        event = {
            "metadata": {"generateName": f"{pod.name}-"},
            "involvedObject": {"kind": "Pod", "namespace": pod.namespace, "name": pod.name, "uid": pod.uid},
            "type": "Warning",
            "reason": "Isolated",
            "message": f"IACE has taken this pod out of service: {reason}. {end}. More: {explain}",
            "source": {"component": MANAGER},
            "firstTimestamp": now,
            "lastTimestamp": now,
        }
        with suppress(ConflictError, PlantError):
            self._api.within(pod.namespace).create("events", event, ends_s)

    def _change(self, pod: Pod, metadata: Metadata, ends_s: float) -> None:
        changes = {"metadata": {"resourceVersion": pod.version, **metadata}}
        self._api.within(pod.namespace).patch("pods", pod.name, changes, ends_s)


def _node_name(service: ServiceId, pod: Pod) -> str:
    return f"{service}/{pod.name}" if service else pod.name
