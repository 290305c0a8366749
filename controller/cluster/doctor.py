"""Checks a QECS cluster's answers, and lists what IACE can do with it."""

from collections.abc import Iterator

from controller.cluster.answer_checks import Survey, survey_cluster
from controller.cluster.plants.wire import InvalidAnswerError
from controller.cluster.support import BASIC_FEATURES, SIGNAL_FEATURES, features_within_reach
from controller.config.policies import healing_policy
from controller.config.settings import Config
from controller.runtime.doctor_findings import remedy, require
from metrics.errors import IaceError, UnsupportedError
from metrics.kpi import CATALOGUE, KpiStatus
from metrics.observation import Capability

_START = "start the cluster, or correct plant.url and plant.token_file"
_CORRECT = "correct the cluster's answers; docs/qecs/connecting.md shows the smallest one for each route"
FAR_OUTSIDE = 0.5  # of a limit that has no critical level


def check_plant(config: Config) -> str:
    """Check each answer of the governed cluster; further lines say which route would add what."""
    with remedy(_START, IaceError), remedy(_CORRECT, InvalidAnswerError, UnsupportedError):
        survey = survey_cluster(config)
    unreadable = {} if survey.latest is None else survey.latest.unreadable
    causes = "; ".join(f"the KPI {name} {cause}" for name, cause in unreadable.items())
    require(not causes, causes, "publish each as a number, or correct [kpi.NAME]")
    require(not survey.problems, ". ".join(survey.problems), _CORRECT)
    present = None if survey.latest is None else survey.latest.parameters
    unusable = "; ".join(() if present is None else healing_policy(config).problems(present).values())
    require(not unusable, f"GET /parameters: {unusable}", "correct it, or [parameters.NAME]; IACE heals by the others")
    info = survey.info
    features = features_within_reach(info.capabilities)
    working = [feature.name for capability, feature in features.items() if capability in info.capabilities]
    text = f"{info.name} ({info.system}) offers enough for {', '.join([BASIC_FEATURES, *working])}"
    return "\n".join(
        [text, *_unfitting_limits(survey, config), *_further_routes(survey), *_further_fields(survey, config)]
    )


def _unfitting_limits(survey: Survey, config: Config) -> Iterator[str]:
    """Warn of KPIs that are far outside a default limit, since the cluster may measure them on another scale."""
    published = {} if survey.latest is None else survey.latest.kpis
    for name, kpi in config.catalogue().items():
        limit = kpi.limit
        if limit is None or kpi.is_own or limit != CATALOGUE[name].limit or name not in published:
            continue
        value = published[name]
        status = limit.status(value)
        is_far = limit.critical is None and abs(value - limit.healthy) > FAR_OUTSIDE * limit.healthy
        if status is KpiStatus.CRITICAL or (status is KpiStatus.WARNING and is_far):
            settings = f"kpi.{name}.healthy" + ("" if limit.critical is None else f" and kpi.{name}.critical")
            yield (
                f"Warning: {name} is {value:.4g}, far outside IACE's default limit of {limit.healthy:g}, so IACE would "
                f"call the cluster unhealthy. If that value is normal for it, set {settings}"
            )


def _further_routes(survey: Survey) -> Iterator[str]:
    """What the cluster would have to offer for each missing feature that it could add next."""
    for route in survey.unannounced:
        yield f'{route} answers, but IACE uses it only if GET /capabilities lists "{route.capability}"'
    features = features_within_reach(survey.info.capabilities)
    if not survey.info.has_chain:
        yield "Without hashes, IACE audits the accounts, but cannot see a rewritten past: that needs the chain's routes"
    missing = [capability for capability in features if capability not in survey.info.capabilities]
    if not missing:
        return
    yield "Further routes are optional, and docs/qecs/connecting.md describes them"
    for capability in missing:
        reason = "The cluster shows no nodes: " if capability is Capability.NODES else ""
        yield f"{reason}{features[capability].routes} would add {features[capability].name}"
    yield f"GET /capabilities announces these routes as {', '.join(missing)}"
    if Capability.LEDGER in missing:
        yield 'For GET /transactions and /wallets, it lists "transactions" in place of "ledger"'


def _further_fields(survey: Survey, config: Config) -> Iterator[str]:
    """What further KPIs and signals would add."""
    published = {} if survey.latest is None else survey.latest.kpis
    unpublished = [name for name, kpi in config.catalogue().items() if kpi.limit is not None and name not in published]
    if unpublished and ("coherence" in published or not config.own_kpis):
        route = "/observations" if Capability.NODES in survey.info.capabilities else "/system/status"
        yield f"IACE would also judge {' and '.join(unpublished)} if GET {route} had these KPIs"
    for feature, signals in SIGNAL_FEATURES.items():
        if missing := [name for name in survey.missing_signals() if name in signals]:
            yield f"With {', '.join(missing)} among the signals, IACE would also {feature}"
