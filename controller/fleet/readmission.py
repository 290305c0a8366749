"""Starts and informs the process that readmits drained servers after their controller has ended."""

import time
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from controller.config.settings import Config
from controller.runtime import readmission_process
from controller.runtime.background_process import BackgroundProcess
from controller.runtime.format_version import VERSION_KEY, read_document
from metrics.observation import NodeId
from metrics.time_text import date_time_and_age
from state.journal.records import POLICY, DurableState

PATIENCE_S = 300.0  # for which a bad server stays out after the controller's end, so that it can be restarted
_LATE_S = 30.0  # after its time a server counts as forgotten, as after a restart of the machine


class ReadmissionProcess(BackgroundProcess):
    """A small process that outlives this one, and then readmits the servers that are still drained.

    Load balancers have no time limits, so a server would stay drained if its controller never returned. See
    `controller.runtime.readmission_process` for the other side.

    Args:
        config: the configuration, with a balancer.
        file: names the balancer for `iace status`, and is locked while this controller governs.
        command: the command that readmits them immediately.
        holder: this controller's name for its lease.
        data_dir: has the copy of the notes on weights.

    Raises:
        NewerFormatError: a newer release has written `file`.
    """

    def __init__(self, config: Config, file: Path, *, command: str, holder: str, data_dir: Path | None = None) -> None:
        balancer = config.fleet.actuator.balancer
        if balancer is None:
            raise ValueError("without a balancer no server is drained")
        journal = config.journal
        self._left: dict[str, Any] = {
            "kind": balancer.kind,
            "settings": balancer.model_dump_json(),
            "function": "controller.fleet.release:readmit_due",
            "check": "controller.fleet.left_servers:are_all_back",
            "data_dir": "" if data_dir is None else str(data_dir.absolute()),
            "holder": holder,
            "epoch": 0,
            "deadline_s": config.plant.connect_s,
            "patience_s": min(PATIENCE_S, config.isolation.ttl_s),
            "journal": [journal.url, config.journal_name(), journal.deadline_s] if journal.url else None,
            "isolated": {},
            "isolated_by_operators": {},
            "on_probation": [],
            "reduced": [],
        }
        read_document(file, readmission_process.FILE_VERSION)  # that of a newer release is not overwritten
        document = {name: self._left[name] for name in ("kind", "settings", "patience_s", "deadline_s")}
        document |= {VERSION_KEY: readmission_process.FILE_VERSION, "command": command}
        super().__init__(file)
        self._write_file(document)
        self.ensure_running()

    def update(self, state: DurableState, now_s: float) -> None:
        """Send the drained servers to the process; called before each action at the plant.

        `now_s` is the governor's time, in which `state` has the time limits.
        """
        ahead_s = time.time() - now_s
        drained = {node: record for node, record in state.nodes.items() if state.is_out(node)}
        limits_s = {node: precaution.until_s for node, precaution in state.precautions.items()}
        limits_s |= {node: record.until_s for node, record in drained.items() if record.by == POLICY}
        by_operators = {node: record for node, record in drained.items() if record.by != POLICY}
        on_probation = [node for node in state.nodes if state.is_on_probation(node)]
        with self._calls:
            self._left |= {
                "epoch": state.epoch,
                "isolated": {node: round(until_s + ahead_s) for node, until_s in limits_s.items()},
                "isolated_by_operators": {
                    node: round(record.until_clock_s or record.until_s + ahead_s)
                    for node, record in by_operators.items()
                },
                "on_probation": on_probation,
                "reduced": sorted(state.reduced() | state.precautions.keys()),
            }
            self._send()

    def returns(self) -> Mapping[NodeId, float]:
        """The drained servers, each with the time of day at which it returns if this controller ends now."""
        times = readmission_process.return_times(self._left, time.time())
        return {node: at_s for node, at_s in times.items() if node not in self._left["on_probation"]}

    def reduced(self) -> Collection[NodeId]:
        """Those of them that only have a lower weight."""
        return frozenset(self._left["reduced"])

    def close(self, *, all_requests: bool = False) -> None:
        """Let the process start its work; `all_requests` if no server gets only a part of its requests any more."""
        with self._calls:
            if all_requests:
                self._left["on_probation"] = []
                self._send()
            self._hand_over()

    def _message(self) -> Mapping[str, Any] | None:
        is_needed = any(self._left[name] for name in ("isolated", "isolated_by_operators", "on_probation"))
        return self._left if is_needed else None


def describe_returns(returns: Mapping[NodeId, float], command: str, reduced: Collection[NodeId] = ()) -> list[str]:
    """Say which servers are still drained or `reduced` after IACE's end, until when, and how to end that now."""
    if not returns:
        return []
    now_s = time.time()
    lines = []
    for node, at_s in sorted(returns.items(), key=lambda node_return: node_return[1]):
        state = "still has a lower weight" if node in reduced else "is still isolated"
        end = "that ends" if node in reduced else "it returns"
        at = date_time_and_age(at_s, now_s)
        if at_s > now_s - _LATE_S:
            lines.append(f"{node} {state}; {end} at {at}, unless IACE is started before")
        else:
            lines.append(f"{node} {state}, although it was due at {at}")
    return [*lines, f"to readmit {'it' if len(lines) == 1 else 'them'} now: {command}"]
