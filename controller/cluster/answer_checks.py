"""Reads each route that a QECS cluster offers, and finds what breaks the contract. It sends no write."""

import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial

import numpy as np

from controller.cluster.http_system import http_plant
from controller.cluster.ledger.chain_audit import RULES, ChainAudit
from controller.cluster.ledger.check_results import OTHER_RULES
from controller.cluster.ledger.history_reader import height_of, read_pages
from controller.cluster.plants import contract
from controller.cluster.plants.client import Client
from controller.cluster.plants.http import HttpPlant
from controller.config.rules import size_problem
from controller.config.secrets import plant_headers
from controller.config.settings import Config
from controller.runtime.plant import PlantInfo
from metrics.errors import PlantError, PlantRefusedError
from metrics.observation import SIGNAL_NAMES, Capability, Observation

BLOCKS_CHECKED = 5
UNUSED_ACCOUNT = "probe/doctor"  # the probes' accounts are new, and have slashes too
_ANNOUNCED_ROUTES: tuple[contract.Route[contract.Message], ...] = (
    contract.PARAMETERS,
    contract.NODES,
    contract.ISOLATIONS,
    contract.TIPS,
    contract.WALLETS,
)


@dataclass(slots=True)
class Survey:
    """What a cluster's answers have shown."""

    info: PlantInfo
    latest: Observation | None = None
    problems: list[str] = field(default_factory=list)
    unannounced: list[contract.Route[contract.Message]] = field(default_factory=list)  # these routes answer correctly

    def missing_signals(self) -> list[str]:
        """The signals that no node has a value for."""
        signals = None if self.latest is None else self.latest.signals
        return [] if signals is None else [name for name in SIGNAL_NAMES if np.isnan(getattr(signals, name)).all()]


def survey_cluster(config: Config) -> Survey:
    """Check the answers of the configured cluster; raises as `HttpPlant.connect` does."""
    url = config.plant.url or ""
    timeout_s = config.plant.connect_s
    headers = plant_headers(config.plant)
    with closing(http_plant(config, deadline_s=timeout_s, is_thorough=True)) as plant:
        survey = Survey(plant.connect(timeout_s))
        reads: list[tuple[Capability | None, Callable[[], object]]] = [
            (None, partial(_check_ticks, plant, survey, config)),
            (Capability.PARAMETERS, plant.parameters),
            (Capability.ISOLATE, plant.isolated),
            (Capability.LEDGER, plant.ledger),
            (Capability.LEDGER, lambda: survey.problems.extend(_chain_problems(plant, config))),
            (Capability.LEDGER, partial(plant.balance, UNUSED_ACCOUNT)),
        ]
        for capability, read in reads:
            try:
                if capability is None or capability in survey.info.capabilities:
                    read()
            except PlantError as error:
                survey.problems.append(str(error))
    client = Client(url, None, headers)
    with closing(client.transport):
        _check_other_routes(client, survey, timeout_s)
    return survey


def _check_ticks(plant: HttpPlant, survey: Survey, config: Config) -> None:
    observations = plant.observe(config.plant.connect_s)
    if not observations:
        survey.problems.append(f"{contract.OBSERVATIONS} lacks the tick that {contract.NODES} names as the latest")
        return
    latest = survey.latest = observations[-1]
    if latest.kpis.keys().isdisjoint(config.catalogue()):
        survey.problems.append(f"{contract.OBSERVATIONS} has no KPI such as cs, gas or rsi in kpis")
    for name in survey.missing_signals():
        if contract.Signals.model_fields[name].is_required():
            survey.problems.append(f"{contract.OBSERVATIONS} has no number in signals.{name}")
    if latest.topology is not None and Capability.ISOLATE in survey.info.capabilities:
        problem = size_problem(latest.topology.sizes.tolist(), config)
        survey.problems += [f"too few nodes for isolation. There are {problem}"] if problem else []
    plant.observe(config.plant.connect_s)  # a server that ignores `after` repeats its tick


def _chain_problems(plant: HttpPlant, config: Config) -> Iterator[str]:
    """What the audit finds in the first blocks, which shows a mistake in their format."""
    if not plant.info.has_chain:
        plant.ledger()
        listed = plant.entries(0, BLOCKS_CHECKED)
        for position, entry in enumerate(listed.entries, listed.first):
            if entry.problem:
                yield f"transaction {position} cannot be read: {entry.problem}"
        return
    audit = ChainAudit(rules=config.ledger)
    state = plant.ledger()
    for page in read_pages(plant, state, audit, 0, 0):  # it finds the oldest block of a pruned chain
        for block in page:
            audit.feed(block)
    for block in plant.blocks(audit.blocks, BLOCKS_CHECKED - 1):
        if audit.blocks == 1 and height_of(block) > 1:  # only genesis is kept for ever
            audit.skip_to(height_of(block))
        audit.feed(block)
    if not audit.blocks:
        yield f"{contract.BLOCKS} has no block"
    for claim, findings in audit.findings.items():
        if findings:
            yield f"{contract.BLOCKS}, {findings[0]}" + (f". {OTHER_RULES}" if claim in RULES else "")


def _check_other_routes(client: Client, survey: Survey, timeout_s: float) -> None:
    """Check the lease if there is one, and look for routes that the cluster serves but does not announce."""
    try:
        with suppress(PlantRefusedError):  # a server without leases may refuse the route
            client.find(contract.CONTROLLER, time.monotonic() + timeout_s)
    except PlantError as error:
        survey.problems.append(str(error))
    for route in _ANNOUNCED_ROUTES:
        needed = Capability.LEDGER if route is contract.WALLETS else route.capability
        if needed not in survey.info.capabilities:
            with suppress(PlantError):  # the path may serve another purpose
                if client.find(route, time.monotonic() + timeout_s) is not None:
                    survey.unannounced.append(route)
