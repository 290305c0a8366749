"""Holds the default of each setting that a policy follows. The policies inherit them, and the settings read them.

`controller/config/` describes each setting. This module imports no NumPy, since every command loads the settings.
"""

from dataclasses import dataclass
from typing import Literal

ModeName = Literal["observe", "approve", "act"]  # the values of `Mode`, as the configuration has them

FLAP_OFFENCES = 6  # only for the nodes of a QECS cluster


@dataclass(frozen=True, kw_only=True)
class IsolationDefaults:
    """The settings of `[isolation]`. Their ticks are ticks with trusted evidence."""

    confirm_ticks: int = 3
    cluster_fraction_max: float = 1 / 3
    fraction_max: float = 0.30
    absolute_max: int | None = None
    quorum: int = 3
    evidence_nodes_min: int = 5
    rate_per_minute: float = 5.0
    burst: float = 5.0
    rate_share: float = 0.25
    verify_s: float = 10.0
    backoff_base_s: float = 60.0
    backoff_max_s: float = 3600.0
    backoff_jitter: float = 0.1
    forgive_s: float = 600.0
    ttl_s: float = 900.0
    readmit_gravity: float = 0.75
    probation_ticks: int = 60
    storm_fraction: float = 0.55
    storm_cooldown_s: float = 60.0
    doubt_ticks: int = 30
    safe_mode_auto_clear: bool = True
    minute_share_max: float = 0.05
    reduced_share: float = 0.1
    zone_mode: ModeName = "approve"
    backup_mode: ModeName = "approve"
    checks_capacity: bool = True
    takes_precautions: bool = True
    cordon_mode: ModeName = "approve"
    cordons_max: int = 1
    bad_host_s: float = 3600.0
    moves_sessions: bool = True
    session_price_s: float = 10.0
    keys_may_move: bool = False
    routes_by_key: bool = False


@dataclass(frozen=True, kw_only=True)
class RepairDefaults:
    """The settings of `[repair]`, without the programs and the probe."""

    mode: ModeName = "act"
    timeout_s: float = 120.0
    requests_timeout_s: float = 15.0
    start_timeout_s: float = 300.0
    warm_up_s: float = 120.0
    service_per_hour: int = 10
    server_per_hour: int = 3
    restart_stopped: bool = False


@dataclass(frozen=True, kw_only=True)
class HealingDefaults:
    """The settings of `[healing]` that apply to every system."""

    enabled: bool = True
    step: float = 1.5
    trigger_ticks: int = 10
    baseline_ticks: int = 10
    settle_ticks: int = 10
    measure_ticks: int = 40
    level: float = 0.05
    min_effect: float = 0.002
    holdoff_s: float = 60.0
    trials_max: int = 6
    backoff_base_s: float = 600.0
    backoff_max_s: float = 7200.0
    burst: float = 10.0
    per_hour: float = 30.0
    verify_s: float = 10.0
    slow_step: float = 0.5  # these three are for parameters with `Role.SLOW`
    slow_every_s: float = 300.0
    searches_slow: bool = False


@dataclass(frozen=True, kw_only=True)
class ClusterHealingDefaults:
    """The further settings of `[healing]` for a QECS cluster."""

    holdoff_model_s: float = 10.0
    suspect_s: float = 60.0
    supply_tolerance: float = 0.03
    early_gain: float = 0.005
    improve_every_s: float = 120.0
    improve_gain: float = 0.05
