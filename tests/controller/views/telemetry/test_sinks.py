"""Destinations of telemetry: a selection for the own store, everything for InfluxDB, independent of each other."""

import logging
import random
import subprocess
import sys
from contextlib import closing

import pytest

from controller.cluster.plants.embedded import EmbeddedPlant
from controller.config.loader import load
from controller.config.policies import governor_settings
from controller.runtime.clock import VirtualClock, utc_ns
from controller.views.report.run_record import Recorded
from controller.views.telemetry.sinks import LATE_MAX_NS, Anchor, Sinks, prepare, target
from metrics.cluster_assessor import Assessor
from metrics.errors import ConfigInvalidError, StoreFailedError
from metrics.store.influx import InfluxStore
from metrics.store.sqlite import SqliteStore
from state.governor import Governor
from state.journal.records import DurableState
from state.machine.event import Event, EventKind, Phase
from state.machine.state_machine import PhaseMachine

NOWHERE = "http://127.0.0.1:9"  # the discard port, without a server
S = 1_000_000_000
TICKS = 5


@pytest.fixture
def plant():
    return EmbeddedPlant(12, clusters=2, clock=VirtualClock())


@pytest.fixture
def opened(tmp_path):
    """A function that opens sinks in `tmp_path` with the given sections of the configuration."""
    store = SqliteStore(tmp_path / "telemetry.db")

    def open_them(settings, *, real_time=True):
        state = DurableState(PhaseMachine(daemon=False))
        config = load(None, settings, {})
        status = Governor(governor_settings(config, dry_run=False, daemon=False), state).status
        return Sinks(config, store, tmp_path, plant="p", run="r", real_time=real_time, state=state, status=status)

    with closing(store):
        yield open_them


def live(sinks, plant, ticks=TICKS):
    assessor = Assessor()
    for _ in range(ticks):
        (observation,) = plant.observe(1.0)
        sinks.tick(observation, assessor.assess(observation), Phase.PHASE_I)


def test_only_influxdb_gets_all_nodes(opened, plant):
    """`node_series_max` bounds the own store's node series; to InfluxDB goes every node, and every event."""
    sinks = opened({"influxdb": {"url": NOWHERE}, "prometheus": {"node_series_max": 3}})
    live(sinks, plant)
    sinks.event(Recorded(1, "hash", Event(EventKind.WINDOW_ENDED, 3.0)))
    accounts = sinks.accounts()
    kpis_and_parameters = len([name for name in sinks.telemetry.last.points if not name.startswith("node.")])
    assert len(sinks.telemetry.last.points) - kpis_and_parameters == 3
    assert accounts["influxdb"].produced == TICKS * (kpis_and_parameters + 12) + 1
    assert accounts["sqlite"].produced == TICKS * (kpis_and_parameters + 3)
    sinks.close()
    assert all(account.balanced for account in sinks.accounts().values())


def test_unsent_data_is_counted_and_sent_later(opened, plant, caplog):
    """If the server does not answer, ticks continue, closing is quick, and the next run sends the rest."""
    sinks = opened({"influxdb": {"url": NOWHERE}})
    live(sinks, plant)
    with caplog.at_level(logging.WARNING, "iace"):
        sinks.close()
    buffered = sinks.accounts()["influxdb"].buffered
    assert buffered > 0
    assert f"{buffered} points wait on disk for InfluxDB" in caplog.text
    reopened = opened({"influxdb": {"url": NOWHERE}})
    assert reopened.accounts()["influxdb"].buffered == buffered
    reopened.close()


@pytest.mark.parametrize(("spool_mib", "is_all_kept"), [(1, False), (4, True)])
def test_the_spool_keeps_to_its_limit(opened, spool_mib, is_all_kept):
    """InfluxDB is away, and the events take 2 MB even when they are compressed. What is dropped is counted."""
    sinks = opened({"influxdb": {"url": NOWHERE, "spool_mib": spool_mib, "batch_points": 10}})
    noise = random.Random(1)
    for number in range(2000):
        event = Event(EventKind.HOST_CLEARED, float(number), {"host": "a", "reason": noise.randbytes(1000).hex()})
        sinks.event(Recorded(number, "hash", event))
    sinks.close()
    account = sinks.accounts()["influxdb"]
    assert account.buffered + account.dropped == 2000
    assert (account.dropped == 0) == is_all_kept


def test_influxdb_is_not_used_without_a_url(opened, plant, tmp_path):
    """There is no spool and no account then."""
    sinks = opened({})
    live(sinks, plant)
    sinks.close()
    assert list(sinks.accounts()) == ["sqlite"]
    assert not (tmp_path / "influxdb").exists()


@pytest.mark.parametrize("base_time", [None, "2026-01-01T00:00:00Z"])
def test_a_virtual_run_uses_influxdb(opened, plant, base_time):
    """It does so with and without a base time."""
    sinks = opened({"influxdb": {"url": NOWHERE, "base_time": base_time}}, real_time=False)
    live(sinks, plant)
    sinks.close()
    assert sinks.accounts()["influxdb"].buffered > 0


def test_a_run_continues_without_a_spool(opened, plant, tmp_path, caplog):
    """If the spool cannot be created, this is reported, and the run continues without InfluxDB."""
    (tmp_path / "influxdb").write_text("in the way")
    with caplog.at_level(logging.WARNING, "iace"):
        sinks = opened({"influxdb": {"url": NOWHERE}})
    live(sinks, plant)
    sinks.close()
    assert "nothing goes to InfluxDB" in caplog.text
    assert list(sinks.accounts()) == ["sqlite"]


def test_influxdb_is_closed_even_if_the_own_store_fails(opened, plant, tmp_path):
    """Closing then reports the failure of the own store."""
    sinks = opened({"influxdb": {"url": NOWHERE}})
    live(sinks, plant)
    sinks.store.close()
    with pytest.raises(StoreFailedError):
        sinks.close()
    with pytest.raises(StoreFailedError, match="closed"):
        sinks.event(Recorded(1, "hash", Event(EventKind.WINDOW_ENDED, 3.0)))
    assert (tmp_path / "influxdb" / "spool").is_dir()


def test_an_event_has_no_line_breaks(opened, monkeypatch):
    """VictoriaMetrics would refuse an event with a line break in its reason."""
    texts = []
    monkeypatch.setattr(InfluxStore, "write_event", lambda _store, **event: texts.append(event["text"]))
    sinks = opened({"influxdb": {"url": NOWHERE}})
    sinks.event(Recorded(1, "hash", Event(EventKind.PAUSE_REQUESTED, 3.0, {"by": "ops\nat night"})))
    sinks.close()
    assert texts == ["ops at night requested a pause"]


def test_plant_times_are_converted_to_times_of_day():
    """The first tick is now, and later ones follow by plant seconds, until the plant lags behind or restarts."""
    wall = [1_000 * S]
    anchor = Anchor(None, lambda: wall[0])
    assert anchor.tick(300.0) == 1_000 * S
    wall[0] += 7 * S
    assert anchor.tick(305.0) == 1_005 * S
    wall[0] = 1_040 * S  # the plant was away for half a minute
    anchor.restart()
    assert anchor.tick(305.0) == 1_040 * S
    wall[0] += 7 * S
    assert anchor.tick(306.0) == 1_041 * S
    wall[0] = 1_041 * S + LATE_MAX_NS + 1
    assert anchor.tick(306.0) == wall[0]
    assert anchor.tick(2.0) == wall[0]
    configured = Anchor(5 * S, lambda: wall[0])
    assert (configured.event(1.0, 7), configured.tick(2.5)) == (6 * S + 7, 7_500_000_000)


@pytest.mark.parametrize("interval_s", [0.05, 0.2, 1.0, 2.0])
def test_ticks_are_neither_in_the_future_nor_far_in_the_past(interval_s):
    """That holds for a plant of any speed, and no tick overwrites an earlier one."""
    wall = [1_000 * S]
    anchor = Anchor(None, lambda: wall[0])
    times = []
    for tick in range(500):
        wall[0] += round(interval_s * S)
        times.append(anchor.tick(float(tick)))
        assert wall[0] - 3 * S <= times[-1] <= wall[0]
    assert times == sorted(set(times))


def test_a_backlog_keeps_its_spacing():
    """Ticks that have waited at the plant are dated when they were measured."""
    wall = [1_000 * S]
    anchor = Anchor(None, lambda: wall[0])
    anchor.tick(0.0)
    wall[0] += 20 * S
    assert [anchor.tick(float(tick)) for tick in range(1, 21)] == [second * S for second in range(1_001, 1_021)]


def test_events_during_an_outage_are_dated_when_they_happen():
    """Plant time stands still meanwhile. Events of the same moment stay distinct and in order."""
    wall = [1_000 * S]
    anchor = Anchor(None, lambda: wall[0])
    anchor.tick(300.0)
    wall[0] += 25 * S
    first, second = anchor.event(300.0, 41), anchor.event(300.0, 42)
    assert wall[0] - S // 100 < first < second <= wall[0]


def test_times_of_day_are_parsed_exactly():
    """ISO 8601 in any zone, UTC without one; anything else is refused with an example."""
    assert utc_ns("1970-01-01T00:00:01.000001Z") == 1_000_001_000
    assert utc_ns("1970-01-01T01:00:00+01:00") == 0
    assert utc_ns("1970-01-02") == 86_400 * S
    with pytest.raises(ValueError, match="write it like 2026-01-31T12:00:00Z"):
        utc_ns("yesterday")


def test_the_token_is_read_from_its_file(tmp_path):
    """A missing certificate or token file is a configuration error."""
    path = tmp_path / "token"
    path.write_text("me:word\n")
    settings = {"url": NOWHERE, "token_file": path, "org": "acme", "bucket": "b/week", "timeout_s": 3.0}
    server = target(load(None, {"influxdb": settings}, {}))
    assert (server.token(), server.org, server.bucket, server.timeout_s) == ("me:word", "acme", "b/week", 3.0)
    assert "word" not in repr(server)
    for broken in ({"ca_file": tmp_path / "no"}, {"token_file": tmp_path / "no"}):
        with pytest.raises(ConfigInvalidError, match="influxdb\\."):
            target(load(None, {"influxdb": {"url": NOWHERE, **broken}}, {}))
    with pytest.raises(ConfigInvalidError, match=r"influxdb\.url: is needed"):
        target(load(None, {}, {}))


def test_a_run_without_influxdb_does_not_import_its_client():
    """Only users of InfluxDB pay for the import of its client."""
    code = "import sys, controller.loop.run; sys.exit('influxdb_client' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=120).returncode == 0


def test_files_are_checked_before_the_connection_to_a_plant(tmp_path):
    """A missing token file is a configuration error from the start; without a URL it is not read."""
    missing = {"token_file": tmp_path / "no"}
    prepare(load(None, {"influxdb": missing}, {}))
    with pytest.raises(ConfigInvalidError, match=r"influxdb\.token_file: cannot be read"):
        prepare(load(None, {"influxdb": {"url": NOWHERE, **missing}}, {}))


def test_isolated_nodes_always_have_a_series(opened, plant):
    """That does not depend on their |g|."""
    node = plant.observe(1.0)[0].topology.nodes[0]
    plant.isolate(node, key="k", epoch=1, ttl_s=900.0)
    sinks = opened({"prometheus": {"node_series_max": 0}})
    live(sinks, plant)
    sinks.close()
    assert [name for name in sinks.telemetry.last.points if name.startswith("node.")] == [f"node.{node}.gravity"]
