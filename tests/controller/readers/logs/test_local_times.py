"""The order of a log's lines tells the two passes of autumn's repeated hour apart."""

import time
from datetime import UTC, datetime
from itertools import batched
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from controller.readers.logs.formats import LogOptions
from controller.readers.logs.parser import LogParser

BERLIN = ZoneInfo("Europe/Berlin")
CHANGE_S = datetime(2026, 10, 25, 1, tzinfo=UTC).timestamp()
ENDS_S = np.arange(CHANGE_S - 5400, CHANGE_S + 5400, 10)


def haproxy_line(end_s, took_s=0):
    """It has the start of its request without a zone, and is written at the end."""
    stamp = f"{datetime.fromtimestamp(end_s - took_s, BERLIN):%d/%b/%Y:%H:%M:%S}.000"
    times = f"0/0/0/{took_s * 1000}/{took_s * 1000}"
    return f'10.0.0.9:1 [{stamp}] web shop/web1 {times} 200 212 - - ---- 1/1/1/1/0 0/0 "GET / HTTP/1.1"\n'


def ends_of(parser, lines, source=""):
    return np.concatenate(
        [parser.feed("".join(block).encode(), source).end_s for block in batched(lines, 135, strict=False)]
    )


@pytest.mark.parametrize("took_s", [0, 45, 2400], ids=["quick", "across the change", "very long"])
def test_each_request_keeps_its_time(took_s):
    """Every third one takes so long."""
    lines = [haproxy_line(end_s, took_s * (number % 3 == 2)) for number, end_s in enumerate(ENDS_S)]
    assert ends_of(LogParser(LogOptions(timezone=BERLIN)), lines) == pytest.approx(ENDS_S, abs=0.01)


def test_the_zone_of_the_machine_is_the_default(monkeypatch):
    """HAProxy usually writes its log there."""
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "Europe/Berlin")
        time.tzset()
        ends_s = ends_of(LogParser(), list(map(haproxy_line, ENDS_S)))
    time.tzset()
    assert ends_s == pytest.approx(ENDS_S, abs=0.01)


def test_each_file_has_its_own_order():
    """The logs of two balancers are read in turns."""
    parser = LogParser(LogOptions(timezone=BERLIN))
    for part_s in np.split(ENDS_S, 4):
        for source in ("first", "second"):
            assert ends_of(parser, list(map(haproxy_line, part_s)), source) == pytest.approx(part_s, abs=0.01)


def test_a_time_with_a_zone_is_never_moved():
    """Logs that were joined may go back by an hour."""
    ends_s = np.tile(np.arange(CHANGE_S - 3600, CHANGE_S, 60), 2)
    stamps = (f"{datetime.fromtimestamp(end_s, BERLIN):%d/%b/%Y:%H:%M:%S %z}" for end_s in ends_s)
    lines = [f'10.0.0.9 - - [{stamp}] "GET / HTTP/1.1" 200 212 "-" "curl"\n' for stamp in stamps]
    assert ends_of(LogParser(LogOptions(timezone=BERLIN)), lines) == pytest.approx(ends_s, abs=0.01)
