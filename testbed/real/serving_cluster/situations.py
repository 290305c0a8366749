"""Runs faults in the cluster, and keeps the records that `audit/checks.py` needs.

Each application has a twin that IACE does not govern. It has nodes of its own, the same requests and the same fault.
"""

import math
import random
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from state.machine.event import Event, EventKind
from testbed.audit.record import Record, Result, Results, claim_of
from testbed.audit.situations import Change, Kind, Setup, Situation
from testbed.real.serving_cluster.cluster import NAMESPACE, Cluster
from testbed.real.serving_cluster.kubelet import RunningPod
from testbed.real.serving_cluster.traffic import Fault
from testbed.simulated.queueing_servers import PATIENCE_S, Service

RATE = 5.0  # requests a second for each pod
QUIET_S = 35.0  # before the fault
FAULT_S = 120.0
APART_S = 12.0  # between the faults of two cases, since all share two processors and one IACE


class Case(NamedTuple):
    """An application, and what happens to it."""

    title: str
    name: str
    replicas: int
    fault: Fault = Fault.ERRORS
    is_of_node: bool = False
    kind: str = "Deployment"
    budget: dict[str, int] | None = None
    reaction: str = ""  # the arguments of a person's kubectl, once IACE has marked the pod
    reaction_s: float = 0.0  # after the start of the fault, at the earliest


COMPARED = (
    Case("a bad pod of two", "pair", 2),
    Case("a bad pod of six", "six", 6),
    Case("a bad node of four", "spread", 6, is_of_node=True),
)
_PUT_BACK = "label pod {pod} --overwrite iace.dev/serving=yes"
_GROW = "scale deployment/{name} --replicas=7"
DISTURBED = (
    Case("a label is put back in a StatefulSet", "stateful", 4, kind="StatefulSet", reaction=_PUT_BACK),
    Case("a rollout during the replacement", "rolled", 2, reaction="rollout restart deployment/{name}"),
    Case("a new pod lands on a bad node", "grown", 6, is_of_node=True, reaction=_GROW, reaction_s=25.0),
    Case("a budget allows one missing pod", "strict", 4, Fault.RESETS, budget={"maxUnavailable": 1}),
    Case("a budget forbids all evictions", "refusing", 3, budget={"maxUnavailable": 0}),
)
SCRAPED = (
    Case("a pod resets connections, only its own metrics", "resetting", 6, Fault.RESETS),
    Case("a Service labelled after `iace init`", "later", 3),
)


@dataclass
class Outcome:
    """What has become of a case.

    Attributes:
        bad_pods_left: those that were not deleted.
        healthy_pods_marked: those without a fault that IACE has taken out.
        lost_labels: the labels that any pod has lost.
        status: what `iace status` says of the service at the end.
    """

    case: Case
    record: Record
    bad_pods_left: int
    healthy_pods_marked: int
    lost_labels: set[str]
    status: str

    @property
    def lost(self) -> tuple[int, int]:
        """The requests that failed during the fault, without IACE and with it."""
        unaided, governed = (results.ended(0.0, FAULT_S)[0] for results in (self.record.unaided, self.record.results))
        return int(unaided), int(governed)


def run(cases: Sequence[Case], seed: int, cluster: Cluster) -> list[Outcome]:
    """Run the cases at the same time. IACE may evict, and follows the log or for `SCRAPED` what `iace init` finds."""
    is_scraped = cases[0] in SCRAPED
    cluster.start_traefik(f"--accesslog={not is_scraped}")
    trials = [_Trial(cluster, case, seed, Setup.COUNTERS if is_scraped else Setup.NGINX) for case in cases]
    cluster.until(lambda: all(trial.is_serving for trial in trials))
    values = ["--set=evict=true", _proposed_config(cluster, cases[0]) if is_scraped else "--set=ingress.namespace=edge"]
    cluster.run("helm", "install", "governor", "deploy/helm", "--namespace=governor", "--create-namespace", *values)
    cluster.until(lambda: cluster.state().get("phase") == "GOVERNING")
    _govern(cluster, cases)
    time.sleep(QUIET_S)
    for number, trial in enumerate(trials):
        trial.begins_at = time.time() + number * APART_S
    while time.time() < trials[-1].begins_at + FAULT_S:
        state = cluster.state()
        services = {service["service"]: service for service in state["services"]}
        for trial in trials:
            trial.claims.append(claim_of(time.time() - trial.begins_at, services[trial.service], state))
        for trial in trials:
            trial.advance()
        time.sleep(1.0)
    return [trial.outcome() for trial in trials]


def _govern(cluster: Cluster, cases: Sequence[Case]) -> None:
    names = [case.name for case in cases]
    cluster.run("kubectl", "label", "service", *names, "--namespace", NAMESPACE, "--overwrite", "iace.dev/govern=yes")


def _proposed_config(cluster: Cluster, first: Case) -> str:
    """Helm's flag for the settings that `iace init` proposes while only one Service has opted in."""
    url = cluster.start_prometheus()
    _govern(cluster, [first])
    home = cluster.plane.directory / "iace"
    (home / "data").mkdir(parents=True)
    cluster.plane.write_kubeconfig(home / "kubeconfig", cluster.plane.token)
    time.sleep(QUIET_S)
    output = cluster.iace("init", "--prometheus", url, "--pods", NAMESPACE)
    last_line = 'mode = "observe"\n'
    assert last_line in output, output
    (home / "proposed.toml").write_text(output[output.index("# Proposed") : output.index(last_line)] + 'mode = "act"\n')
    return f"--set-file=config={home / 'proposed.toml'}"


class _Trial:
    """One application and its twin."""

    def __init__(self, cluster: Cluster, case: Case, seed: int, setup: Setup) -> None:
        self.case = case
        self.claims = []
        self.service = case.name if setup.is_scraped else f"{NAMESPACE}/{case.name}"
        self.begins_at = math.inf
        self._has_begun = False
        self._cluster = cluster
        self._seed = seed
        self._setup = setup
        self._names = (case.name, f"twin-{case.name}")
        self._has_reacted = not case.reaction
        for name in self._names:
            cluster.add_application(name, case.replicas, case.kind)
        if case.budget:
            selector = {"matchLabels": {"app": case.name}}
            cluster.apply("PodDisruptionBudget", case.name, {**case.budget, "selector": selector})
        self._results = [cluster.start_users(name, RATE * case.replicas, seed) for name in self._names]

    @property
    def is_serving(self) -> bool:
        return all(results and not results[-1].has_failed for results in self._results)

    def advance(self) -> None:
        """Begin the fault when it is due, and then react to IACE."""
        if self._has_begun:
            self._react()
        elif time.time() >= self.begins_at:
            self._has_begun = True
            self._begin_fault()

    def _begin_fault(self) -> None:
        """Break a pod of each application, or the node with the most pods."""
        for name in self._names:
            pods = self._cluster.pods(name)
            node, _ = Counter(pod.node for pod in pods).most_common(1)[0]
            target = node if self.case.is_of_node else random.Random(self._seed).choice(pods).name
            self._cluster.kubelet.faults[target] = self.case.fault

    def _react(self) -> None:
        """Do what a person does about the first isolation."""
        marked = [pod for pod in self._cluster.pods(self.case.name) if pod.labels.get("iace.dev/serving") == "no"]
        if marked and not self._has_reacted and time.time() >= self.begins_at + self.case.reaction_s:
            self._has_reacted = True
            arguments = self.case.reaction.format(pod=marked[0].name, name=self.case.name).split()
            self._cluster.run("kubectl", *arguments, "--namespace", NAMESPACE)

    def outcome(self) -> Outcome:
        began_at = self.begins_at
        pods = {pod.name: pod for pod in self._cluster.pods(self.case.name)}
        bad = tuple(name for name, pod in pods.items() if self._is_bad(pod))
        service = Service(seed=self._seed, servers=self.case.replicas)
        record = Record(Situation(self._setup, service, (Change(Kind.FAULT, bad, 0.0, math.inf),)), self.claims)
        record.results, record.unaided = (
            Results(Result(sent - began_at, ended - began_at, failed) for sent, ended, failed in results[:])
            for results in self._results
        )
        record.chance_s = PATIENCE_S * math.sqrt(2.0 * record.unaided.has_failed.sum()) / len(self._results[1])
        record.events = [
            Event(event.kind, event.at_s - began_at, {**event.data, "node": name})
            for event in self._cluster.events()
            if (name := event.data.get("node", "").rpartition("/")[2]) in pods
        ]
        marked = {event.data["node"] for event in record.events if event.kind is EventKind.ISOLATION_INTENDED}
        return Outcome(
            self.case,
            record,
            bad_pods_left=sum(not pods[name].is_deleted.is_set() for name in bad),
            healthy_pods_marked=len(marked.difference(bad)),
            lost_labels={label for pod in pods.values() for label in pod.lost_labels},
            status=self._cluster.iace("status", self.service),
        )

    def _is_bad(self, pod: RunningPod) -> bool:
        return not self._cluster.kubelet.faults.keys().isdisjoint((pod.name, pod.node))
