"""Says whether drained servers would return after a reboot, which also ends the process that readmits them."""

import os
from pathlib import Path

from controller.fleet.doctor.readings import Doctor

UNITS = Path("/etc/systemd/system")  # has a link to each enabled unit
_AT_BOOT = ("*.wants/iace*.service", "*.wants/iace*.timer")
_NOTHING = (
    "IACE finds nothing on this machine that would readmit drained servers after a reboot\n"
    "Enable the shipped systemd units, or run `iace release --before 90s` every minute, as from cron. Otherwise these "
    "servers stay drained until IACE is started again: see docs/operation.md"
)


def check_reboot(doctor: Doctor) -> str:
    """Say what readmits drained servers after a reboot. IACE cannot see every scheduler, so this never fails."""
    balancer = doctor.balancer
    if units := sorted({path.name for pattern in _AT_BOOT for path in UNITS.glob(pattern) if path.exists()}):
        return f"systemd starts {' and '.join(units)} after a reboot, so drained servers return"
    if "KUBERNETES_SERVICE_HOST" in os.environ:
        return "Kubernetes starts IACE again after a reboot, so drained servers return"
    if balancer.forgets_drains_at_reboot(doctor.config.plant.connect_s):
        return "a reboot of this machine ends all drains, since the balancer runs here and stores none"
    return _NOTHING
