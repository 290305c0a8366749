"""Kubernetes: removes pods from their Service by changing a label."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping, Sequence, Set as AbstractSet
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from pydantic import Field

from controller.fleet.balancers.kind import Actuator, Backend, BalancerKind, Member
from metrics.errors import PlantUnavailableError

if TYPE_CHECKING:
    from controller.fleet.nodes import Labels, Placed
    from controller.fleet.promql import Selector
    from controller.fleet.signal_kinds import Signal
    from controller.loop.leadership.plant_lease import LeaseKeeper

_LABEL = re.compile(r"([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?")


class KubernetesKind(BalancerKind):
    """The pods in one namespace that match a selector, or the pods of all Services that opt in."""

    kind = "kubernetes"
    service_term = "Service"

    namespace: str | None = Field(
        default=None,
        min_length=1,
        description="The namespace of the pods. Not set: all, with `services`.",
    )
    selector: str | None = Field(
        default=None,
        min_length=1,
        description="The selector of the pods that are peers, as for `kubectl get pods --selector`.",
    )
    services: Literal["labelled"] | None = Field(
        default=None,
        description="Instead of `selector`: with `labelled`, IACE governs every Service with the label "
        "`iace.dev/govern=yes`, and notices new ones.",
    )
    label: str = Field(
        default="iace.dev/serving",
        description='The label that is "yes" in the pod template and in the Service\'s selector. IACE sets it to "no" '
        "to isolate a pod.",
    )
    isolate: Literal["label", "replace"] = Field(
        default="label",
        description="How a pod is isolated. `label`: its Deployment, StatefulSet or DaemonSet keeps it, and it returns "
        "once it is healthy. `replace`: a Deployment starts another pod for it, which needs no preparation; pods of "
        "other kinds are isolated by the label.",
    )
    kubeconfig: Path | None = Field(
        default=None,
        strict=False,
        description="Where the credentials are. Not set: the variable KUBECONFIG, the pod's own service account, or "
        "`~/.kube/config`.",
    )
    context: str | None = Field(
        default=None, min_length=1, description="The kubeconfig's context. Not set: its current one."
    )
    server: str | None = Field(
        default=None, min_length=1, description="The address of a `kubectl proxy`, instead of credentials."
    )

    def problems(self) -> Iterator[tuple[str, str]]:
        if self.namespace is None and self.services is None:
            yield "namespace", "needs the namespace of the pods that are the nodes"
        if self.selector is None and self.services is None:
            yield (
                "selector",
                'needs the labels of the pods that are the nodes, such as "app=shop"; or set services = "labelled"',
            )
        elif self.selector is not None and self.services is not None:
            yield "services", "excludes `selector`: remove one of them"
        elif self.selector is not None and self.label in self.selector:
            yield "selector", f"must not select by {self.label}: an isolated pod would be gone"
        if not _LABEL.fullmatch(self.label):
            yield "label", f"{self.label!r} is not a label of Kubernetes: expected [domain/]name"
        if self.server is not None and (self.kubeconfig is not None or self.context is not None):
            yield "server", "excludes kubeconfig and context: remove them, or the server"

    def make_actuator(self) -> Actuator:
        from controller.fleet.balancers.kubernetes.api import connect_api
        from controller.fleet.balancers.kubernetes.drain import Kubernetes

        return Kubernetes(connect_api(self), self.selector, self.label, replace=self.isolate == "replace")

    def make_lease_keeper(self) -> LeaseKeeper:
        from controller.fleet.balancers.kubernetes.api import connect_api, own_namespace
        from controller.fleet.balancers.kubernetes.lease import OPTED_IN, OPTED_IN_EVERYWHERE, KubernetesLeaseKeeper

        if self.namespace is None:
            return KubernetesLeaseKeeper(connect_api(self).within(own_namespace()), OPTED_IN_EVERYWHERE)
        return KubernetesLeaseKeeper(connect_api(self), self.selector or OPTED_IN)

    def check_access(self, deadline_s: float) -> str:
        from controller.fleet.balancers.kubernetes.doctor import check_access

        return check_access(self, deadline_s)

    def check_reload(self, deadline_s: float) -> str:
        from controller.fleet.balancers.kubernetes.doctor import check_owners

        return check_owners(self, deadline_s)

    def node_labels(self) -> Sequence[str]:
        return [*(label for pair in NAMESPACE_OF.items() for label in pair), *CLUSTERS]

    def place(self, signal: Signal, series: Sequence[Labels], members: Sequence[Member]) -> Placed:
        return by_pod(signal, series, members, self.namespace) or (signal, series)

    def former_members(self, names: Sequence[str], members: Sequence[Member]) -> Sequence[Member]:
        """The named pods that belonged to the same Deployment or DaemonSet as one of the members."""
        siblings = {owner: member for member in members if (owner := _owner(member.alias or member.name)) is not None}
        pods = []
        for name in names:
            if (sibling := siblings.get(_owner(name) or "")) is not None:
                service, slash, _ = sibling.name.rpartition("/")
                own_name = f"{service}{slash}{name.rpartition('/')[2]}"
                pods.append(replace(sibling, name=own_name, address=None, alias=sibling.alias and name))
        return pods

    def further_settings(self) -> Sequence[str]:
        from controller.fleet.balancers.kubernetes.api import service_account

        off = "" if service_account() is not None else "# "  # for the probes of the shipped manifests
        return (
            "# The kubelet's probes and Prometheus reach the pod from outside. All other requests need a token.",
            f"{off}[api]",
            f'{off}host = "0.0.0.0"',
        )

    @classmethod
    def find_backends(cls, targets: Sequence[str], deadline_s: float) -> list[Backend]:
        from controller.fleet.balancers.kubernetes.doctor import find_pods
        from controller.fleet.balancers.kubernetes.pods import GOVERN

        if len(targets) > 1:
            text = "only one --pods is proposed; for several Services, label them %s and give --pods NAMESPACE"
            logging.getLogger(f"iace.{__name__}").warning(text, GOVERN)
        return [find_pods(target, deadline_s) for target in targets]


# Finds the series of a fleet's pods by the labels that Prometheus has for them.
#
# Targets found by Kubernetes' service discovery usually have the labels `pod` and `namespace`, and metrics from
# OpenTelemetry have other names for them. A pod's name is more reliable than its address, which another pod may have
# had before. Pods in different namespaces can have the same name, for example those of StatefulSets, and so can pods in
# different clusters whose metrics one Thanos has. Without these labels the address in `instance` identifies pods, as it
# does for other nodes.

NAMESPACE_OF: Mapping[str, str] = {
    "pod": "namespace",
    "k8s_pod_name": "k8s_namespace_name",
    "kubernetes_pod_name": "kubernetes_namespace",
}
"""Maps each label for a pod's name to the label for its namespace."""

CLUSTERS = ("cluster", "k8s_cluster_name")
"""The labels that usually name the cluster of a pod."""

_LETTERS = "[bcdfghjklmnpqrstvwxz2456789]"  # the letters in random names by Kubernetes
# The pods of a Deployment have the hash of their template in their names, those of a DaemonSet do not.
_POD_NAME = re.compile(rf"(?P<owner>.+?)(?:-{_LETTERS}{{6,10}})?-{_LETTERS}{{5}}")


def _owner(name: str) -> str | None:
    match = _POD_NAME.fullmatch(name)
    return None if match is None else match["owner"]


def by_pod(signal: Signal, series: Sequence[Labels], members: Sequence[Member], namespace: str | None) -> Placed | None:
    """The signal and its series by pod, restricted to one cluster, and to a namespace unless that is None.

    None if no label has the pods' names. Raises `PlantUnavailableError` if pods of several clusters have these names.
    """
    from controller.fleet.nodes import node_text

    names = {member.alias or member.name for member in members}
    for pod, label in NAMESPACE_OF.items():
        restricted, own_series = signal, series
        node: tuple[str, ...] = (pod,)
        if all(labels.get(label) for labels in series):
            if namespace is None:
                node = (label, pod)
            else:
                restricted = signal.where(label, namespace)
                own_series = [labels for labels in series if labels[label] == namespace]
        if all(labels.get(pod) for labels in own_series) and not names.isdisjoint(
            node_text(labels, node) for labels in own_series
        ):
            return _of_cluster(replace(restricted, node=node), own_series, names)
    return None


def _of_cluster(signal: Signal, series: Sequence[Labels], names: AbstractSet[str]) -> Placed:
    """The signal and its series, restricted to the one cluster that has pods with these names."""
    from controller.fleet.nodes import node_text

    for label in CLUSTERS:
        clusters = {labels.get(label, "") for labels in series}
        own = sorted({labels.get(label, "") for labels in series if node_text(labels, signal.node) in names})
        if len(own) > 1:
            raise PlantUnavailableError(
                f"{signal.path}: the clusters {' and '.join(own)} have pods of the same names, so their measurements "
                f'would be mixed: add {label}="{own[0]}", or the name of your cluster, to the selectors of all signals'
            )
        if len(clusters) > 1:
            signal, series = signal.where(label, own[0]), [labels for labels in series if labels.get(label) == own[0]]
    return signal, series


def of_namespace(starts: Selector, signal: Signal, series: Sequence[Labels]) -> Selector:
    """`starts`, restricted to the namespace and cluster of a signal whose nodes are identified by pod."""
    namespace = NAMESPACE_OF.get(signal.node[-1])
    for label in () if namespace is None else (namespace, *CLUSTERS):
        values = {labels.get(label) for labels in series}
        value = values.pop() if len(values) == 1 else None
        starts = starts.where(label, "=", value) if value else starts
    return starts
