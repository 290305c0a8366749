"""Finds the series of a fleet's pods by the labels that Prometheus has for them.

Targets found by Kubernetes' service discovery usually have the labels `pod` and `namespace`, and metrics from
OpenTelemetry have other names for them. A pod's name is more reliable than its address, which another pod may have
had before. Pods in different namespaces can have the same name, for example those of StatefulSets, and so can pods in
different clusters whose metrics one Thanos has. Without these labels the address in `instance` identifies pods, as it
does for other nodes.
"""

from collections.abc import Mapping, Sequence, Set as AbstractSet
from dataclasses import replace
from typing import TYPE_CHECKING

from controller.balancers.kind import Member
from metrics.errors import PlantUnavailableError

if TYPE_CHECKING:
    from controller.readers.prometheus.promql import Selector
    from controller.readers.prometheus.signal_kinds import Labels, Placed, Signal


NAMESPACE_OF: Mapping[str, str] = {
    "pod": "namespace",
    "k8s_pod_name": "k8s_namespace_name",
    "kubernetes_pod_name": "kubernetes_namespace",
}
"""Maps each label for a pod's name to the label for its namespace."""

CLUSTERS = ("cluster", "k8s_cluster_name")
"""The labels that usually name the cluster of a pod."""


def by_pod(signal: Signal, series: Sequence[Labels], members: Sequence[Member], namespace: str | None) -> Placed | None:
    """The signal and its series by pod, restricted to one cluster, and to a namespace unless that is None.

    None if no label has the pods' names. Raises `PlantUnavailableError` if pods of several clusters have these names.
    """
    from controller.readers.prometheus.signal_kinds import node_text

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
    from controller.readers.prometheus.signal_kinds import node_text

    for label in CLUSTERS:
        clusters = {labels.get(label, "") for labels in series}
        matches = sorted({labels.get(label, "") for labels in series if node_text(labels, signal.node) in names})
        if len(matches) > 1:
            raise PlantUnavailableError(
                f"{signal.path}: the clusters {' and '.join(matches)} have pods of the same names, "
                f'so their measurements would be mixed: add {label}="{matches[0]}", or the name of your cluster, '
                "to the selectors of all signals"
            )
        if len(clusters) > 1:
            signal, series = (
                signal.where(label, matches[0]),
                [labels for labels in series if labels.get(label) == matches[0]],
            )
    return signal, series


def of_namespace(starts: Selector, signal: Signal, series: Sequence[Labels]) -> Selector:
    """`starts`, restricted to the namespace and cluster of a signal whose nodes are identified by pod."""
    namespace = NAMESPACE_OF.get(signal.node[-1])
    for label in () if namespace is None else (namespace, *CLUSTERS):
        values = {labels.get(label) for labels in series}
        value = values.pop() if len(values) == 1 else None
        starts = starts.where(label, "=", value) if value else starts
    return starts
