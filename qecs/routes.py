"""Serves the QECS HTTP API, by which a governor controls the cluster (docs/reference/routes.md).

A route is a function of the `ClusterHost` that returns JSON values. Every error is JSON (`{"status": "error",
"message": ...}`) and says what to do; none shows a traceback. `/field/curvature_metrics` and `/system/status` keep the
names that existing QECS clients read; everything else uses the cluster's own names. A figure whose window has not
filled is null.

Writes that govern need an idempotency key and an epoch (`qecs.host`). There is no authentication: bind it to a trusted
interface.
"""

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial
from http import HTTPStatus
from typing import Any

from flask import Blueprint, Flask, Response, abort, request
from werkzeug.exceptions import HTTPException

from qecs.errors import InvalidRequestError, QecsError
from qecs.faults import Fault
from qecs.host import ClusterHost, TickRecord
from qecs.parameters import BOUNDS, Parameters
from qecs.strict_json import column, nullable, parse_object
from qecs.transaction_commits import HTTP_STATUS
from qecs.write_gate import require_flag, require_keys, require_text

BODY_BYTES_MAX = 1024 * 1024
COHERENCE_MIN = 0.90
COHERENCE_CRITICAL = 0.85
GAS_MIN = 0.95
RSI_MIN = 0.65
_PAGE_BLOCKS = 100
_PAGE_BLOCKS_MAX = 1000
_PAGE_TICKS_MAX = 512
_PAGE_NUMBERS_MAX = 2_000_000
_FENCE_KEYS = frozenset({"idempotency_key", "epoch"})
_ENCODER = json.JSONEncoder(separators=(",", ":"), allow_nan=False)

_log = logging.getLogger(f"iace.{__name__}")


def create_app(host: ClusterHost) -> Flask:
    """Return the application that answers for `host`."""
    app = Flask("qecs", static_folder=None)
    app.config["MAX_CONTENT_LENGTH"] = BODY_BYTES_MAX
    app.register_blueprint(qecs_blueprint(host))
    app.register_error_handler(HTTPException, _http_error)
    app.register_error_handler(Exception, _unexpected_error)
    return app


def qecs_blueprint(host: ClusterHost) -> Blueprint:
    """Return the routes of the QECS API, to be registered in any Flask application."""
    routes = Blueprint("qecs", __name__)
    routes.register_error_handler(QecsError, _qecs_error)
    for path, read in _READS.items():
        routes.add_url_rule(path, read.__name__, partial(_read, host, read))
    for (method, path), change in _CHANGES.items():
        routes.add_url_rule(path, change.__name__, partial(_change, host, change), methods=[method])
    return routes


def _read(host: ClusterHost, read: Callable[..., object], **values: str | int) -> Response:
    """What `read` returns under the host's lock, which is released before the JSON is encoded."""
    with host.lock:
        body = read(host, **values)
    return _json(body)


def _change(host: ClusterHost, change: Callable[..., dict[str, Any]], **values: str) -> Response:
    answer = change(host, parse_object(request.get_data(cache=False)), **values)
    return _json(answer, HTTP_STATUS.get(answer.get("status", ""), HTTPStatus.OK))


def curvature_metrics(host: ClusterHost) -> dict[str, Any]:
    """The figures of v1.5, with a judgement: a figure whose window has not filled is no evidence of stability."""
    record = host.latest()
    snapshot, kpis = record.snapshot, record.snapshot.kpis
    is_stable = kpis["coherence"] >= COHERENCE_MIN and kpis["gas"] >= GAS_MIN and kpis["rsi"] >= RSI_MIN
    is_critical = snapshot.safe_mode or kpis["coherence"] < COHERENCE_CRITICAL
    names = ("coherence_service", "entropy", "delta_entropy", "action_cost", "gas_target", "governing_law", "objective")
    return {
        "timestamp": record.timestamp,
        "tick": snapshot.tick,
        "plant_time_s": snapshot.time_s,
        "cs": nullable(kpis["coherence"]),
        "safe_mode": bool(snapshot.safe_mode),
        "stability_state": "CRITICAL" if is_critical else "STABLE" if is_stable else "WARNING",
        **{name: nullable(kpis[name]) for name in ("rsi", "gas", "lambda_opt", "delta_lambda", *names)},
    }


def system_status(host: ClusterHost) -> dict[str, Any]:
    """The state of the whole system, with the names of v1.5."""
    record = host.latest()
    snapshot, cluster, ledger = record.snapshot, host.cluster, host.cluster.ledger
    names = ("coherence", "gas", "rsi", "lambda_opt", "delta_lambda")
    return {
        "status": "FAILED" if host.failure is not None else "SAFE_MODE" if snapshot.safe_mode else "OPERATIONAL",
        "timestamp": record.timestamp,
        **{name: nullable(snapshot.kpis[name]) for name in names},
        "thresholds": {"gas_min": GAS_MIN, "cs_min": COHERENCE_MIN, "rsi_min": RSI_MIN},
        "system_metrics": {
            "tick": snapshot.tick,
            "plant_time_s": snapshot.time_s,
            "supply": ledger.supply,
            "height": ledger.height,
            "transactions": ledger.committed,
            "transaction_rate": nullable(snapshot.kpis["transaction_rate"]),
            "emission_total": ledger.emission,
            "burned_total": ledger.burned,
            "nodes": len(cluster.node_ids),
            "clusters": len(cluster.cluster_ids),
            "isolated": len(cluster.isolated()),
            "faults": len(cluster.faults),
            "safe_mode": bool(snapshot.safe_mode),
        },
    }


def livez(host: ClusterHost) -> dict[str, Any]:
    """Whether the cluster still runs."""
    host.require_alive()
    return {"status": "ok"}


def capabilities(host: ClusterHost) -> dict[str, Any]:
    """What a governor may ask of this system, and the highest epoch it has seen."""
    cluster = host.cluster
    offered = ["nodes", "isolate", "parameters", "trials", "ledger", "commit"]
    return {
        "system": "qecs",
        "version": "1.5",
        "capabilities": [*offered, "faults"] if host.allow_faults else offered,
        "interval_s": host.interval_s,
        "seed": cluster.seed,
        "nodes": len(cluster.node_ids),
        "clusters": len(cluster.cluster_ids),
        "epoch": host.gate.epoch,
    }


def nodes(host: ClusterHost) -> dict[str, Any]:
    """The latest tick in columns."""
    return {**_constants(host), **_observation(host.latest())}


def observations(host: ClusterHost) -> dict[str, Any]:
    """Several ticks, oldest first, with the constant columns once."""
    fitting = max(1, _PAGE_NUMBERS_MAX // (10 * len(host.cluster.node_ids)))
    records = host.after(_query("after", 0), min(_query("limit", _PAGE_TICKS_MAX), fitting))
    latest_tick = host.latest().snapshot.tick
    return {
        **_constants(host),
        "latest_tick": latest_tick,
        "observations": [_observation(record) for record in records],
    }


def one_node(host: ClusterHost, node: str) -> dict[str, Any]:
    """What is known of one node."""
    cluster, snapshot = host.cluster, host.latest().snapshot
    index = cluster.node(node)
    return {
        "node": node,
        "cluster": cluster.cluster_ids[int(cluster.cluster_of[index])],
        "tick": snapshot.tick,
        "plant_time_s": snapshot.time_s,
        "isolated": cluster.is_isolated(index),
        "until_s": host.limit_s(node),
        "balance": int(cluster.balances[index]),
        "signals": {signal: column(values[index : index + 1])[0] for signal, values in snapshot.signals.items()},
    }


def isolations(host: ClusterHost) -> dict[str, Any]:
    """The isolated nodes, and when each isolation ends automatically."""
    isolated = sorted(host.cluster.isolated())
    return {"tick": host.cluster.tick, "isolations": {node: host.limit_s(node) for node in isolated}}


def parameters(host: ClusterHost) -> dict[str, Any]:
    """The current parameters."""
    return {"parameters": host.cluster.parameters.to_dict()}


def faults(host: ClusterHost) -> dict[str, Any]:
    """The active faults."""
    return {"faults": [fault.to_dict() for fault in host.cluster.faults]}


def controller(host: ClusterHost) -> dict[str, Any]:
    """The controller that holds the cluster, or has held it last."""
    return host.gate.holder()


def ledger_blocks(host: ClusterHost) -> dict[str, Any]:
    """A page of blocks with what is needed to recompute their leaves; `next` is null at the tip."""
    ledger, start = host.cluster.ledger, _query("from", 0)
    limit = min(_query("limit", _PAGE_BLOCKS), _PAGE_BLOCKS_MAX, max(1, _PAGE_NUMBERS_MAX // (5 * ledger.nodes)))
    blocks = ledger.blocks(start, limit)
    end = start + len(blocks)
    return {
        "from": start,
        "next": end if blocks and end <= ledger.height else None,
        "height": ledger.height,
        "cluster_bounds": ledger.cluster_bounds.tolist(),
        "blocks": [block.to_dict() for block in blocks],
    }


def ledger_proof(host: ClusterHost, height: int) -> dict[str, Any]:
    """The inclusion proof for a leaf of a block."""
    return asdict(host.cluster.ledger.block(height).proof(_query("leaf", 0)))


def account(host: ClusterHost, account: str) -> dict[str, Any]:
    """The balance of an account."""
    return {"account": account, "balance": host.desk.balance(account)}


_READS: Mapping[str, Callable[..., dict[str, Any]]] = {
    "/field/curvature_metrics": curvature_metrics,
    "/system/status": system_status,
    "/livez": livez,
    "/capabilities": capabilities,
    "/nodes": nodes,
    "/nodes/<node>": one_node,
    "/observations": observations,
    "/isolations": isolations,
    "/parameters": parameters,
    "/faults": faults,
    "/controller": controller,
    "/ledger": ClusterHost.ledger_summary,
    "/ledger/tips": ClusterHost.ledger_tips,
    "/ledger/blocks": ledger_blocks,
    "/ledger/proof/<int:height>": ledger_proof,
    "/ledger/accounts/<path:account>": account,
}


def _constants(host: ClusterHost) -> dict[str, Any]:
    """The columns that never change: nodes, clusters, and the cluster of each node as an index."""
    cluster = host.cluster
    return {"nodes": cluster.node_ids, "clusters": cluster.cluster_ids, "cluster_of": cluster.cluster_of.tolist()}


def _observation(record: TickRecord) -> dict[str, Any]:
    """One tick in columns: each signal a list in the order of the nodes."""
    snapshot = record.snapshot
    return {
        "tick": snapshot.tick,
        "plant_time_s": snapshot.time_s,
        "timestamp": record.timestamp,
        "kpis": {name: nullable(value) for name, value in snapshot.kpis.items()},
        "safe_mode": bool(snapshot.safe_mode),
        "parameters": record.parameters.to_dict(),
        "signals": {name: column(values) for name, values in snapshot.signals.items()},
    }


def isolate(host: ClusterHost, data: dict[str, Any], node: str) -> dict[str, Any]:
    """Isolate a node."""
    require_keys(data, _FENCE_KEYS, {"ttl_s"})
    return host.write(data["idempotency_key"], data["epoch"], host.isolate, node, data.get("ttl_s"))


def restore(host: ClusterHost, data: dict[str, Any], node: str) -> dict[str, Any]:
    """End the isolation of a node."""
    require_keys(data, _FENCE_KEYS)
    return host.write(data["idempotency_key"], data["epoch"], host.restore, node)


def set_parameters(host: ClusterHost, data: dict[str, Any]) -> dict[str, Any]:
    """Replace all parameters. All of them are required, because a missing one would silently return to its default."""
    require_keys(data, _FENCE_KEYS | {"parameters"}, {"trial"})
    values = _object(data, "parameters")
    require_keys(values, BOUNDS.keys())
    epoch, trial = data["epoch"], require_flag(data, "trial")
    return host.write(data["idempotency_key"], epoch, host.apply, Parameters.from_dict(values), epoch, trial=trial)


def keep_parameters(host: ClusterHost, data: dict[str, Any]) -> dict[str, Any]:
    """Make the parameters on trial permanent."""
    require_keys(data, _FENCE_KEYS)
    return host.write(data["idempotency_key"], data["epoch"], host.keep_trial)


def change_faults(host: ClusterHost, data: dict[str, Any]) -> dict[str, Any]:
    """Start or end a fault; key and epoch are optional here."""
    if not host.allow_faults:
        abort(HTTPStatus.FORBIDDEN, "this server does not allow faults")
    kind = "clear" if "clear" in data else "fault"
    require_keys(data, {kind}, _FENCE_KEYS)
    if kind == "clear":
        change: partial[dict[str, Any]] = partial(host.clear, require_text("clear", data["clear"]))
    else:
        change = partial(host.inject, Fault.from_dict(_object(data, "fault")), data.get("epoch"))
    if _FENCE_KEYS & data.keys():
        return host.write(data.get("idempotency_key"), data.get("epoch"), change.func, *change.args)
    with host.lock:
        host.require_alive()
        return change()


def hold(host: ClusterHost, data: dict[str, Any]) -> dict[str, Any]:
    """Grant, renew or end a controller's lease."""
    with host.lock:
        return host.hold(data)


def commit(host: ClusterHost, data: dict[str, Any]) -> dict[str, Any]:
    """Execute a single transaction."""
    with host.lock:
        host.require_alive()
        return host.desk.commit(data)


_CHANGES: Mapping[tuple[str, str], Callable[..., dict[str, Any]]] = {
    ("POST", "/nodes/<node>/isolate"): isolate,
    ("POST", "/nodes/<node>/restore"): restore,
    ("PUT", "/parameters"): set_parameters,
    ("POST", "/parameters/keep"): keep_parameters,
    ("POST", "/faults"): change_faults,
    ("PUT", "/controller"): hold,
    ("POST", "/ledger/commit"): commit,
}


def _object(data: Mapping[str, Any], key: str) -> dict[str, Any]:
    value = data[key]
    if not isinstance(value, dict):
        raise InvalidRequestError(f"{key} must be a JSON object")
    return value


def _query(name: str, default: int) -> int:
    text = request.args.get(name)
    if text is None:
        return default
    # Eighteen digits fit into an int64, and longer ones would be slow to convert.
    if not (text.isascii() and text.isdigit() and len(text) <= 18):  # noqa: PLR2004 # see above
        raise InvalidRequestError(f"{name} must be a non-negative integer, not {text[:40]!r}")
    return int(text)


def _json(value: object, status: int = HTTPStatus.OK) -> Response:
    return Response(_ENCODER.encode(value), status=status, mimetype="application/json")


def _error(message: str, status: int) -> Response:
    return _json({"status": "error", "message": message}, status)


def _qecs_error(error: QecsError) -> Response:
    if error.http_status == HTTPStatus.INTERNAL_SERVER_ERROR:
        return _unexpected_error(error)
    return _error(str(error), error.http_status)


def _http_error(error: HTTPException) -> Response:
    response = _error(error.description or error.name, error.code or HTTPStatus.INTERNAL_SERVER_ERROR)
    if error.code == HTTPStatus.METHOD_NOT_ALLOWED:
        # HTTP wants the permitted methods named.
        response.headers["Allow"] = error.get_response().headers.get("Allow", "")
    return response


def _unexpected_error(error: Exception) -> Response:
    _log.error("a request failed", exc_info=error)
    return _error("internal error; the server's log says more", HTTPStatus.INTERNAL_SERVER_ERROR)
