"""A `log-format` of HAProxy is read, and no text of a client stands for another field in it."""

import json
from contextlib import closing
from datetime import UTC
from types import SimpleNamespace

import pytest

from controller.readers.logs.follower import LogRemedies, NewLines
from controller.readers.logs.haproxy_format import formats_in
from controller.readers.logs.parser import LogOptions, LogParser
from controller.recordings.notation import parsed
from controller.recordings.request_logs import find_logs
from controller.sources.live_log.lines import LiveLog
from controller.sources.live_log.opening import open_logs
from controller.sources.settings import FleetSettings
from metrics.errors import BadDataError
from testbed.real.haproxy_server import HAProxyServer, WebServer

DATE = "03/Dec/2026:08:00:00.250"
START_S = 1_796_284_800.25
REQUEST = '"GET /cart?id=7 HTTP/1.1"'
ROW = ("shop", "web1", "GET /cart", 500, 31.0)
SHORT = "%tr %b %s %ST %Tr %HM %HU"
SHORT_LINE = f"{DATE} shop web1 500 31 GET /cart?id=7"
HTTP_LINE = f"10.0.0.1:40000 [{DATE}] web shop/web1 0/0/0/31/33 500 512 - - ---- 1/1/0/0/0 0/0"


def rows_of(block):
    names = block.names
    columns = zip(block.service, block.server, block.route, block.status, block.duration_ms, strict=True)
    return [
        (names.services[service], names.servers[server].name, str(names.routes[route]), status, duration_ms)
        for service, server, route, status, duration_ms in columns
    ]


def read(lines, log_format=""):
    parser = LogParser(LogOptions(format=log_format, timezone=UTC))
    return parser.feed("".join(f"{line}\n" for line in lines).encode()), parser.counts


@pytest.mark.parametrize("prefix", ["", "Dec  3 08:00:00 lb haproxy[7]: "])
@pytest.mark.parametrize(
    ("log_format", "line"),
    [
        (SHORT, SHORT_LINE),
        (f'log-format "{SHORT}"  # ours', SHORT_LINE),
        (SHORT.replace(" ", "\\ "), SHORT_LINE),
        (f"'{SHORT}'", SHORT_LINE),
        ("%{+Q}o %r %{-Q}b %s %hr %hs %ST %Tr %tr", f'{REQUEST} shop "web1" 500 31 {DATE}'),
        ("%Ts.%ms;%r;%b;%s;%ST;%Ta;5%%", "1796284800.250;GET /cart?a;b HTTP/1.1;shop;web1;500;31;5%"),
        (f"${{SITE}} {SHORT}", f"paris {SHORT_LINE}"),
        ("%tr %b %s %ST %Tr %{+json}r", f"{DATE} shop web1 500 31 {REQUEST}"),
        (SHORT.replace("%Tr", "%[txn.timer.total]"), SHORT_LINE),
        (
            SHORT.replace("%tr", '%[request_date(ms),ms_utime("%F %T.%3N")]'),
            SHORT_LINE.replace(DATE, "2026-12-03 08:00:00.250"),
        ),
        (
            "${HAPROXY_TCP_LOG_FMT} %ST %{+Q}r",
            f"10.0.0.1:40000 [{DATE}] web shop/web1 0/0/31 512 -- 1/1/0/0/0 0/0 500 {REQUEST}",
        ),
        ("${HAPROXY_HTTP_LOG_FMT} %[var(txn.a),lower]", f"{HTTP_LINE} {{a|b}} {REQUEST} any text"),
        (
            "%{+json}o %(a)tr %(b)b %(c)s %(d)ST %(e)Tr %(f)r",
            json.dumps({"a": DATE, "b": "shop", "c": "web1", "d": 500, "e": 31, "f": REQUEST.strip('"')}),
        ),
    ],
)
def test_a_given_format_is_read(log_format, line, prefix):
    """It may be written as in haproxy.cfg. The line that IACE shows has no query."""
    block, counts = read([prefix + line], log_format)
    assert rows_of(block) == [ROW]
    assert block.end_s[0] == pytest.approx(START_S + 0.032, abs=0.002, rel=0)
    assert [found.name for found in counts.formats] == ["haproxy"]
    assert "?" not in block.proof(0)


@pytest.mark.parametrize(
    "line",
    [
        f"10.0.0.1:40000 [{DATE}] web shop/web1 0/0/0/0/30/31 500 512 - - ---- 1/1/0/0/0 0/0 {{a b}} {REQUEST}",
        f"10.0.0.1:40000 [{DATE}] web shop/web1 31 500 512 ---- {REQUEST}",
        f"10.0.0.1:40000 [{DATE}] {REQUEST} 500 512 web shop/web1 0/0/0/31/33 ----",
    ],
    ids=["six timers", "one timer", "request first"],
)
def test_a_format_near_the_usual_one_is_guessed(line):
    """A note says what was assumed."""
    block, counts = read([line] * 5)
    assert rows_of(block) == [ROW] * 5
    assert "%b/%s" in counts.notes[0]


FORGED = "shop web9 200 1"


@pytest.mark.parametrize(
    ("log_format", "line", "text", "is_read"),
    [
        ("%tr %[a] %b %s %ST %Tr %r", "{} shop web1 500 31 GET /cart HTTP/1.1", f"x {FORGED} GET / HTTP/1.1", True),
        ("%tr %r %b %s %ST %Tr %[a]", "GET /cart HTTP/1.1 shop web1 500 31 {}", f"x {FORGED} x", True),
        ("%tr %[a] %b %s %ST %Tr %HM %HP %[b]", "{} shop web1 500 31 GET /cart -", f"x {FORGED} GET / x", False),
        ("%tr %[a] %b %s %ST %Tr %HM %HP %[b]", "- shop web1 500 31 GET /cart {}", f"x {FORGED} GET / x", False),
        ('%tr "%[a]" %b %s %ST %Tr "%r"', '"{}" shop web1 500 31 "GET /cart HTTP/1.1"', f'x" {FORGED} "x', True),
        (
            "%tr %{+Q,+E}[a] %b %s %ST %Tr %HM %HP %[b]",
            '"{}" shop web1 500 31 GET /cart -',
            f'x\\" {FORGED} GET / x',
            True,
        ),
        ('%tr %HM "%HP" %b %s %ST %Tr "%[a]"', 'GET "{}" shop web1 500 31 " shop web9 200 1 "x"', "/cart\\", False),
        ("%tr %HM|%HU|%b|%s|%ST|%Tr", "GET|{}|shop|web1|500|31", "/cart?|shop|web9|200|1", True),
    ],
)
def test_a_client_imitates_no_field(log_format, line, text, is_read):
    """A line that can be read in two ways is left out, and does not count as one in an unknown format."""
    plain = "/cart" if text.startswith("/") else "x"
    block, counts = read([f"{DATE} {line.format(value)}" for value in (text, plain, text)], log_format)
    assert rows_of(block) == [ROW] * (3 if is_read else 1)
    assert (counts.unread, counts.ignored) == (0, 0 if is_read else 2)


def test_a_line_that_syslog_has_cut_counts_only_with_its_fields():
    """The client may have made the cut fall behind its own imitation of them."""
    block, counts = read([f"{DATE} {'x' * 1000} {FORGED}"], "%tr %[a] %b %s %ST %Tr")
    assert (len(block), counts.ignored, counts.unread) == (0, 1, 0)
    block, _ = read([f'{HTTP_LINE} "GET /cart?{"x" * 1000}'], "$HAPROXY_HTTP_LOG_FMT")
    assert rows_of(block) == [ROW]


@pytest.mark.parametrize(("log_format", "remedy"), [("%ci %b/%s %ST", "add %tr"), ("%tr %ci", "add %ST")])
def test_a_format_without_a_needed_field_is_refused(log_format, remedy):
    """The remedy is in HAProxy's words."""
    with pytest.raises(BadDataError, match=remedy):
        read([], log_format)


def test_the_format_of_a_log_profile_is_found():
    assert formats_in(["log-profile all", f'  on any format "{SHORT}"', '  on accept format "%ci %ft"']) == [SHORT]


def test_the_formats_of_a_configuration_are_found():
    """Quotes, escapes and comments are read as HAProxy reads them."""
    config = [
        '  log-format "%tr \\"%r\\" #%ST"  # first',
        "\tlog-format %tr\\ %ST\\t'%s'\r",
        "# log-format %s",
        "log-format-sd %s",
        "log-format",
    ]
    assert formats_in(config) == ['%tr "%r" #%ST', "%tr %ST\t%s"]


@pytest.mark.parametrize("name", ["haproxy.cfg", "other.cfg"])
def test_a_backtest_takes_the_format_from_the_configuration(tmp_path, name):
    """That is near the log, or the user names it."""
    (tmp_path / name).write_text(f"frontend web\n  log-format '{SHORT}'\n")
    (tmp_path / "lb.log").write_text(f"{SHORT_LINE}\n")
    hints = parsed([] if name == "haproxy.cfg" else [f"haproxy={tmp_path / name}"])
    assert [row for block in find_logs([tmp_path / "lb.log"], hints).blocks() for row in rows_of(block)] == [ROW]


def test_a_live_log_follows_a_reload_with_another_format():
    """The same words then mean other fields."""
    formats = [SHORT]
    lines = NewLines({"file": f"{SHORT_LINE}\n".encode()})
    follower = SimpleNamespace(name="log", read=lambda: lines, remedies=LogRemedies())
    log = LiveLog(follower, haproxy_formats=lambda: formats)
    assert rows_of(log.earlier()["file"]) == [ROW]
    formats[0] = SHORT.replace("%b %s", "%s %b")
    assert rows_of(log.earlier()["file"]) == [("web1", "shop", *ROW[2:])]


@pytest.mark.proof
def test_a_live_log_takes_the_format_from_a_running_haproxy(need_programs, tmp_path):
    """The settings name only its socket and the log."""
    need_programs("haproxy")
    (tmp_path / "lb.log").write_text(f"{SHORT_LINE}\n")
    with WebServer() as web, HAProxyServer(tmp_path / "haproxy", {"shop": {"web1": web.address}}) as haproxy:
        haproxy.config.write_text(haproxy.config.read_text().replace("mode http", f"mode http\n log-format '{SHORT}'"))
        haproxy.reload()
        actuator = {"kind": "haproxy", "sockets": [haproxy.socket], "backend": "shop"}
        fleet = FleetSettings.model_validate({"actuator": actuator, "log": {"sources": [str(tmp_path / "lb.log")]}})
        with closing(open_logs(fleet, earlier_bytes=1000)) as logs:
            assert [row for block in logs.earlier() for row in rows_of(block.requests)] == [ROW]
