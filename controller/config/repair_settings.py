"""Defines the settings of repairs; docs/repair.md has examples."""

from typing import Annotated, Literal

from pydantic import Field, Strict

from controller.runtime.settings_section import Section, number
from metrics.probe_hint import HOST_PATTERN
from state.defaults import ModeName, RepairDefaults

_REPAIR = RepairDefaults()

Program = Annotated[tuple[str, ...], Strict(strict=False), Field(min_length=1)]


class RepairSettings(Section):
    """The [repair](repair.md) of a bad server or node by a program of yours, while it is drained."""

    command: tuple[str, ...] = Field(default=(), strict=False)
    """Program that repairs a server, such as `["/etc/iace/restart"]`. It gets the server's name and its address as two
    further arguments, unless it has [placeholders](repair.md#the-program). Empty: no repairs."""
    further_commands: tuple[Program, ...] = Field(default=(), strict=False)
    """Programs for the next steps, such as `[["/etc/iace/reboot"]]`. Each runs if the one before
    [has not helped](repair.md#what-happens)."""
    evidence_command: tuple[str, ...] = Field(default=(), strict=False)
    """Program that saves evidence before each step, such as a thread dump. Its output is kept."""
    pass_variables: tuple[str, ...] = Field(default=(), strict=False)
    """Environment variables with [IACE's own secrets](repair.md#the-program) that the programs get nevertheless, such
    as `["IACE_TOKEN"]`."""
    restart_stopped: bool = _REPAIR.restart_stopped
    """Whether IACE also repairs a server that has stopped, once `start_timeout_s` has passed. It cannot tell a crash
    from a stop on purpose."""
    mode: ModeName = _REPAIR.mode
    """`observe` only reports a repair that is due, and `approve` waits for `iace approve`. The mode of the service
    applies if it is more cautious."""
    timeout_s: float = number(_REPAIR.timeout_s, "s", gt=0, le=86_400)
    """Time limit of each program, after which it is killed."""
    requests_timeout_s: float = number(_REPAIR.requests_timeout_s, "s", ge=0, le=86_400)
    """Longest wait for open requests after the drain. The repair then ends those that remain, such as WebSockets."""
    start_timeout_s: float = number(_REPAIR.start_timeout_s, "s", gt=0, le=86_400)
    """How long a server may take to [start](repair.md#starting-is-not-failing), whoever has started it. IACE also waits
    so long for the supervisor of a server that has crashed."""
    probe_path: str = Field(default="/", pattern=r"^(/[!-~]*)?$")
    """Path that IACE requests from a bad server that it may repair, or that has sessions. Empty: it only connects."""
    probe_host: str = Field(default="", pattern=f"^({HOST_PATTERN})?$")
    """`Host` of that request, such as `shop.example.com`. Empty: [found at the balancer](repair.md#the-probe)."""
    probe_protocol: Literal["auto", "http", "https", "tcp"] = "auto"
    """What the probe speaks. `auto` follows the balancer, and `tcp` only connects."""
    warm_up_s: float = number(_REPAIR.warm_up_s, "s", ge=0, le=86_400)
    """For how long a repaired server may be slow. Not set: at least `fleet.warm_up_s`, if that is set."""
    service_per_hour: int = number(_REPAIR.service_per_hour, "repairs", ge=1)
    """Most repairs in a service within any hour."""
    server_per_hour: int = number(_REPAIR.server_per_hour, "repairs", ge=1, le=100)
    """Most repairs of one server within any hour."""

    @property
    def steps(self) -> tuple[tuple[str, ...], ...]:
        """The programs in the order in which they are tried; none if repairs are off."""
        return (self.command, *self.further_commands) if self.command else ()
