"""A toy QECS cluster that serves the smallest answers for each step of docs/qecs/connecting.md.

    python examples/qecs_server.py --step isolate
    curl http://127.0.0.1:8600/toy --json '{"broken": ["n3"]}'

It needs only Flask. Copy the routes of a step, and replace `Toy` and `Ledger` with your own cluster. `POST /toy` breaks
the toy: {"stress": 3} pulls all nodes apart, {"broken": [NODE]} lets nodes fail, and {"forged": 500} creates tokens.
"""

import argparse
import hashlib
import json
import logging
import random
import struct
import threading
import time
from collections import Counter, deque
from typing import Any

from flask import Flask, abort, request

Json = dict[str, Any]

STEPS = ("watch", "heal", "isolate", "audit")
NODES = [f"n{number}" for number in range(1, 9)]
OPENING_BALANCE = 1_000_000


class Toy:
    """Eight nodes. Stress and broken nodes cause disorder; couplings reduce it, and make transactions cost more."""

    def __init__(self, seed: int = 0) -> None:
        self.lock = threading.Lock()
        self.parameters = {"lambda1": 0.3, "lambda2": 0.35, "alpha": 1.0, "action_cost_limit": 0.05}
        self.stress = 1.0
        self.broken: list[str] = []
        self.isolated_until: dict[str, float] = {}
        self.ledger = Ledger()
        self.ticks: deque[Json] = deque(maxlen=600)
        self.time_s = int(time.time())
        self._random = random.Random(seed)  # noqa: S311 - only noise
        self._disorder = 0.025
        self.tick()

    def tick(self) -> None:
        """Let one second pass."""
        self.time_s += 1
        self.isolated_until = {node: end for node, end in self.isolated_until.items() if end > self.time_s}
        number = self.ticks[-1]["tick"] + 1 if self.ticks else 1
        tick = {"tick": number, "plant_time_s": self.time_s, "kpis": self._kpis(), "signals": self._signals()}
        self.ticks.append(tick)

    def _kpis(self) -> Json:
        coupling = self.parameters["lambda1"] + self.parameters["lambda2"]
        harmful = set(self.broken).difference(self.isolated_until)
        target = min(0.5, 0.016 * self.stress / coupling + 0.03 * len(harmful))
        self._disorder += (target - self._disorder) / 8
        return {
            "cs": self._random.gauss(1 - 1.5 * self._disorder, 0.001),
            "gas": self._random.gauss(1 - self._disorder, 0.001),
            "rsi": self._random.gauss(0.9, 0.005),
            "action_cost": self._random.gauss(0.02 * coupling + 0.3 * self._disorder, 0.0005),
        }

    def _signals(self) -> Json:
        signals: Json = {"active": [], "arrivals": [], "commits": []}
        for node in NODES:
            is_active = node not in self.isolated_until
            arrivals = self._random.randint(10, 30) if is_active else 0
            success = 0.3 if node in self.broken else 1 - self._disorder
            signals["active"].append(is_active)
            signals["arrivals"].append(arrivals)
            signals["commits"].append(sum(self._random.random() < success for _ in range(arrivals)))
        return signals


class Ledger:
    """Balances, and a chain with one block for each transaction."""

    def __init__(self) -> None:
        self.balances = Counter(dict.fromkeys(NODES, OPENING_BALANCE))
        self.supply = self.balances.total()
        self.blocks: list[Json] = []
        self._executed: dict[str, Json] = {}
        balances = list(self.balances.values())
        body = {"balances": balances, "cluster_bounds": [0, len(NODES)]}
        self._append("genesis", body, struct.pack(f"<{len(NODES)}q", *balances), burn=0)

    def commit(self, transaction: Json) -> str | None:
        """Execute a transaction once, however often it comes; returns the reason if it is refused."""
        has_names = all(isinstance(transaction.get(field), str) for field in ("id", "sender", "receiver"))
        amount = transaction.get("amount")
        if not has_names or type(amount) is not int or amount <= 0:
            return "expected id, sender, receiver and a whole amount above 0"
        if transaction["id"] in self._executed:
            return None if self._executed[transaction["id"]] == transaction else "this id was used before"
        if amount > self.balances[transaction["sender"]]:
            return "the sender has too few tokens"
        fee = amount // 100
        burned = fee // 2
        self.balances[transaction["sender"]] -= amount
        self.balances[transaction["receiver"]] += amount - burned
        self._executed[transaction["id"]] = transaction
        entry = json.dumps({**transaction, "fee": fee, "burned": burned, "credited": amount - burned})
        self._append("commit", {"entry": entry}, entry.encode(), burn=burned)
        return None

    def _append(self, kind: str, body: Json, leaf: bytes, burn: int) -> None:
        self.supply -= burn
        header = {
            "height": len(self.blocks),
            "kind": kind,
            "tick": 0,
            "previous_hash": self.blocks[-1]["hash"] if self.blocks else "0" * 64,
            "root": hashlib.sha256(b"\x00" + leaf).hexdigest(),
            "supply": self.supply,
            "emission": 0,
            "burn": burn,
        }
        text = json.dumps(header, sort_keys=True, separators=(",", ":"))
        digest = hashlib.sha256(b"\x02" + text.encode()).hexdigest()
        self.blocks.append({"header": header, "hash": digest, "body": body})


def add_watching(app: Flask, toy: Toy) -> None:
    """Step 1: the three routes of QECS v1.5."""

    @app.get("/field/curvature_metrics")
    def curvature_metrics() -> Json:
        return {"timestamp": toy.time_s, **toy.ticks[-1]["kpis"]}

    @app.get("/system/status")
    def status() -> Json:
        return {}

    @app.post("/ledger/commit")
    def commit() -> tuple[Json, int]:
        transaction = request.get_json()
        if reason := toy.ledger.commit(transaction):
            return {"status": "REJECTED", "reason": reason}, 400
        return {"status": "APPROVED", "tx_id": transaction["id"]}, 200


def add_healing(app: Flask, toy: Toy) -> None:
    """Step 2: the parameters."""

    @app.route("/parameters", methods=["GET", "PUT"])
    def parameters() -> Json:
        if request.method == "PUT":
            toy.parameters.update(request.get_json()["parameters"])
        return {"parameters": toy.parameters}


def add_isolation(app: Flask, toy: Toy) -> None:
    """Step 3: three signals of each node, and a switch that takes a node out."""
    app.config["CAPABILITIES"] = ["commit", "parameters", "nodes", "isolate"]

    @app.get("/capabilities")
    def capabilities() -> Json:
        return {"capabilities": app.config["CAPABILITIES"]}

    @app.get("/nodes")
    def nodes() -> Json:
        return {"nodes": NODES, "tick": toy.ticks[-1]["tick"]}

    @app.get("/observations")
    def observations() -> Json:
        after = request.args.get("after", 0, type=int)
        limit = request.args.get("limit", 512, type=int)
        ticks = [tick for tick in toy.ticks if tick["tick"] > after]
        return {"nodes": NODES, "latest_tick": toy.ticks[-1]["tick"], "observations": ticks[:limit]}

    @app.get("/isolations")
    def isolations() -> Json:
        return {"isolations": toy.isolated_until}

    @app.post("/nodes/<node>/<any(isolate, restore):action>")
    def switch(node: str, action: str) -> Json:
        if node not in NODES:
            abort(404)
        if action == "isolate":
            toy.isolated_until[node] = toy.time_s + request.get_json()["ttl_s"]
        else:
            toy.isolated_until.pop(node, None)
        return {"isolated": node in toy.isolated_until}


def add_audit(app: Flask, toy: Toy) -> None:
    """Step 4: the chain and the balances."""
    app.config["CAPABILITIES"].append("ledger")
    ledger = toy.ledger

    @app.get("/ledger/tips")
    def tips() -> Json:
        tip = {"height": len(ledger.blocks) - 1, "hash": ledger.blocks[-1]["hash"]}
        supply_nodes = sum(ledger.balances[node] for node in NODES)
        summary = {
            "tip": tip,
            "supply": ledger.supply,
            "supply_genesis": ledger.blocks[0]["header"]["supply"],
            "supply_nodes": supply_nodes,
            "supply_guests": ledger.balances.total() - supply_nodes,
        }
        return {"ledger": summary, "nodes": NODES, "tips": [tip], "tip_of": [0] * len(NODES)}

    @app.get("/ledger/blocks")
    def blocks() -> Json:
        start = request.args.get("from", 0, type=int)
        return {"blocks": ledger.blocks[start : start + request.args.get("limit", 100, type=int)]}

    @app.get("/ledger/accounts/<path:account>")
    def balance(account: str) -> Json:
        return {"balance": ledger.balances[account]}


def create_app(toy: Toy, step: str) -> Flask:
    """The server with the routes of `step` and of the steps before it."""
    app = Flask(__name__)
    for add_routes in (add_watching, add_healing, add_isolation, add_audit)[: STEPS.index(step) + 1]:
        add_routes(app, toy)

    @app.post("/toy")
    def break_toy() -> Json:
        changes = request.get_json(force=True)
        toy.stress = float(changes.get("stress", toy.stress))
        toy.broken = [node for node in NODES if node in changes.get("broken", toy.broken)]
        toy.ledger.balances[NODES[0]] += int(changes.get("forged", 0))
        return {"stress": toy.stress, "broken": toy.broken}

    @app.before_request
    def lock() -> None:
        toy.lock.acquire()  # all values of an answer must be from the same moment

    app.teardown_request(lambda _: toy.lock.release())
    return app


def main() -> None:
    """Serve a toy on this machine until Ctrl-C."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--step", choices=STEPS, default="audit", help="the last step to serve (default: audit)")
    parser.add_argument("--port", type=int, default=8600, help="the port on 127.0.0.1 (default: 8600)")
    parser.add_argument("--interval", type=float, default=1.0, help="real seconds between ticks (default: 1)")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the noise (default: 0)")
    options = parser.parse_args()
    toy = Toy(options.seed)

    def keep_ticking() -> None:
        while True:
            time.sleep(options.interval)
            with toy.lock:
                toy.tick()

    threading.Thread(target=keep_ticking, daemon=True).start()
    logging.getLogger("werkzeug").setLevel(logging.WARNING)
    print(f"Serving the step {options.step} at http://127.0.0.1:{options.port}", flush=True)
    create_app(toy, options.step).run("127.0.0.1", options.port)


if __name__ == "__main__":
    main()
