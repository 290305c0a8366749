"""Builds the common policies of a run, a daemon and a backtest from the configuration."""

from collections.abc import Callable, Mapping
from dataclasses import fields, replace
from functools import cache

from controller.config.declaration_settings import ParameterSettings
from controller.config.secret_variables import passed_variables
from controller.config.service_texts import annotated
from controller.config.settings import Config
from controller.config.sizes import may_leave_one
from controller.config.system_kinds import declared_system
from metrics.assessment import PlantAssessor
from metrics.kpi import critical_errors
from metrics.observation import ServiceId
from metrics.store.rollups import Retention
from state.governor import GovernorSettings
from state.healing import HealingPolicy
from state.healing.declarations import Limits, Target, Tunable, groups_of
from state.healing.silence import STEP_BACK_S
from state.nodes.changes.watch import HealthyShares
from state.nodes.isolation import IsolationPolicy, Mode
from state.nodes.repair_policy.policy import ProbePolicy, RepairPolicy
from state.qecs.declarations import QECS_PARAMETERS, ClusterLimits, ClusterPolicy


def governor_settings(
    config: Config,
    *,
    dry_run: bool,
    daemon: bool,
    repairs: bool = False,
    at_balancer: Callable[[], Mapping[ServiceId, Mapping[str, str]]] = dict,
) -> GovernorSettings:
    """Build the governor's settings; `at_balancer` returns the services' current settings at the balancer, as texts.

    `repairs` is False for callers that cannot run programs, such as backtests.
    """
    system = declared_system(config)
    common = IsolationPolicy(
        gravity_critical=config.gravity.critical,
        judges_benefit=system.judges_benefit,
        load_max=config.fleet.load.limit if config.fleet.load.gauge is not None else None,
        repair=_repair_policy(config, "") if repairs else None,
        **config.isolation.model_dump(),
    )

    if system.has_services:
        common = _for_servers(common, config.isolation.model_fields_set)
    else:
        common = replace(common, mode=Mode(config.mode_of("")))

    @cache
    def policy(service: ServiceId, nodes: int, texts: tuple[tuple[str, str], ...]) -> IsolationPolicy:
        service_config = config.model_copy(update={"services": annotated(config.services, service, dict(texts))})
        settings = service_config.isolation_of(service, nodes)
        repair = _repair_policy(config, service) if repairs else None  # no text at a balancer can name a program
        configured = service_config.configured_isolation(service)
        fitted = replace(
            common,
            **settings.model_dump(),
            mode=Mode(service_config.mode_of(service)),
            repair=repair,
            probe=_probe_policy(config, service),
            may_leave_one=may_leave_one(nodes, configured),
        )
        return _for_servers(fitted, configured)

    def own_isolation(service: ServiceId, nodes: int) -> IsolationPolicy:
        return policy(service, nodes, tuple(at_balancer().get(service, {}).items()))

    return GovernorSettings(
        common,
        healing_policy(config),
        auto_apply=config.auto_apply,
        dry_run=dry_run,
        daemon=daemon,
        has_parameters=system.has_parameters,
        own_isolation=own_isolation if system.has_services else None,
        errors_max=critical_errors(config.catalogue()),
        healthy_shares=HealthyShares.of(config.catalogue()),
        service_name=config.only_service,
    )


def _for_servers(policy: IsolationPolicy, configured: set[str]) -> IsolationPolicy:
    """A policy that never leaves a server to an operator, unless one of the `configured` settings asks for that."""
    return policy if "flap_offences" in configured else replace(policy, flap_offences=None)


def _probe_policy(config: Config, service: ServiceId) -> ProbePolicy:
    settings = config.repair_of(service)
    return ProbePolicy(settings.probe_path, settings.probe_host, settings.probe_protocol)


def _repair_policy(config: Config, service: ServiceId) -> RepairPolicy | None:
    """How the nodes of a service are repaired; None without a program."""
    settings = config.repair_of(service)
    if not settings.command:
        return None
    limits = settings.model_dump(
        exclude={"command", "further_commands", "evidence_command", "probe_path", "probe_host", "probe_protocol"}
    )
    limits["pass_variables"] = passed_variables(settings, has_shared_journal=bool(config.journal.url))
    return RepairPolicy(settings.steps, settings.evidence_command, **limits)


def assessor(config: Config) -> PlantAssessor:
    """Create an assessor without history."""
    return declared_system(config).make_assessor()


def retention(config: Config) -> Retention:
    """Build the retention settings of the telemetry store."""
    store = config.store
    return Retention(store.retention_s, store.rollup_minute_retention_s, store.rollup_hour_retention_s)


def healing_policy(config: Config) -> HealingPolicy:
    """The settings of healing, with the declared KPIs and parameters. The names of a program's mean nothing."""
    if not config.is_program:
        return _cluster_policy(config)
    settings = config.healing.model_dump(include={field.name for field in fields(HealingPolicy)})
    parameters = tuple(_parameter(config, name) for name in config.parameters)
    settings |= _program_settings(config)
    return HealingPolicy(
        **settings, limits=Limits(_own_targets(config)), parameters=parameters, groups=groups_of(parameters)
    )


def _cluster_policy(config: Config) -> ClusterPolicy:
    """The settings of healing for a QECS cluster. Its four parameters count, unless the owner has declared another."""
    healing = config.healing
    limited = {name: kpi.limit for name, kpi in config.catalogue().items() if kpi.limit is not None}
    bounds = {name: limit.healthy for name, limit in limited.items() if name in ClusterLimits().judged}
    settings = healing.model_dump(exclude={"auto_apply", "preventive", "alpha_step", "alpha_every_s", "search_alpha"})
    settings |= _program_settings(config)
    defaults = {parameter.name: parameter for parameter in QECS_PARAMETERS}
    names = defaults if defaults.keys() >= config.parameters.keys() else config.parameters
    return ClusterPolicy(
        **settings,
        slow_step=healing.alpha_step,
        slow_every_s=healing.alpha_every_s,
        searches_slow=healing.search_alpha,
        preventive=config.preventive,
        limits=ClusterLimits(**bounds, own=_own_targets(config)),  # type: ignore[arg-type]  # these names are its numbers
        parameters=tuple(_parameter(config, name, defaults.get(name)) for name in names),
    )


def _program_settings(config: Config) -> dict[str, object]:
    """What follows from the declarations. A program may be away for as long as a change takes to show."""
    responses_s = (table.responds_in_s + STEP_BACK_S for table in config.parameters.values() if table.responds_in_s)
    healing = config.healing
    settle_factor = healing.settle_ticks / HealingPolicy().settle_ticks
    return {
        "load": config.plant.load or "",
        "verify_s": max([healing.verify_s, *responses_s]),
        "response_ticks": config.response_ticks,
        "is_scraped": config.plant.kind == "program",
        "sets_singly": config.has_setters,
        "delay_factor": max(1.0, settle_factor) if "settle_ticks" in healing.model_fields_set else 1.0,
    }


def _own_targets(config: Config) -> tuple[Target, ...]:
    own = (kpi for kpi in config.catalogue().values() if kpi.is_own)
    return tuple(Target.declared(kpi.name, kpi.limit, config.kpi[kpi.name].window_s or 0.0) for kpi in own if kpi.limit)


def _parameter(config: Config, name: str, default: Tunable | None = None) -> Tunable:
    """A parameter by its table, and by the `default` that its kind of system has for it."""
    table = config.parameters.get(name, ParameterSettings())
    low, high = table.range_of(name)
    notation = table.notation
    if table.choices:
        parameter = Tunable.of_choices(name, sorted(map(notation.value, table.choices)))
    else:
        granularity = notation.unit_size if table.granularity is None else notation.value(table.granularity)
        parameter = default or Tunable.declared(name, low, high, is_whole=table.whole, granularity=granularity)
    return replace(
        parameter,
        low=low,
        high=high,
        notation=notation,
        mode=Mode(table.mode or config.mode_of("")),
        affects={kpi: 1 if effect == "raises" else -1 for kpi, effect in table.affects.items()},
        responds_in_s=table.responds_in_s,
        prefer={"lower": -1, "higher": 1, None: 0}[table.prefer],
    )
