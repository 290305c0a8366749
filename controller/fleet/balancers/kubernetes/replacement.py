"""Replaces a pod: releases it from its ReplicaSet, waits for the new pod, and evicts it.

A ReplicaSet ignores the pods of other controllers, so IACE makes the pod's Deployment its controller. The pod keeps its
labels. Network policies and disruption budgets thus still cover it, and its node does not look empty to the scheduler.
An annotation says what the pod waits for, so any later IACE can finish the replacement.

A replacement that is scheduled on a bad node is released too. It fills that node as a *placeholder* until the scheduler
chooses another one.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from controller.fleet.balancers.kind import BalancerRefusedError, Mark
from controller.fleet.balancers.kubernetes import events, pod_changes
from controller.fleet.balancers.kubernetes.api import ConflictError, Document, EvictionRefusedError, KubernetesApi
from controller.fleet.balancers.kubernetes.pods import (
    MARK,
    SERVES,
    STARTING_S,
    TEMPLATE_HASH,
    Pod,
    Replacement,
    Snapshot,
)
from metrics.errors import PlantError, PlantRefusedError
from metrics.observation import BalancerNote
from metrics.shell_text import shell_command

SCHEDULING_S = 5.0  # for which a pod that may leave at once waits until its replacement has a node
PLACEHOLDERS_MAX = 8  # of a ReplicaSet

_Place = tuple[str, str, str]  # a namespace, a ReplicaSet and a node


class _ReplicaSet(NamedTuple):
    replicas: float  # infinite if IACE may not read it
    controller: Document | None


@dataclass(frozen=True, slots=True)
class _Siblings:
    """The pods of one ReplicaSet, with those that IACE has released, at the server's time `now_s`."""

    replica_set: _ReplicaSet
    pods: Sequence[Pod]
    now_s: float

    @property
    def counted(self) -> list[Pod]:
        """The pods that the ReplicaSet counts."""
        return [pod for pod in self.pods if pod.replacement is None]

    @property
    def are_scheduled(self) -> bool:
        return len(self.counted) >= self.replica_set.replicas and all(pod.host for pod in self.counted)

    @property
    def placeholders_max(self) -> int:
        """With so many placeholders, a node is fuller than any other."""
        return min(PLACEHOLDERS_MAX, max(Counter(pod.host for pod in self.counted).values(), default=0) + 1)

    def has_ready(self, count: float) -> bool:
        """Whether so many counted pods are ready, or all that the ReplicaSet wants after it has shrunk."""
        needed = min(count, self.replica_set.replicas)
        return sum(pod.ready for pod in self.counted) >= (needed if math.isfinite(needed) else len(self.counted))


class Replacements:
    """The replacements at one API server; `label` is the serving label.

    Attributes:
        bad_hosts: the nodes that should get no replacements.
    """

    def __init__(self, api: KubernetesApi, label: str) -> None:
        self.bad_hosts: frozenset[str] = frozenset()
        self._api = api
        self._label = label
        self._refusals: dict[str, str] = {}  # why each pod was not evicted, by its uid
        self._no_room_since_s: dict[_Place, float] = {}  # since when no other node has taken its replacements

    def start(self, pod: Pod, mark: Mark, ends_s: float, *, comes_first: bool, leaves_by_label: bool) -> None:
        """Release a pod. If the replacement `comes_first`, the pod serves until that is ready.

        `leaves_by_label` says that a Service selects by the serving label, which no disruption budget would check.
        """
        siblings = self._siblings(pod, ends_s)
        if leaves_by_label and not comes_first:
            comes_first = not self._budget_allows(pod, ends_s)
        replacement = Replacement(
            since_s=siblings.now_s,
            ready_min=sum(other.ready and not other.is_placeholder for other in siblings.pods) if comes_first else 0,
            had_label=pod.serving_label is not None,
            keeps_label=comes_first and leaves_by_label,
        )
        self._release(pod, mark.text, replacement, siblings, ends_s)

    def advance(self, released: Sequence[Pod], ends_s: float) -> None:
        """Take the next step for these pods. What fails is repeated at the next call."""
        uids = {pod.uid for pod in released}
        self._refusals = {uid: reason for uid, reason in self._refusals.items() if uid in uids}
        self._no_room_since_s = {place: at for place, at in self._no_room_since_s.items() if place[2] in self.bad_hosts}
        for example in {(pod.namespace, pod.owner): pod for pod in released}.values():
            with suppress(ConflictError, PlantError):
                siblings = self._siblings(example, ends_s)
                leaving = [pod for pod in siblings.pods if pod.uid in uids and pod.isolated]
                if leaving and not self._steer(leaving, siblings, ends_s):
                    self._evict_replaced(leaving, siblings, ends_s)

    def finish(self, pod: Pod, ends_s: float) -> bool:
        """Evict a released pod whose isolation ends, if it is replaced; returns whether it is gone."""
        siblings = self._siblings(pod, ends_s)
        if not pod.is_placeholder and not siblings.has_ready(math.inf):
            return False
        try:
            self._api.within(pod.namespace).evict(pod.name, pod.version, ends_s)
        except PlantRefusedError:
            return False
        return True

    def has_no_room(self, pod: Pod) -> bool:
        """Whether a pod has started on a bad node because no other node would take it."""
        return pod.created_s >= self._no_room_since_s.get(_place(pod), math.inf)

    def note(self, pod: Pod, now_s: float, *, is_serving: bool) -> BalancerNote:
        """What a released pod waits for."""
        begin = "it still gets requests" if is_serving else "it keeps running"
        delete = shell_command("kubectl", "delete", "pod", pod.name, "--namespace", pod.namespace)
        if refusal := self._refusals.get(pod.uid):
            to_do = f"Check its disruption budget and IACE's permissions. To remove it anyway: {delete}"
            return BalancerNote(f"{begin}, because Kubernetes refuses to evict it: {refusal}", to_do)
        if pod.is_placeholder:
            return BalancerNote(f"it has started on the bad node {pod.host}", "Nothing", needs_action=False)
        text = f"{begin} until its replacement is ready"
        if pod.replacement is not None and now_s - pod.replacement.since_s < STARTING_S:
            return BalancerNote(text, "Nothing yet: wait for the new pod", needs_action=False)
        return BalancerNote(text, f"See why the new pod does not start. To remove this one anyway: {delete}")

    def _steer(self, leaving: Sequence[Pod], siblings: _Siblings, ends_s: float) -> bool:
        """Turn the replacements on bad nodes into placeholders; returns whether there were any."""
        since_s = min(pod.replacement.since_s if pod.replacement else math.inf for pod in leaving)
        misplaced = [
            pod
            for pod in siblings.counted
            if pod.host in self.bad_hosts and pod.created_s >= since_s and not self.has_no_room(pod)
            if pod.serving_label in (None, SERVES)
        ]
        if sum(pod.is_placeholder for pod in siblings.pods) >= siblings.placeholders_max:
            self._no_room_since_s |= {_place(pod): since_s for pod in misplaced}
            return False
        for pod in misplaced:
            replacement = Replacement(siblings.now_s, 0, had_label=pod.serving_label is not None, is_placeholder=True)
            self._release(pod, leaving[0].annotations[MARK], replacement, siblings, ends_s)
            events.warn(self._api, pod, "BadNode", f"IACE replaces this pod, because {pod.host} is bad", ends_s)
        return bool(misplaced)

    def _evict_replaced(self, leaving: Sequence[Pod], siblings: _Siblings, ends_s: float) -> None:
        """Evict those of the pods that their service can spare."""
        for pod in leaving:
            replacement = pod.replacement
            if replacement is None or not siblings.has_ready(replacement.ready_min):
                continue
            if not siblings.are_scheduled and 0.0 <= siblings.now_s - replacement.since_s < SCHEDULING_S:
                continue
            if pod.host in self.bad_hosts and not all(other.host for other in siblings.counted):
                self._no_room_since_s[_place(pod)] = replacement.since_s  # the waiting pod may take its place
            self._evict(pod, siblings, ends_s)

    def _evict(self, pod: Pod, siblings: _Siblings, ends_s: float) -> None:
        """Evict a pod. Without that permission, its ReplicaSet deletes it as a surplus pod with the lowest cost."""
        try:
            self._api.within(pod.namespace).evict(pod.name, pod.version, ends_s)
        except PlantRefusedError as error:
            is_replaced = siblings.has_ready(math.inf)
            if is_replaced or siblings.now_s - pod.changed_s >= STARTING_S:  # until then a budget may only be waiting
                self._note_refusal(pod, error.reason, ends_s)
            is_other_refusal = is_replaced and not isinstance(error, EvictionRefusedError)
            if is_other_refusal and not self._api.within(pod.namespace).may("create", "pods/eviction", ends_s):
                changes = {"labels": pod.removed, "ownerReferences": pod_changes.original_owners(pod)}
                pod_changes.change(self._api, pod, changes, ends_s)

    def _note_refusal(self, pod: Pod, reason: str, ends_s: float) -> None:
        """Report the second refusal, since a budget needs a moment to count the replacement."""
        earlier = self._refusals.get(pod.uid)
        self._refusals[pod.uid] = "" if earlier is None else reason
        if earlier == "":
            events.warn(self._api, pod, "EvictionRefused", f"IACE cannot evict this pod: {reason}", ends_s)

    def _budget_allows(self, pod: Pod, ends_s: float) -> bool:
        try:
            self._api.within(pod.namespace).trying().evict(pod.name, pod.version, ends_s)
        except PlantRefusedError as error:
            return not isinstance(error, EvictionRefusedError)
        return True

    def _release(self, pod: Pod, mark: str, replacement: Replacement, siblings: _Siblings, ends_s: float) -> None:
        """Give a pod to its Deployment, or without one to a sibling."""
        others = (other for other in siblings.counted if other.uid != pod.uid)
        references = ({"apiVersion": "v1", "kind": "Pod", "name": other.name, "uid": other.uid} for other in others)
        controller = siblings.replica_set.controller or next(references, None)
        if controller is None:
            raise BalancerRefusedError(f"to replace {pod.name!r}", "its ReplicaSet has no Deployment and no other pod")
        pod_changes.change(
            self._api, pod, pod_changes.released(pod, mark, self._label, replacement, controller), ends_s
        )

    def _siblings(self, pod: Pod, ends_s: float) -> _Siblings:
        template = None if pod.removed else pod.labels.get(TEMPLATE_HASH)
        snapshot = Snapshot(self._api, self._label, ends_s)
        pods = snapshot.read_pods(pod.namespace, labelSelector=f"{TEMPLATE_HASH}={template}" if template else "")
        siblings = [other for other in pods if other.owner == pod.owner]
        return _Siblings(self._replica_set(pod, ends_s), siblings, snapshot.now_s)

    def _replica_set(self, pod: Pod, ends_s: float) -> _ReplicaSet:
        """The ReplicaSet of a pod; one that a rollout has deleted wants no pods."""
        api = self._api.within(pod.namespace)
        try:
            sets, _ = api.list("replicasets", _read_sets, ends_s, fieldSelector=f"metadata.name={pod.owner[1]}")
        except PlantRefusedError:  # as with a Role of an earlier version
            return _ReplicaSet(math.inf, None)
        return sets[0] if sets else _ReplicaSet(0, None)


def _read_sets(items: Sequence[Document]) -> Iterator[_ReplicaSet]:
    for item in items:
        owners = item["metadata"].get("ownerReferences") or ()
        replicas = (item.get("spec") or {}).get("replicas")
        controller = next((owner for owner in owners if owner.get("controller")), None)
        yield _ReplicaSet(math.inf if replicas is None else int(replicas), controller)


def _place(pod: Pod) -> _Place:
    return pod.namespace, pod.owner[1], pod.host
