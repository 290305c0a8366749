"""The labels of unchanged series are not parsed again in every tick."""

import json
from types import SimpleNamespace

from controller.fleet import prometheus_client
from controller.fleet.nodes import NodesOfSeries
from controller.fleet.prometheus_client import Span, read_data, read_table


def read_into(nodes, span):
    samples = [[span.start_s + tick * span.step_s, "1"] for tick in range(span.count)]
    kind, values = ("matrix", {"values": samples}) if span.count > 1 else ("vector", {"value": samples[0]})
    data = {"resultType": kind, "result": [{"metric": {"server": name}, **values} for name in ("b", "a")]}
    body = json.dumps({"status": "success", "data": data}, separators=(",", ":")).encode()
    table = read_table(read_data(SimpleNamespace(status=200, body=body), "a query", "Prometheus"), span)
    nodes.update([(table.labels, ("server",))], None, adding=1)


def test_ticks_after_a_reading_of_the_past_parse_their_labels_once(monkeypatch):
    nodes, parsed, from_json = NodesOfSeries(), [], prometheus_client.from_json
    read_into(nodes, Span(0.0, 5.0, 3))
    monkeypatch.setattr(prometheus_client, "from_json", lambda text: parsed.append(text) or from_json(text))

    for tick in range(3, 8):
        read_into(nodes, Span(5.0 * tick, 5.0))

    assert sum(b'"server"' in text for text in parsed) == 1
    assert [nodes.index.names[at] for at in nodes.answers[0].positions] == ["b", "a"]
