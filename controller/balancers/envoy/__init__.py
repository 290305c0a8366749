"""Drains servers by editing the endpoint files that Envoy watches, and reads counters from its admin interface."""

import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING

from pydantic import Field

from controller.balancers.backends import ALL, GovernedBackends, Texts, group_by_backend
from controller.balancers.kind import Actuator, Backend, BalancerKind, Member, readmit_share_setting
from controller.runtime.doctor_findings import listed, remedy, require
from metrics.errors import PlantError

if TYPE_CHECKING:
    from controller.balancers.envoy.counters import EnvoyCounters
    from controller.balancers.tuning import Tuning
    from controller.readers.prometheus.signal_kinds import Labels, Placed, Signal

CLUSTER_LABEL, SERVER_LABEL = "envoy_cluster_name", "envoy_endpoint_address"  # in its metrics of each server


class EnvoyKind(BalancerKind):
    """One cluster or several, at one Envoy or at several that watch the same files."""

    kind = "envoy"
    has_counters = True
    metric_prefix = "envoy_"

    admin: Texts = Field(
        default=("http://127.0.0.1:9901",),
        strict=False,
        description="The address of Envoy's admin interface, or a list of those that watch the same files.",
    )
    cluster: str | None = Field(default=None, min_length=1, description="The only cluster that is governed.")
    clusters: Texts = Field(
        default=(ALL,),
        strict=False,
        description='Without `cluster`: the clusters that are governed, each as a separate service: `"all"`, or a list '
        'of names and patterns such as `["shop-*", "!shop-test"]`, where `!` excludes some.',
    )
    file: Path | None = Field(
        default=None,
        strict=False,
        description="The file of endpoints, or the folder with these files, if Envoy knows it by another path.",
    )
    readmit_share: float = readmit_share_setting()
    counters: bool = Field(
        default=True, description="Whether Envoy's own counters are evidence of errors, hangs and slowness."
    )

    @property
    def governed(self) -> GovernedBackends:
        """The clusters that are governed."""
        return GovernedBackends(self.cluster) if self.cluster else GovernedBackends(patterns=self.clusters)

    def problems(self) -> Iterator[tuple[str, str]]:
        if not self.admin:
            yield "admin", "needs the address of Envoy's admin interface, such as http://127.0.0.1:9901"
        if self.cluster is not None and self.clusters != (ALL,):
            yield "clusters", "excludes `cluster`: remove one of them"

    def service_name(self) -> str:
        return self.cluster or ""

    def addresses(self) -> Sequence[str]:
        return self.admin

    def make_actuator(self) -> Actuator:
        from controller.balancers.envoy.drain import Envoy

        return Envoy(self.admin, self.governed, self.file)

    def make_counters(self) -> EnvoyCounters:
        from controller.balancers.envoy.counters import EnvoyCounters

        return EnvoyCounters(self.admin, self.governed)

    def check_counters(self, deadline_s: float) -> str:
        with closing(self.make_counters()) as counters:
            return counters.describe(deadline_s)

    def check_access(self, deadline_s: float) -> str:
        from metrics.observation import ServiceNaming

        to_do = "see docs/balancers/envoy.md: IACE drains only servers in a file of endpoints, and reports all others"
        with remedy(to_do, PlantError):
            members = self.read_members(deadline_s)
        require(members, f"{', '.join(self.admin)}: no governed cluster has a server", "see fleet.actuator.clusters")
        naming = ServiceNaming(self.service_name())
        problems = {naming.full(member.service): member.drain_problem for member in members}
        watched = "; ".join(f"{name} is only watched: {problem}" for name, problem in problems.items() if problem)
        drainable = [name for name, problem in problems.items() if not problem]
        require(drainable, watched, to_do)
        unweighted = {naming.full(member.service) for member in members if not member.has_weight} & {*drainable}
        weights = (
            f"IACE lowers no weights in {listed(sorted(unweighted))}, where Envoy would not follow them: use "
            "ROUND_ROBIN or LEAST_REQUEST, without weights of localities"
        )
        parts = (f"IACE can drain the servers of {listed(drainable)}", watched, weights if unweighted else "")
        return "; ".join(filter(None, parts))

    def check_reload(self, deadline_s: float) -> str:
        del deadline_s
        return "drained servers stay drained after a restart, because the files of endpoints store them"

    def read_tuning(self, deadline_s: float) -> Tuning:
        from controller.balancers.envoy.admin import Admin
        from controller.balancers.envoy.tuning import read_tuning

        with closing(Admin(self.admin[0])) as admin:
            return read_tuning(admin, self.governed, time.monotonic() + deadline_s)

    def node_labels(self) -> Sequence[str]:
        return (CLUSTER_LABEL, SERVER_LABEL)

    def place(self, signal: Signal, series: Sequence[Labels], members: Sequence[Member]) -> Placed:
        del members
        node = (SERVER_LABEL,) if self.cluster else (CLUSTER_LABEL, SERVER_LABEL)
        return self.governed.place(signal, series, CLUSTER_LABEL, SERVER_LABEL, node)

    def governing_all(self, left_out: Collection[str]) -> EnvoyKind:
        settings = self.model_dump(exclude_unset=True, exclude={"cluster"})
        return EnvoyKind(**settings, clusters=(ALL, *(f"!{name}" for name in left_out)))

    @classmethod
    def govern_all(cls, targets: Sequence[str], configured: Mapping[str, object]) -> dict[str, object]:
        del configured
        addresses, _, folders = zip(*(target.partition(",") for target in targets), strict=True)
        return {"admin": addresses, **{"file": Path(folder).absolute() for folder in folders if folder}}  # noqa: B035 - one

    @classmethod
    def find_backends(cls, targets: Sequence[str], deadline_s: float) -> list[Backend]:
        settings = cls.govern_all(targets, {})
        members = cls.model_validate(settings).read_members(deadline_s)
        return group_by_backend(members, lambda name: cls.model_validate({**settings, "cluster": name}))
