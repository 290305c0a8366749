import bz2
import gzip
import io
import json
import lzma
from compression import zstd
from itertools import pairwise

import pytest

from controller.recordings.notation import Hints
from controller.recordings.plant import load
from controller.recordings.request_logs import find_logs
from controller.runtime.pipes import STANDARD_INPUT
from metrics.errors import BadDataError
from testbed.repository import ROOT
from testbed.simulated import log_lines
from testbed.simulated.log_lines import ZERO_S, log_text, traffic

REQUESTS = list(traffic(120, per_second=2))
EXPECTED = [(r.server, r.status, r.ms) for r in REQUESTS]
SAMPLES = ROOT.parent / "shared" / "bench" / "data" / "logs"


def read(*paths, **hints):
    logs = find_logs(paths, Hints(**hints))
    rows = [
        (logs.names.servers[server].name, status, round(ms))
        for block in logs.blocks()
        for server, status, ms in zip(block.server, block.status, block.duration_ms, strict=True)
    ]
    return rows, logs


def saved(folder, content, name="access.log"):
    (folder / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return folder / name


def as_input(monkeypatch, text):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(text))))


SAVED = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "a mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "Latin-1": lambda text: text.replace("mallory", "málloÿ").encode("latin-1"),
    "no last end": lambda text: text.rstrip().encode(),
    "blank lines": lambda text: b"\n" + text.replace("\n", " \n\n").encode(),
    "a hole": lambda text: bytes(100_000) + text.encode(),
    "gzip": lambda text: gzip.compress(text[:999].encode()) + gzip.compress(text[999:].encode()),
    "bzip2": lambda text: bz2.compress(text.encode()),
    "xz": lambda text: lzma.compress(text.encode(), preset=0),
    "zstd": lambda text: zstd.compress(text[:999].encode()) + zstd.compress(text[999:].encode()),
    "pzstd": lambda text: b"\x50\x2a\x4d\x18\x04\0\0\0size" + zstd.compress(text.encode()),
}


@pytest.mark.parametrize("how", SAVED)
@pytest.mark.parametrize("name", ["haproxy", "nginx_json", "table"])
def test_a_log_is_read_however_it_was_saved(tmp_path, name, how):
    """Line ends, encodings and packing change nothing."""
    rows, logs = read(saved(tmp_path, SAVED[how](log_text(name, REQUESTS))))
    assert (rows, logs.counts.unread) == (EXPECTED, 0)


@pytest.mark.parametrize("name", ["nginx_words", "nginx_json", "ingress_nginx", "traefik"])
def test_cut_lines_at_both_ends_are_counted(tmp_path, name):
    """A part of a line is neither a request nor the model for a format."""
    rows, logs = read(saved(tmp_path, log_text(name, REQUESTS)[70:-70]))
    assert (rows, logs.counts.unread) == (EXPECTED[1:-1], 2)


@pytest.mark.parametrize(("other_lines", "unread"), [(9, 0), (1, 2)], ids=["a script", "an unknown format"])
def test_a_file_in_a_folder_that_only_quotes_a_request_is_left_out(tmp_path, other_lines, unread):
    """It gets a note, whereas the lines of a log in an unknown format count as unread."""
    saved(tmp_path, log_text("nginx", REQUESTS))
    saved(tmp_path, "count += 1\n" * other_lines + 'print("GET /cart HTTP/1.1")\n', "other")
    rows, logs = read(tmp_path)
    assert (rows, logs.counts.unread) == (EXPECTED, unread)
    assert any("other is left out" in note for note in logs.counts.notes) == (not unread)


def test_a_folder_is_read_oldest_first(tmp_path):
    """Rotated files are sorted by their content, each counts once, and other files are named in the notes."""
    (tmp_path / "old").mkdir()
    saved(tmp_path, log_text("nginx", REQUESTS[80:]), "access.log")
    saved(tmp_path, log_text("nginx", REQUESTS[40:80]), "access.log.1")
    saved(tmp_path, gzip.compress(log_text("nginx", REQUESTS[:40]).encode()), "old/access.log.2.gz")
    saved(tmp_path, "2026/12/03 08:00:00 [error] 7#7: *1 connect() failed, client: 198.51.100.7\n", "error.log")
    saved(tmp_path, "Logs of the shop\n", "README")
    saved(tmp_path, "", "empty.log")
    (tmp_path / "current").symlink_to("access.log")
    rows, logs = read(tmp_path, tmp_path / "access.log")
    assert (rows, logs.counts.unread, len(logs.counts.notes)) == (EXPECTED, 0, 2)
    progress = []
    again = find_logs([tmp_path])
    list(again.blocks(progress.append))
    assert (progress, progress[-1]) == (sorted(progress), again.size_bytes)


def test_files_that_overlap_in_time_are_read_side_by_side(tmp_path, monkeypatch):
    """With a file for each server, no server is far ahead of its peers."""
    monkeypatch.setattr("controller.readers.logs.files.AHEAD_BYTES", 100_000)
    requests = list(traffic(6000, servers=2))
    for server in {r.server for r in requests}:
        saved(tmp_path, log_text("ingress_nginx", (r for r in requests if r.server == server)), server)
    blocks = list(find_logs([tmp_path]).blocks())
    assert sum(map(len, blocks)) == len(requests)
    starts_s = [block.end_s[0] for block in blocks]
    assert max(earlier - later for earlier, later in pairwise(starts_s)) <= 2


def test_a_cut_archive_gives_its_beginning(tmp_path):
    """The loss is counted and named."""
    rows, logs = read(saved(tmp_path, gzip.compress(log_text("nginx", REQUESTS).encode())[:-400]))
    assert len(rows) > 50
    assert rows == EXPECTED[: len(rows)]
    assert logs.counts.unread
    assert "cut off" in logs.counts.notes[0]


def test_an_archive_that_unpacks_without_bounds_is_refused(tmp_path):
    """The message states the limit."""
    with pytest.raises(BadDataError, match="200 times"):
        read(saved(tmp_path, gzip.compress(log_text("nginx", REQUESTS[:1]).encode() + bytes(20_000_000))))


def test_standard_input_is_a_log_or_goes_on_to_the_other_reader(monkeypatch):
    """A look at the beginning of a pipe takes nothing from it."""
    as_input(monkeypatch, gzip.compress(log_text("alb", REQUESTS).encode()))
    assert read(STANDARD_INPUT)[0] == EXPECTED
    rows = "".join(f"{ZERO_S + 60 * minute},web{n},100,1\n" for minute in range(5) for n in (1, 2))
    as_input(monkeypatch, f"time,node,requests,errors\n{rows}".encode())
    assert find_logs([STANDARD_INPUT]) is None
    assert len(load(STANDARD_INPUT).times_s) == 5


def stamp(form):
    return lambda r: log_lines.stamp(form, r.end_s)


@pytest.mark.parametrize(
    ("header", "time", "rest"),
    [
        ("time,server,status,latency", stamp("%F %T"), ",{server},{status},{ms}"),
        ("ts,instance,status_code,duration", lambda r: r.end_s, ",{server},{status},{seconds}"),
        ("second,backend,code,ms", lambda r: r.end_s - ZERO_S, ",{server},{status}.0,{ms}"),
        ("time,server,status,ms", stamp("%F %T"), ",{server},{status:.2E},{ms}"),
        ("time,server,status,ms", lambda r: f"{r.end_s / 86400 + 25569:.8f}", ",{server},{status},{ms}"),
        ("Zeit;Host;Status;Dauer (s)", stamp("%d.%m.%Y %T"), ";{server};{status};{comma}"),
        ("Date\tTime\tPod\tHTTP Status\tResponse Time", stamp("%F\t%T"), "\t{server}\t{status} OK\t{ms} ms"),
        (
            "Requests\n\n@timestamp, upstream_addr, status, duration_us",
            stamp("%FT%TZ"),
            ", {server}, {status}, {ms}000",
        ),
        ('"created_at","node","status","elapsed"', stamp('"%b %d, %Y @ %T.%f"'), ',"{server}","{status}","{ms}"'),
    ],
)
def test_a_table_of_requests_is_read_by_usual_names(tmp_path, header, time, rest):
    """Separators, notations and units are those of spreadsheets and databases."""
    rows = (
        f"{time(r)}{rest.format(**r._asdict(), seconds=r.seconds, comma=r.seconds.replace('.', ','))}\n"
        for r in REQUESTS
    )
    path = saved(tmp_path, f"{header}\n{''.join(rows)}")
    assert read(path)[0] == EXPECTED
    (block,) = find_logs([path]).blocks()
    assert block.end_s[-1] - block.end_s[0] == pytest.approx(59.5, abs=1)


@pytest.mark.parametrize("form", [lambda own: own, lambda own: {"requests": own}])
@pytest.mark.parametrize("indent", [None, 2])
def test_a_list_in_json_is_read(tmp_path, form, indent):
    """Its records may be on one line, or each on many."""
    records = [json.loads(log_lines.records(r)) for r in REQUESTS]
    rows, logs = read(saved(tmp_path, json.dumps(form(records), indent=indent)))
    assert (rows, logs.counts.unread) == (EXPECTED, 0)


def test_hints_name_the_columns(tmp_path):
    """`--as header=` and `--as node=` work as for other tables."""
    path = saved(tmp_path, "".join(f"{r.end_s},{r.server},{r.status},{r.ms}\n" for r in REQUESTS))
    assert read(path, header="time,box,status,ms", node="box")[0] == EXPECTED


@pytest.mark.parametrize(
    "text",
    [
        "time,node,latency_ms\n{at},web1,20\n{at},web2,21\n",
        "time,node,status,count\n{at},web1,200,90\n{at},web1,500,1\n",
        "time,node,route,latency_ms\n{at},web1,/a,20\n{at},web2,/a,21\n",
        "time,node,status,latency_ms\n{at},web1,ok,20\n{at},web2,ok,21\n",
        '{{"time": {at}, "host": "web1", "status": 200, "requests": 17}}\n',
        "time={at} host=web1 errors=1 status=200\n",
        "",
    ],
)
def test_a_table_of_intervals_is_no_log(tmp_path, text):
    """Counts and polled values go to the reader of recordings."""
    assert find_logs([saved(tmp_path, text.format(at=ZERO_S), "table.csv")]) is None


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("10.0.0.9:1 [03/Dec/2026:08:00:00.000] db db/db1 0/0/5 212 -- 1/1/1/1/0 0/0\n", "option httplog"),
        ("2026/12/03 08:00:00 [error] 7#7: *1 connect() failed\n", "error log"),
        ("GET /cart HTTP/1.1 took long\n", "--as format="),
        (b"PK\x03\x04", "unzip -p"),
    ],
)
def test_a_log_that_cannot_be_read_names_the_cause(tmp_path, text, cause):
    """The message has the remedy."""
    with pytest.raises(BadDataError, match=cause):
        find_logs([saved(tmp_path, text)])


def test_the_format_and_the_services_come_from_nginx_conf(tmp_path):
    """It is found near the log or named, and its includes are followed."""
    for folder in ("conf/conf.d", "logs", "far/away"):
        (tmp_path / folder).mkdir(parents=True)
    servers = "".join(f"server 10.0.0.{number}:8080;" for number in range(1, 5))
    configuration = saved(
        tmp_path, f"http {{ upstream shop {{ {servers} }} include conf.d/*.conf; }}", "conf/nginx.conf"
    )
    saved(tmp_path, "log_format own '$msec~$upstream_addr~' '$status~$upstream_response_time';", "conf/conf.d/a.conf")
    text = "".join(f"{r.end_s:.3f}~{r.server}~{r.status}~{r.seconds}\n" for r in REQUESTS)
    rows, logs = read(saved(tmp_path, text, "logs/access.log"))
    assert rows == EXPECTED
    assert {own.name[:6] for own in logs.names.servers if logs.names.services[own.service] == "shop"} == {"10.0.0"}
    assert read(saved(tmp_path, text, "far/away/a.log"), nginx=str(configuration))[0] == EXPECTED
    with pytest.raises(BadDataError, match="--as nginx="):
        read(tmp_path / "far/away/a.log", nginx=str(tmp_path / "none.conf"))


@pytest.mark.skipif(not SAMPLES.is_dir(), reason="the logs of other people are not part of the project")
def test_logs_of_other_people_are_read_completely():
    """Each of their lines is a request or a known message, and servers and durations are found."""
    for path in SAMPLES.iterdir():
        logs = find_logs([path])
        assert sum(map(len, logs.blocks())) >= logs.counts.read > 0, path
        assert (logs.counts.unread, logs.counts.total) == (0, len(path.read_bytes().splitlines())), path
        assert not any(own.remedy for own in logs.counts.formats), path


@pytest.mark.parametrize(
    ("column", "cells", "expected_ms"),
    [
        ("duration_ms", ["707", "1,234"], [707, 1234]),
        ("duration_ms", ["707"] * 150 + ["12,345"], [707] * 150 + [12_345]),
        ("duration", ["707", "1,234.4"], [707, 1234]),
        ("duration_us", ["31,000", "45,000"], [31, 45]),
        ("event.duration", ["31,000,000", "1,200,000,000"], [31, 1200]),
        ("duration_ms", ["707", "1\u202f234", "1'234"], [707, 1234, 1234]),
        ("duration_ms", ["707,1", "1.234,4", "1.200.000"], [707, 1234, 1_200_000]),
        ("duration_ms", ["12,345", "7,100"], [12, 7]),
        ("duration_ms", ["12,345", "7,1", "8"], [12, 7, 8]),
        ("duration_s", ["1", "1,234"], [1000, 1234]),
        ("request_time", ["0", "0", "1,234"], [0, 0, 1234]),
    ],
)
def test_a_comma_separates_thousands_or_decimals(tmp_path, column, cells, expected_ms):
    """The other values of a column and its unit decide what 1,234 is."""
    rows = "".join(f'{ZERO_S + number},web1,200,"{cell}"\n' for number, cell in enumerate(cells))
    assert [ms for _, _, ms in read(saved(tmp_path, f"time,server,status,{column}\n{rows}"))[0]] == expected_ms


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize(
    "export",
    [
        lambda: [{"line": log_text("haproxy", [r]).rstrip(), "fields": {"pod": "lb"}} for r in REQUESTS],
        lambda: [{"@timestamp": r.end_s, "@message": log_text("haproxy", [r]).rstrip()} for r in REQUESTS],
        lambda: {
            "took": 3,
            "hits": {
                "total": {"value": 120},
                "hits": [{"_source": json.loads(log_lines.records(r))} for r in REQUESTS],
            },
        },
    ],
    ids=["Loki", "CloudWatch", "Elasticsearch"],
)
def test_the_export_of_a_log_store_is_read(tmp_path, export, indent):
    """Its lines or records are found within the document."""
    rows, logs = read(saved(tmp_path, json.dumps(export(), indent=indent)))
    assert (rows, logs.counts.unread) == (EXPECTED, 0)


@pytest.mark.parametrize(
    ("indent", "between", "single"), [(None, "\n", 0), (None, "", 0), (1, "\r\n", 0), (None, "\n", 3)]
)
def test_every_document_of_a_file_is_read(tmp_path, indent, between, single):
    """Event Hubs delivers a list of records in each payload. Some may be empty, or follow single records."""
    records = [json.loads(log_lines.azure(r)) for r in REQUESTS]
    payloads = [{"records": records[start : start + 7], "next": "x"} for start in range(single, len(records), 7)]
    documents = [*records[:single], {"records": []}, *payloads]
    rows, logs = read(saved(tmp_path, between.join(json.dumps(own, indent=indent) for own in documents)))
    assert (rows, logs.counts.unread) == (EXPECTED, 0)


def test_a_damaged_record_does_not_hide_the_rest_of_its_list(tmp_path):
    """It alone is unread."""
    records = [log_lines.azure(r) for r in REQUESTS]
    records[5] = records[5][:30]
    rows, logs = read(saved(tmp_path, f"[{','.join(records)}]"))
    assert (rows, logs.counts.unread) == (EXPECTED[:5] + EXPECTED[6:], 1)


@pytest.mark.parametrize("is_pipe", [False, True])
@pytest.mark.parametrize(
    "pack", [bytes, gzip.compress, bz2.compress, zstd.compress, lambda data: lzma.compress(data, preset=0)]
)
@pytest.mark.parametrize("name", ["haproxy", "table"])
def test_a_long_hole_is_skipped(tmp_path, monkeypatch, name, pack, is_pipe):
    """Its zeros do not count towards the limit of compression. It ends just before the end of a block."""
    content = pack(bytes(1 << 20)) * 20 + pack(bytes((1 << 20) - 3) + log_text(name, REQUESTS).encode())
    as_input(monkeypatch, content)
    assert read(STANDARD_INPUT if is_pipe else saved(tmp_path, content))[0] == EXPECTED


@pytest.mark.parametrize("suffix", [".gz", ".bz2", ".xz", ".zst"])
def test_an_archive_that_logrotate_still_writes_is_left_out(tmp_path, suffix):
    """Its requests would count twice."""
    text = log_text("haproxy", REQUESTS)
    saved(tmp_path, text, "access.log.1")
    saved(tmp_path, zstd.compress(text.encode()), f"access.log.1{suffix}")
    assert read(tmp_path)[0] == EXPECTED


def test_a_hole_of_the_file_system_is_not_read(tmp_path, monkeypatch):
    """Only stored zeros have a limit, and only a file without any text is empty."""
    monkeypatch.setattr("controller.readers.logs.holes.STORED_BYTES_MAX", 4 << 20)
    with (tmp_path / "access.log").open("ab", buffering=0) as log:
        log.truncate(5 << 30)
        with pytest.raises(BadDataError, match="is empty"):
            read(tmp_path)
        log.write(log_text("haproxy", REQUESTS).encode())
    assert read(tmp_path)[0] == EXPECTED
    with pytest.raises(BadDataError, match="zero bytes"):
        read(saved(tmp_path, gzip.compress(bytes(5 << 20))))


@pytest.mark.parametrize("pack", [bz2.compress, zstd.compress, lambda data: lzma.compress(data, preset=0)])
def test_a_tiny_archive_of_zeros_is_refused_early(tmp_path, monkeypatch, pack):
    """Only its beginning is unpacked, although all of it would stay below the limit for zeros."""
    monkeypatch.setattr("controller.readers.logs.holes.PACKED_FREE_BYTES", 4 << 20)
    content = pack(bytes(4 << 20)) * 100 + pack(log_text("haproxy", REQUESTS).encode())
    with pytest.raises(BadDataError, match="times its size in zero bytes"):
        read(saved(tmp_path, content))
    assert read(saved(tmp_path, gzip.compress(bytes(20 << 20) + log_text("haproxy", REQUESTS).encode())))[0] == EXPECTED
