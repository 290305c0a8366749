"""Says which checks a QECS cluster supports and permits, and which routes would add the others."""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from controller.cluster.ledger.check_results import LEDGER_CHECKS
from controller.config.settings import Config
from metrics.gravity.reported_signals import PHASE_SIGNALS
from metrics.observation import Capability
from state.exit_codes import CheckResult, CheckStatus

PROBES = ("good", "overdraft", "replay", "conflict", "malformed")  # later ones use the answers to earlier ones
PROBE_CHECKS = tuple(f"ledger.probe.{name}" for name in PROBES)
FORBIDDEN_PROBES = PROBE_CHECKS[1:]  # they send transactions that the ledger must not execute
MOVED_MORE = "has_moved_more"  # in the evidence of a valid transaction that has moved more tokens than were sent
DISTRIBUTION = "field.gravity_distribution"
GATING = "field.gating"


class Feature(NamedTuple):
    """What IACE does with a capability of a cluster, and the routes that it needs for that."""

    name: str
    routes: str
    builds_on: frozenset[Capability] = frozenset()  # without these, its own routes add nothing


BASIC_FEATURES = "KPIs and their limits, anomalies, forecasts, alerts, history, proposals"
FEATURES: Mapping[Capability, Feature] = {
    Capability.COMMIT: Feature("probes of the ledger (with --allow-probes)", "POST /ledger/commit"),
    Capability.PARAMETERS: Feature("healing", "GET and PUT /parameters"),
    Capability.NODES: Feature("the search for bad nodes", "GET /nodes and /observations"),
    Capability.ISOLATE: Feature(
        "isolation", "GET /isolations, POST /nodes/NODE/isolate and /nodes/NODE/restore", frozenset({Capability.NODES})
    ),
    Capability.LEDGER: Feature(
        "the audit of the ledger",
        "GET /transactions and /wallets, or GET /ledger/tips, /ledger/blocks and /ledger/accounts/NAME",
    ),
    Capability.FAULTS: Feature(
        "the test of isolation (with --allow-fault-injection)",
        "POST /faults",
        frozenset({Capability.NODES, Capability.ISOLATE}),
    ),
}
SIGNAL_FEATURES: Mapping[str, tuple[str, ...]] = {  # the optional signals that each one needs
    "find nodes that are out of phase": PHASE_SIGNALS,
    "find wash trades": ("invalid", "shed", "queue"),
}


def has_done_harm(check: CheckResult) -> bool:
    """Whether a probe has moved tokens that it should not have, so that only a person may ask for its repetition."""
    return check.status is CheckStatus.FAILED and (check.name in FORBIDDEN_PROBES or MOVED_MORE in check.evidence)


def features_within_reach(capabilities: Collection[Capability]) -> dict[Capability, Feature]:
    """The features that work with these capabilities, or that lack only their own routes."""
    return {capability: feature for capability, feature in FEATURES.items() if feature.builds_on.issubset(capabilities)}


def unavailable_checks(capabilities: Collection[Capability], config: Config, *, dry_run: bool) -> dict[str, str]:
    """The reason why a check is unsupported or not permitted, by the name of the check."""
    settings = config.plant
    reasons: dict[str, str] = {}
    if Capability.COMMIT not in capabilities:
        reasons |= dict.fromkeys(PROBE_CHECKS, "the plant accepts no transactions")
    elif dry_run or not settings.allow_probes:
        remedy = "a dry run makes none" if dry_run else "allow them with --allow-probes"
        reasons |= dict.fromkeys(PROBE_CHECKS, f"probes move real tokens: {remedy}")
    if Capability.LEDGER not in capabilities:
        reasons |= dict.fromkeys(LEDGER_CHECKS, "the plant does not show its ledger")
    if Capability.NODES not in capabilities:
        reasons[DISTRIBUTION] = "the cluster reports no nodes, so IACE cannot compare or isolate them"
    if missing := {Capability.NODES, Capability.ISOLATE, Capability.FAULTS}.difference(capabilities):
        reasons[GATING] = f"the plant does not offer {', '.join(sorted(missing))}"
    elif dry_run or not settings.allow_fault_injection:
        remedy = "a dry run does not" if dry_run else "allow it with --allow-fault-injection"
        reasons[GATING] = f"injecting a dissonance disturbs the cluster: {remedy}"
    elif config.mode_of("") != "act":
        reasons[GATING] = "in this mode, IACE would not isolate the node with the injected dissonance"
    return reasons
