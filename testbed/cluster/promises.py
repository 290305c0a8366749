"""Checks the ranges in proposals against the trial after an approval."""

import io
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack, redirect_stderr
from pathlib import Path
from typing import Any

from controller.config import loader
from controller.config.settings import Config
from state.action import DecideProposal
from state.exit_codes import ExitCode
from testbed.cluster.verdicts import TUNED
from testbed.real.governing import Governing

CALM_TICKS = 150
LOOK_TICKS = 10  # between two looks of the approving program
LOOKS_MAX = 70
TRIAL_LOOKS_MAX = 20


def approved_proposal(fault: Mapping[str, object], nodes: int, seed: int) -> Mapping[str, Any] | None:
    """Approve the first trial that a daemon proposes after a fault; the ended proposal, or None without a trial."""
    with ExitStack() as stack:
        stack.enter_context(redirect_stderr(io.StringIO()))
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        governed = _OnlyProposing(directory, nodes=nodes, seed=seed).governing()
        stack.push(governed.lease)
        stack.callback(governed.journal.close)
        stack.callback(governed.daemon.stop, ExitCode.TERMINATED, "the case is over")
        governed.ticks(CALM_TICKS)
        governed.inject(fault)
        return governed.approve_first_trial()


class _OnlyProposing(Governing):
    """A daemon that changes no parameter without an approval."""

    def load(self) -> Config:
        return loader.load(None, {"plant": self.overrides, "healing": {"enabled": False}})

    def approve_first_trial(self) -> Mapping[str, Any] | None:
        for _ in range(LOOKS_MAX):
            self.ticks(LOOK_TICKS)
            if self.daemon.report_asked.is_set() or set(TUNED) & set(self.daemon.state()["unhealthy"]):
                break
        self.daemon.write_report(self.directory / "reports")
        self.ticks(LOOK_TICKS)
        trials = [proposal["id"] for proposal in self.daemon.proposals() if proposal["carried_out_by"] == "trial"]
        if not trials or not self.submit(DecideProposal(trials[0], approve=True)).accepted:
            return None
        for _ in range(TRIAL_LOOKS_MAX):
            self.ticks(LOOK_TICKS)
            if ended := [proposal for proposal in self.daemon.proposals() if "outcome" in proposal]:
                return ended[0]
        return None
