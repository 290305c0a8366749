"""Runs the checks of `iace doctor`, one for each thing that a controller depends on.

They never act on the plant, and write only a test point to InfluxDB. A check that depends on a failed one is skipped,
and says so.
"""

import argparse
import os
from collections.abc import Callable, Container, Mapping
from contextlib import closing, suppress
from pathlib import Path

from controller.balancers.kind import MissingLogError
from controller.commands.client import client_of, show
from controller.commands.doctor import own_checks
from controller.commands.doctor.own_checks import fetch, shared_journal
from controller.commands.plant_options import balancer_overrides
from controller.commands.progress import progress_bar
from controller.config import loader as configuration
from controller.config.identification import identified, presumed
from controller.config.settings import Config
from controller.fleet.doctor import fleet_checks
from controller.fleet.doctor.log_check import check_log
from controller.fleet.doctor.readings import Doctor
from controller.fleet.doctor.reboot_check import check_reboot
from controller.fleet.doctor.repair_check import check_repair
from controller.loop.plants.factory import make_plant
from controller.loop.system_kind import system_of
from controller.runtime.clock import VirtualClock
from controller.runtime.doctor_findings import CheckFailedError, NotApplicableError
from controller.sources.live_log.settings import NAME_PREFIX
from controller.views.answers.status import StateFields
from controller.views.api.client import ApiClient
from metrics.errors import IaceError, NotPermittedError, PlantError

_NEEDS_FLEET = "to check your servers, add --haproxy SOCKET, --nginx FILE, --envoy URL or --config FILE"
_NEEDS_LOG = "needs a log that names the servers: see fleet.log"


def examine(options: argparse.Namespace) -> int:
    """Run the checks and print their results; returns the exit code."""
    overrides = balancer_overrides(options)
    if url := getattr(options, "url", None):
        overrides["plant"] = {"kind": "http", "url": url, **overrides.get("plant", {})}
    config = configuration.load(options.config, overrides)
    client = client_of(options)
    if config.plant.kind == "embedded" and (governed := governed_plant(client)):
        config = configuration.load(options.config, governed)
    configuration.check_plant_kind(config, str(configuration.chosen(options.config) or "configuration"))
    with Doctor(config, client, options, progress_bar) as doctor:
        results = run_checks(doctor)
    irrelevant = _irrelevant_checks(doctor)
    show(options, results, "tables.findings", [result for result in results if result["name"] not in irrelevant])
    return int(any(result["standing"] == "finding" for result in results))


def _irrelevant_checks(doctor: Doctor) -> set[str]:
    """The checks that the text leaves out, since they are about something that this installation does not have."""
    plant = doctor.config.plant
    names = set() if doctor.config.repair_steps else {"repair"}
    if plant.kind in ("http", "program"):
        names |= {name for name in CHECKS if name.startswith("fleet.")}
    if plant.kind != "fleet":
        return names
    names.add("plant")  # a fleet has checks of other names
    if doctor.options.prometheus is None:
        names.add("prometheus")
    if plant.url is None:
        names |= {name for name, (_, *needs) in CHECKS.items() if "fleet.prometheus" in (name, *needs)}
    return names


def run_checks(doctor: Doctor) -> list[dict[str, str]]:
    """The name, standing, text and remedy of each check, in order."""
    results: list[dict[str, str]] = []
    for name in CHECKS:
        failed = {result["name"] for result in results if result["standing"] == "finding"}
        results.append(run_check(doctor, name, failed))
    return results


def run_check(doctor: Doctor, name: str, failed: Container[str] = ()) -> dict[str, str]:
    """The result of one check, after those that have `failed`; an unexpected error is a finding."""
    check, *needs = CHECKS[name]
    result = {"name": name, "standing": "skipped", "text": "skipped by --skip", "mend": ""}
    if name in doctor.options.skip:
        return result
    if name.startswith("fleet.") and doctor.config.plant.kind != "fleet":
        return result | {"text": _NEEDS_FLEET}
    if missing := [need for need in needs if need in failed]:
        return result | {"text": f"needs {missing[0]}, which did not pass"}
    try:
        text, *advice = check(doctor).splitlines()  # further lines propose improvements
    except (NotApplicableError, MissingLogError) as reason:
        return result | {"text": str(reason) if isinstance(reason, NotApplicableError) else _NEEDS_LOG}
    except Exception as error:  # noqa: BLE001 - as the docstring says
        mend = getattr(error, "mend", "fix what the message names")
        return result | {"standing": "finding", "text": str(error) or type(error).__name__, "mend": mend}
    return result | {"standing": "ok", "text": text, "mend": ". ".join(advice)}


def _check_plant(config: Config, data_dir: Path) -> str:
    """Make the check of the kind of system that answers; without an answer, the likely kind says what to do."""
    config = presumed(config)
    if config.may_be_program:
        timeout_s = config.plant.connect_s
        with suppress(PlantError, NotPermittedError), closing(make_plant(config, VirtualClock())) as plant:
            config = identified(config, plant.connect(timeout_s).system)
    return system_of(config).check_plant(data_dir if os.access(data_dir, os.R_OK | os.X_OK) else None)


def governed_plant(client: ApiClient) -> dict[str, dict[str, object]]:
    """The settings for the plant that a running daemon was given by flags; empty if there is none."""
    try:
        state: StateFields = client.get("api", "control", "state")["data"]
    except IaceError:
        return {}
    plant = str(state.get("plant"))
    if state.get("system") != "fleet":
        return {"plant": {"kind": "http", "url": plant}} if "://" in plant else {}
    if plant.startswith(NAME_PREFIX):  # which says nothing of the balancer
        return {}
    addresses = plant.split(", ")
    if "://" not in plant:
        return balancer_overrides(argparse.Namespace(haproxy=addresses))
    with suppress(CheckFailedError):
        if "hot_restart_version" in fetch(addresses[0], "/server_info", "")[2]:
            return balancer_overrides(argparse.Namespace(envoy=addresses))
    return {}  # a Prometheus, whose signals only a file can name


_SURVEYED = ("fleet.prometheus", "fleet.selectors")

# For each check its function, and the checks that have to pass before it.
CHECKS: Mapping[str, tuple[Callable[[Doctor], str], *tuple[str, ...]]] = {
    "permissions": (own_checks.check_permissions,),
    "stores": (own_checks.check_stores,),
    "journal": (lambda doctor: shared_journal(doctor.config),),
    "plant": (lambda doctor: _check_plant(doctor.config, doctor.options.data_dir),),
    "api": (own_checks.check_api,),
    "tokens": (own_checks.check_tokens,),
    "notify": (own_checks.check_notify,),
    "influxdb": (own_checks.check_influxdb,),
    "prometheus": (own_checks.check_metrics_server,),
    "grafana": (own_checks.check_grafana,),
    "clock": (own_checks.check_clock,),
    "fleet.counters": (fleet_checks.check_counters,),
    "fleet.prometheus": (fleet_checks.check_prometheus,),
    "fleet.balancer": (lambda doctor: doctor.balancer.check_access(doctor.config.plant.connect_s),),
    "fleet.log": (check_log, "fleet.balancer"),
    "fleet.reload": (lambda doctor: doctor.balancer.check_reload(doctor.config.plant.connect_s),),
    "fleet.reboot": (check_reboot, "fleet.balancer"),
    "fleet.tuning": (fleet_checks.check_tuning,),
    "fleet.selectors": (fleet_checks.check_selectors, "fleet.prometheus"),
    "fleet.signals": (fleet_checks.check_signals, *_SURVEYED),
    "fleet.servers": (fleet_checks.check_servers, *_SURVEYED),
    "fleet.services": (fleet_checks.check_services, *_SURVEYED),
    "fleet.groups": (fleet_checks.check_groups, *_SURVEYED),
    "fleet.choice": (fleet_checks.check_choice, "fleet.balancer"),
    "fleet.traffic": (fleet_checks.check_traffic, *_SURVEYED, "fleet.servers"),
    "fleet.load": (fleet_checks.check_load, *_SURVEYED),
    "fleet.quiet": (fleet_checks.check_quiet, *_SURVEYED),
    "repair": (check_repair,),
}
