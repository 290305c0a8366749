"""Kubernetes: replaces pods, or takes them out of their Service by a label."""

import logging
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from controller.balancers.kind import Actuator, Backend, BalancerKind, Member
from controller.balancers.kubernetes.pod_series import CLUSTERS, NAMESPACE_OF, by_pod
from controller.balancers.kubernetes.settings import KubernetesSettings
from metrics.errors import ConfigInvalidError

if TYPE_CHECKING:
    from controller.readers.prometheus.signal_kinds import Labels, Placed, Signal
    from controller.runtime.leadership.plant_lease import LeaseKeeper

_LABEL = re.compile(r"([a-z0-9]([a-z0-9.-]{0,251}[a-z0-9])?/)?[A-Za-z0-9]([A-Za-z0-9_.-]{0,61}[A-Za-z0-9])?")


class KubernetesKind(KubernetesSettings, BalancerKind):
    """The pods in one namespace that match a selector, or the pods of all Services that opt in."""

    kind = "kubernetes"
    service_term = "Service"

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

    def addresses(self) -> Sequence[str]:
        """The API server or the context, if the settings name one."""
        return [self.server or self.context or "cluster"]

    def repair_note(self) -> str:
        if self.isolate != "replace":
            return ""
        return (
            "the programs of [repair] do not run for the pods of Deployments, because a replacement is their repair; "
            'to run them, set fleet.actuator.isolate = "label"'
        )

    @property
    def gains_services(self) -> bool:
        return self.services is not None

    def make_actuator(self) -> Actuator:
        from controller.balancers.kubernetes.api import connect_api
        from controller.balancers.kubernetes.drain import Kubernetes

        return Kubernetes(connect_api(self), self.selector, self.label, replace=self.isolate == "replace")

    def make_lease_keeper(self) -> LeaseKeeper:
        from controller.balancers.kubernetes.api import connect_api
        from controller.balancers.kubernetes.lease import lease_keeper

        return lease_keeper(connect_api(self), self.selector)

    def check_access(self, deadline_s: float) -> str:
        from controller.balancers.kubernetes.doctor import check_access

        return check_access(self, deadline_s)

    def check_reload(self, deadline_s: float) -> str:
        from controller.balancers.kubernetes.doctor import check_owners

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
        from controller.balancers.kubernetes.credentials import service_account

        off = "" if service_account() is not None else "# "  # for the probes of the shipped manifests
        return (
            "# The kubelet's probes and Prometheus reach the pod from outside. All other requests need a token.",
            f"{off}[api]",
            f'{off}host = "0.0.0.0"',
        )

    @classmethod
    def find_backends(cls, targets: Sequence[str], deadline_s: float) -> list[Backend]:
        from controller.balancers.kubernetes.pods import GOVERN

        if len(targets) > 1:
            text = "only one --pods is proposed; for several Services, label them %s and give --pods NAMESPACE"
            logging.getLogger(f"iace.{__name__}").warning(text, GOVERN)
        return [cls._find_pods(target, time.monotonic() + deadline_s) for target in targets]

    @classmethod
    def _find_pods(cls, target: str, ends_s: float) -> Backend:
        """The pods at "NAMESPACE/SELECTOR", or at "NAMESPACE" those of the Services that opt in."""
        from controller.balancers.kubernetes.pods import GOVERN

        namespace, slash, selector = target.partition("/")
        if not namespace or (slash and not selector):
            expected = (
                f"NAMESPACE/SELECTOR, such as shop/app=shop, or NAMESPACE for its Services with the label {GOVERN}"
            )
            raise ConfigInvalidError("--pods", [f"expected {expected}, got {target!r}"])
        chosen = {"selector": selector} if selector else {"services": "labelled"}
        settings = cls.model_validate({"namespace": namespace, **chosen})
        members = settings.read_members(max(0.0, ends_s - time.monotonic()))
        if not members:
            text = (
                f"no Service in the namespace {namespace!r} has the label {GOVERN} and pods: add it, or name the pods "
                "as in shop/app=shop"
            )
            raise ConfigInvalidError("--pods", [text])
        for problem in sorted({member.drain_problem for member in members} - {""}):
            logging.getLogger(f"iace.{__name__}").warning("before IACE can take out a pod, %s", problem)
        return Backend(selector or namespace, tuple(members), settings)


_LETTERS = "[bcdfghjklmnpqrstvwxz2456789]"  # the letters in random names by Kubernetes
# The pods of a Deployment have the hash of their template in their names, those of a DaemonSet do not.
_POD_NAME = re.compile(rf"(?P<owner>.+?)(?:-{_LETTERS}{{6,10}})?-{_LETTERS}{{5}}")


def _owner(name: str) -> str | None:
    match = _POD_NAME.fullmatch(name)
    return None if match is None else match["owner"]
