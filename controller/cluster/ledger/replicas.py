"""Tells the nodes and answers that are only behind on the audited chain from those that have another chain."""

from collections import deque
from collections.abc import Collection, Mapping

from controller.cluster.ledger.history_reader import hash_at
from controller.runtime.plant import LedgerState, LedgerTip, Plant
from state.exit_codes import CheckResult, CheckStatus

FORK = "ledger.fork"
REPLICATION = "plant.replication"  # not a check of the ledger, since a replica that lags damages nothing
BEHIND_S = 120.0  # after which every replica should have a block
RECENT_HASHES = 64  # all are kept for the latest blocks, every second one for as many before them, and so on
TIPS_LOOKED_UP = 20  # in a round, among those with a hash that is not kept
_NODES_NAMED = 5


class Replicas:
    """The hashes of the audited chain, and how far each node is on it.

    Attributes:
        hashes: of audited blocks, by height. Their number grows with the logarithm of the chain's length.
        forked: the nodes that hold another chain.
        overdue_height: the ledger had this block `BEHIND_S` ago.
    """

    def __init__(self, hashes: Mapping[int, str] | None = None) -> None:
        self.hashes = dict(hashes or {})
        self.forked: set[str] = set()
        self.overdue_height = -1
        self._heights: deque[tuple[float, int]] = deque()  # the highest known one, at each time since then
        self._ahead: dict[str, LedgerTip] = {}  # tips that the audit has not reached yet, by node

    def thin_out(self) -> None:
        """Drop most hashes of older blocks. Those at powers of two stay, to recognise a chain that starts anew."""
        tip_height = max(self.hashes, default=0)
        for height in list(self.hashes):
            spacing = height & -height
            if spacing != height and tip_height - height > RECENT_HASHES * spacing:
                del self.hashes[height]

    def note_height(self, now_s: float, height: int) -> None:
        """Learn that the ledger has this block by now."""
        self._heights.append((now_s, height))
        while self._heights[0][0] <= now_s - BEHIND_S:
            self.overdue_height = max(self.overdue_height, self._heights.popleft()[1])

    def has_other_chain(self, plant: Plant, tip_height: int) -> bool | None:
        """Whether the latest audited block up to this tip is another one now; None if the ledger does not serve it."""
        height = max((height for height in self.hashes if height <= tip_height), default=None)
        digest = None if height is None else hash_at(plant, height)
        return None if height is None or digest is None else digest != self.hashes[height]

    def check_forks(self, plant: Plant, state: LedgerState) -> CheckResult:
        """Compare each node's latest block with the audited one of the same height."""
        audited_height = max(self.hashes, default=-1)
        tips = dict(state.node_tips)
        # A node may always be ahead of the answers, so its earlier tip is judged once the audit has got there.
        tips |= {node: tip for node, tip in self._ahead.items() if node in tips and tips[node].height > audited_height}
        self._ahead = {node: tip for node, tip in tips.items() if tip.height > audited_height}
        hashes: dict[int, str | None] = dict(self.hashes)
        unknown_heights = {tip.height for tip in tips.values() if tip.height < audited_height} - hashes.keys()
        for height in sorted(unknown_heights)[-TIPS_LOOKED_UP:]:
            hashes[height] = hash_at(plant, height)
        judged = {node: tip.hash == hashes[tip.height] for node, tip in tips.items() if hashes.get(tip.height)}
        apart = {node for node, is_on_chain in judged.items() if not is_on_chain}
        if apart - self.forked:  # a second answer must confirm it
            again = plant.ledger().node_tips
            apart -= {node for node in apart if node in again and again[node].hash == hashes.get(again[node].height)}
        self.forked = apart | (self.forked & tips.keys() - judged.keys())
        nodes = len(tips)
        evidence = {"nodes": nodes, "apart": sorted(self.forked)[:20]}
        if self.forked:
            text = f"{len(self.forked)} of {nodes} nodes have a different chain: {_listed(self.forked)}"
            return CheckResult(FORK, CheckStatus.FAILED, text, len(self.forked), 0, "nodes", evidence)
        if not judged:
            text = "no node reports a latest block that IACE has audited"
            return CheckResult(FORK, CheckStatus.INCONCLUSIVE, text, evidence=evidence, required=not nodes)
        behind = [node for node in judged if tips[node].height < state.tip.height]
        text = f"{len(judged)} of {nodes} nodes are on the same chain"
        if behind:
            blocks = state.tip.height - min(tips[node].height for node in behind)
            text = f"{text}; behind by up to {blocks:,} blocks: {_listed(behind)}"
        return CheckResult(FORK, CheckStatus.PASSED, text, 0, 0, "nodes", evidence)

    def check_lag(
        self, state: LedgerState, audited_height: int, out_of_service: Collection[str], other_lag: str
    ) -> CheckResult:
        """Find the nodes and the answers that lack a block which the ledger had `BEHIND_S` ago."""
        overdue = f"{self.overdue_height:,}, which the ledger had {BEHIND_S:.0f} s ago"
        nodes = {node for node, tip in state.node_tips.items() if tip.height < self.overdue_height}
        nodes = nodes.difference(out_of_service, self.forked)
        text = other_lag
        if state.tip.height < self.overdue_height:
            text = f"the ledger's answers end at height {state.tip.height:,}, below {overdue}"
        elif audited_height < self.overdue_height:
            text = f"the ledger does not serve its history up to height {overdue}, so IACE cannot audit it"
        elif nodes:
            text = f"{len(nodes)} of {len(state.node_tips)} nodes lack block {overdue}: {_listed(nodes)}"
        if text:
            return CheckResult(REPLICATION, CheckStatus.FAILED, text)
        return CheckResult(REPLICATION, CheckStatus.PASSED, f"nothing is more than {BEHIND_S:.0f} s behind")


def _listed(nodes: Collection[str]) -> str:
    return ", ".join(sorted(nodes)[:_NODES_NAMED])
