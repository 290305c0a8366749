"""The seeded scenarios that `scenario_records.py` records: a governed system, its faults, and what operators do.

Times are seconds after the first tick. A new scenario needs an entry here, and a record.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from virtual_fleet import ServerFault, SharedWork

from state.action import (
    Approve,
    EndDeployment,
    Exempt,
    ExemptionKind,
    Isolate,
    Pause,
    Restore,
    Resume,
    StartDeployment,
)
from testbed.simulated.idle_service import BROKEN, FAILING, SLOW
from testbed.simulated.queueing_servers import Service

END = 5000  # of a fault that lasts
RESTART = "restart"  # a step: IACE is killed and started again
QUICK = {"backoff_base_s": 20.0, "probation_ticks": 10}  # a server returns soon


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """What all scenarios have.

    Attributes:
        seconds: how long it runs.
        steps: by second, an operator's command, `RESTART`, or a change of the faults as the subclass describes it.
        settings: the configuration, by section.
    """

    seconds: int
    steps: Mapping[int, object] = field(default_factory=dict)
    settings: Mapping[str, object] = field(default_factory=dict)
    dry_run: bool = False


@dataclass(frozen=True, kw_only=True)
class Scraped(Scenario):
    """Services with signals like those from Prometheus; `fleet` has the arguments of `VirtualFleet`."""

    services: tuple[str, ...] = ("shop",)
    fleet: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Counted(Scenario):
    """A balancer's counters; `fleet` has the arguments of `WeightedServers`, and a step sets its `faults`."""

    size: int
    fleet: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class Queued(Scenario):
    """A balancer's counters of servers with queues."""

    service: Service


@dataclass(frozen=True, kw_only=True)
class Qecs(Scenario):
    """The reference cluster, which is governed from second 30 on; a step injects a fault."""


def errors(servers, first_s=10, last_s=END, share=0.3):
    """A fault of a `VirtualFleet`."""
    return ServerFault(first_s, last_s, "errors", servers, share=share)


def webs(*numbers, service=""):
    """The names of servers of a `Scraped` scenario."""
    return [f"{service}/web-{number}" if service else f"web-{number}" for number in numbers]


def byzantine(*numbers):
    """A fault of the reference cluster."""
    return {"id": "bad", "kind": "byzantine", "nodes": [f"node-{number:04}" for number in numbers]}


ALL = range(1, 9)
MANY = tuple(f"shop{number:02}" for number in range(14))

SCENARIOS: Mapping[str, Scenario] = {
    "scraped-returns": Scraped(
        seconds=60, fleet={"faults": [errors(webs(3), last_s=30)]}, settings={"isolation": QUICK}
    ),
    "scraped-flaps": Scraped(
        seconds=130,
        fleet={"faults": [errors(webs(3), share=0.6)]},
        settings={"isolation": {**QUICK, "flap_offences": 2}},
        steps={60: RESTART},
    ),
    "scraped-budget": Scraped(
        seconds=90, fleet={"faults": [errors(webs(2, 4, 6))]}, steps={80: Isolate("web-6"), 85: Isolate("web-1")}
    ),
    "scraped-outage": Scraped(seconds=50, fleet={"faults": [errors(webs(*ALL), share=0.6)]}),
    "scraped-two-outages": Scraped(
        seconds=35,
        services=("shop", "api", "mail"),
        fleet={"faults": [errors(webs(*ALL, service="shop") + webs(*ALL, service="api"), share=0.6)]},
    ),
    "scraped-all-slow": Scraped(
        seconds=70,
        fleet={"faults": [ServerFault(20, END, "slow", webs(*ALL), share=0.9), errors(webs(*ALL), 20, share=0.05)]},
    ),
    "scraped-storm": Scraped(seconds=40, fleet={"size": 3, "faults": [errors(webs(2, 3), share=1.0)]}),
    "scraped-pair": Scraped(seconds=40, fleet={"size": 2, "faults": [errors(webs(1), share=0.9)]}),
    "scraped-no-data": Scraped(
        seconds=80, fleet={"faults": [ServerFault(10, END, "silent", webs(1, 2, 3, 4, 5)), errors(webs(7), 30)]}
    ),
    "scraped-held": Scraped(
        seconds=50,
        fleet={"size": 5, "held": [("web-4", 12), ("web-5", 12, 40)], "faults": [errors(webs(1), 20, share=0.5)]},
        steps={30: Restore("web-4")},
    ),
    "scraped-no-help": Scraped(seconds=130, fleet={"shared": [SharedWork(20, END, "errors", webs(3), rate=5.0)]}),
    "scraped-load": Scraped(
        seconds=40,
        fleet={"load": lambda _: [0.78] * 8, "faults": [errors(webs(3))]},
        settings={"fleet": {"load": {"gauge": "busy"}}},
    ),
    "scraped-dry-run": Scraped(
        seconds=40, dry_run=True, fleet={"faults": [errors(webs(3))]}, steps={35: Isolate("web-3")}
    ),
    "scraped-modes": Scraped(
        seconds=70,
        services=("shop", "api", "search"),
        settings={"services": {"api": {"mode": "approve"}, "search": {"mode": "observe"}}},
        fleet={"faults": [errors(["shop/web-3", "api/web-2", "search/web-1"])]},
        steps={35: Pause(60.0, "api"), 42: Approve("web-2"), 48: Resume("api"), 55: Approve("web-2")},
    ),
    "scraped-watched": Scraped(
        seconds=40,
        services=("shop", "api", "idle"),
        fleet={
            "faults": [errors(["shop/web-1", "api/web-1"], share=0.5)],
            "watched_only": ["shop/web-1", "api/web-1"],
            "not_drainable": ["api/web-1"],
            "idle": ["idle"],
        },
    ),
    "scraped-operator": Scraped(
        seconds=90,
        fleet={"faults": [errors(webs(3), 20)]},
        steps={
            5: Exempt("web-3", ExemptionKind.VETO, 45.0),
            12: Isolate("web-5", 600.0),
            40: Restore("web-5"),
            45: Pause(600.0),
            60: Isolate("web-3"),
            70: Resume(),
            85: Restore("web-1"),
        },
    ),
    "scraped-deployment": Scraped(
        seconds=90,
        services=("shop", "api"),
        fleet={"started": [("s1", 15)], "faults": [errors(["shop/web-1"], 15)]},
        steps={5: StartDeployment("shop", 600.0), 70: EndDeployment("shop")},
    ),
    "scraped-minute-rate": Scraped(
        seconds=35, services=MANY, fleet={"faults": [errors([f"{name}/web-1" for name in MANY])]}
    ),
    "counted-errors": Counted(seconds=60, size=5, settings={"isolation": QUICK}, steps={15: {"web2": FAILING}, 35: {}}),
    "counted-slow": Counted(seconds=90, size=4, steps={75: {"web3": SLOW}}),
    "counted-lower-weight": Counted(seconds=100, size=2, steps={15: {"web2": FAILING}, 40: {}}),
    "counted-both-bad": Counted(
        seconds=70, size=2, steps={15: {"web2": FAILING}, 45: {"web1": FAILING, "web2": FAILING}}
    ),
    "counted-second-of-three": Counted(
        seconds=80, size=3, steps={15: {"web1": FAILING}, 45: {"web1": FAILING, "web2": FAILING}}
    ),
    "counted-observe": Counted(seconds=40, size=2, dry_run=True, steps={15: {"web2": FAILING}}),
    "counted-zone": Counted(
        seconds=85,
        size=6,
        fleet={"zones": "abc"},
        steps={15: {"web1": BROKEN, "web4": BROKEN}, 40: Approve("a"), 75: Restore("a")},
    ),
    "counted-backup": Counted(
        seconds=70, size=2, fleet={"backup": "web2"}, steps={15: {"web1": BROKEN}, 45: Approve("web1")}
    ),
    "queued-busy": Queued(
        seconds=120, service=Service(seed=1, work="steady", fault="30 % errors", fault_s=(70.0, END), length_s=130.0)
    ),
    "qecs-byzantine": Qecs(seconds=90, steps={30: byzantine(3), 60: Isolate("node-0003"), 70: Restore("node-0003")}),
    "qecs-budget": Qecs(
        seconds=70, settings={"isolation": {"absolute_max": 1}}, steps={30: byzantine(3, 8), 60: Isolate("node-0001")}
    ),
    "qecs-cluster": Qecs(
        seconds=80,
        settings={"plant": {"nodes": 24, "clusters": 4}},
        steps={30: {"id": "off", "kind": "cluster", "magnitude": 0.25}},
    ),
    "qecs-sensors": Qecs(seconds=70, steps={30: {"id": "noise", "kind": "sensor-noise", "magnitude": 0.8}}),
    "qecs-paused": Qecs(seconds=70, steps={30: Pause(600.0), 32: byzantine(3), 55: Resume(), 65: RESTART}),
    "qecs-exempt": Qecs(
        seconds=60, steps={30: Exempt("node-0003", ExemptionKind.MAINTENANCE, 600.0), 32: byzantine(3)}
    ),
    "qecs-dry-run": Qecs(seconds=50, dry_run=True, steps={30: byzantine(3)}),
}
