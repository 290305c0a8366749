"""What IACE reads from the files of nginx and writes into them: lines of servers, members and access logs."""

import socket
from pathlib import Path

import pytest

from controller.balancers.backends import EVERY_BACKEND, GovernedBackends
from controller.balancers.kind import Mark, Weight, WeightNote
from controller.balancers.nginx.access_logs import choose_logs
from controller.balancers.nginx.addresses import Addresses
from controller.balancers.nginx.disk import digest
from controller.balancers.nginx.members import LAST_SERVER, members_of
from controller.balancers.nginx.upstreams import Edit, Upstreams, governed_upstreams
from controller.readers.nginx_config import parse_configuration

MARK = Mark("run/isolate-1", 3, 2_000_000_000.0)
DRAIN, RETURN = Edit(sets_state=True, mark=MARK), Edit(sets_state=True)
DNS = {"one": ["10.0.0.7"], "both": ["10.0.0.8", "::8"], "many": ["10.0.1.1", "10.0.1.2"]}


def upstreams(text):
    return Upstreams(parse_configuration(text))


def edited(text, edit, address="a:1"):
    return upstreams(text).edited({("shop", address): edit}).get("", text)


def servers(text):
    return {server.address: server for server in upstreams(text).by_name["shop"].servers}


@pytest.mark.parametrize(
    "lines",
    [
        "\n  server a:1;\n  server b:1;\n",
        " server a:1; server b:1; ",
        " server b:1;server a:1;",
        "\r\n\tserver\ta:1\tweight=3 ;\t# rack 4; down\r\n server b:1;\r\n",
        "\r\n server a:1; server b:1; # both\r\n",
        "\n server 'a:1' 'weight=1';# caf\udce9\n server b:1;\n",
        "\n server a:1 # first\n   max_fails=3 # second\n ;\n server b:1;\n",
        "\n server a:1 weight=1; # server a:1;\n server b:1 down;\n server a:1 backup;\n",
    ],
)
def test_an_edit_changes_one_server_and_is_undone_byte_for_byte(lines):
    """Comments, quotes, line ends and other servers on the line stay, in either order of a drain and a weight."""
    text = f"http {{ upstream shop {{{lines}}} }}"
    before = servers(text)["a:1"]
    lower = Edit(weight=Weight(20, WeightNote(before.weight, 20, 0.1, MARK)))
    changed = edited(edited(text, lower), DRAIN)
    server = servers(changed)["a:1"]
    assert (server.state.is_isolated, server.weight, Mark.read(server.mark)) == (True, 20, MARK)
    assert servers(changed)["b:1"] == servers(text)["b:1"]
    assert ("\n" in changed.replace("\r\n", "")) == ("\r\n" not in text)
    assert digest(edited(changed, Edit(sets_state=True, mark=Mark("later", 4)))) == digest(changed) != digest(text)
    usual = Edit(weight=Weight(before.weight))
    assert edited(edited(changed, RETURN), usual) == edited(edited(changed, usual), RETURN) == text


@pytest.mark.parametrize("line", ["down;", "drain;", f"down down; # {MARK.text}", "down; # iace/please leave it"])
def test_a_persons_down_stays(line):
    """Without a mark, or with a second `down`, the server is held."""
    text = f"http {{ upstream shop {{ server a:1 {line}\n}} }}"
    assert servers(text)["a:1"].state.is_held
    assert edited(text, RETURN) == edited(text, DRAIN) == text


def test_words_behind_a_mark_stay_a_comment():
    """Removing the mark does not turn them into a directive."""
    text = f"http {{ upstream shop {{ server a:1 down; # {MARK.text} ask Kim\n}} }}"
    assert edited(text, RETURN) == "http { upstream shop { server a:1; # ask Kim\n} }"


@pytest.fixture
def members(monkeypatch):
    """Call it with the content of an upstream for its members by address; host names are those of `DNS`."""

    def resolve(host, *_, **__):
        if host not in DNS:
            raise socket.gaierror
        return [(0, 0, 0, "", (address, 0)) for address in DNS[host]]

    def of(lines):
        upstream, addresses = upstreams(f"http {{ upstream shop {{ {lines} }} }}").by_name["shop"], Addresses()
        addresses.refresh(upstream.servers, 1, 60.0)
        return {own.name: own for own in members_of(upstream, GovernedBackends("shop"), addresses, (), "")}

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr("controller.balancers.nginx.addresses._WAIT_S", 30.0)
    return of


def test_servers_have_the_addresses_of_the_log(members):
    """The default port, IPv6, sockets and names of one machine can all be drained."""
    found = members("server 10.0.0.1; server [0::1]:81; server unix:/a.sock; server one:82 weight=2; server both;")
    assert [own.other_addresses for own in found.values()] == [
        ("10.0.0.1:80",),
        ("[::1]:81",),
        ("unix:/a.sock",),
        ("10.0.0.7:82",),
        ("10.0.0.8:80", "[::8]:80"),
    ]
    assert all(own.has_weight and not own.drain_problem for own in found.values())
    assert found["one:82"].weight == 2


@pytest.mark.parametrize(
    ("line", "names", "reason"),
    [
        ("many:81", ["10.0.1.1:81", "10.0.1.2:81"], "2 addresses"),
        ("one resolve", ["one"], "DNS"),
        ("unknown", ["unknown"], "cannot resolve"),
    ],
)
def test_a_line_for_several_machines_is_only_watched(members, line, names, reason):
    """Its addresses are judged one by one, and the other servers can be drained."""
    found = members(f"server 10.0.0.1; server {line};")
    assert not found.pop("10.0.0.1").drain_problem
    assert [name for name, own in found.items() if reason in own.drain_problem and not own.has_weight] == names


@pytest.mark.parametrize(
    ("method", "has_weight", "keeps_clients"),
    [
        ("ip_hash;", False, True),
        ("hash $uri consistent;", False, True),
        ("least_conn;", True, False),
        ("least_time header;", True, True),
    ],
)
def test_weights_are_not_used_with_a_hash(members, method, has_weight, keeps_clients):
    """A `down` moves only the server's own clients, but other weights would move those of all."""
    own = members(f"{method} server 10.0.0.1; server 10.0.0.2;")["10.0.0.1"]
    assert (own.has_weight, own.keeps_clients, own.drain_problem) == (has_weight, keeps_clients, "")
    assert own.turns == (0 if keeps_clients else 1)


def test_the_last_server_stays_unless_it_has_a_backup(members):
    """A backup waits until no other server is left."""
    assert members("server 10.0.0.1; server 10.0.0.2 down;")["10.0.0.1"].drain_problem == LAST_SERVER
    primary, backup = members("server 10.0.0.1; server 10.0.0.2 backup;").values()
    assert (primary.has_backup, primary.drain_problem, backup.waiting, backup.serving) == (True, "", True, False)
    backup = members("server 10.0.0.1 down; server 10.0.0.2 backup;")["10.0.0.2"]
    assert (backup.waiting, backup.serving, backup.drain_problem) == (False, True, LAST_SERVER)


@pytest.mark.parametrize(("backup", "is_backed_up"), [("backup", True), ("backup down", False), ("", False)])
def test_a_drained_server_is_backed_up_by_a_backup_that_is_not_down(members, backup, is_backed_up):
    """Its return could take the requests from that backup."""
    listed = members(f"server 10.0.0.1 down; server 10.0.0.2; server 10.0.0.3 {backup};")
    assert listed["10.0.0.1"].is_backed_up == is_backed_up


def test_a_line_that_two_upstreams_include_is_only_watched():
    """A drain there would take the server out of both."""
    main = "http { upstream shop { include /list; } upstream api { include /list; } }"
    text = f"# configuration file /main:\n{main}\n# configuration file /list:\nserver a:1;"
    assert "api, shop" in servers(text)["a:1"].problem


def test_streams_are_governed_only_by_name():
    """They may have the names of other upstreams."""
    found = upstreams("http { upstream db { server a:1; } } stream { upstream db { server b:1; } }").by_name
    assert [own.name for own in governed_upstreams(found, EVERY_BACKEND)] == ["db"]
    both = GovernedBackends(patterns=("all", "stream:*"))
    assert [own.name for own in governed_upstreams(found, both)] == ["db", "stream:db"]


def logs(outer, inner="", other=""):
    text = f"""http {{
      log_format full '$msec $status $upstream_addr $upstream_status $upstream_response_time';
      map $request_uri $wanted {{ /health 0; default 1; }}
      map $status $failed {{ ~^5 1; }}
      {outer}
      server {{ location / {{ {inner} proxy_pass http://shop/; }} location /static {{ access_log off; }} {other} }}
    }}"""
    return choose_logs(parse_configuration(text), {"shop", "api"}, Path("/srv"), "logs/access.log")


@pytest.mark.parametrize(
    ("outer", "inner", "source", "warning"),
    [
        ("access_log a.log; access_log b.log full;", "", "/srv/b.log", ""),
        ("access_log a.log full;", "access_log /logs/$host.log full;", "/logs/*.log", ""),
        ("access_log a.log full if=$wanted; access_log b.log full;", "", "/srv/b.log", ""),
        ("access_log a.log full if=$wanted;", "", "/srv/a.log", "if=$wanted"),
        ("access_log a.log full buffer=32k flush=1s;", "", "/srv/a.log", ""),
        ("access_log a.log full buffer=32k flush=1m;", "", "/srv/a.log", "flush=1m"),
    ],
)
def test_the_best_log_of_the_innermost_block_is_read(outer, inner, source, warning):
    """Only one, with a warning if it hides or delays requests."""
    choice = logs(outer, inner)
    assert [log.source for log in choice.logs] == [source]
    assert [warning in text for text in choice.warnings] == [True] * bool(warning)
    assert not choice.gaps


@pytest.mark.parametrize(
    ("outer", "inner", "reason"),
    [
        ("", "", "default log"),
        ("access_log a.log full;", "access_log b.log;", "no $upstream_addr"),
        ("access_log a.log full;", "access_log off;", "access_log off"),
        ("access_log a.log full if=$failed;", "", "by their result"),
        ("access_log a.log full buffer=32k;", "", "flush=1s"),
        ("access_log a.log full gzip;", "", "gzip"),
        ("access_log /dev/stdout full;", "", "not a file"),
        ("access_log syslog:server=unix:/srv/log.sock full;", "", "--log"),
    ],
)
def test_a_log_that_would_mislead_is_not_read(outer, inner, reason):
    """The reason is named."""
    choice = logs(outer, inner)
    assert (choice.logs, choice.uncovered) == ((), ("shop",))
    assert reason in next(iter(choice.gaps))


@pytest.mark.parametrize(
    ("inner", "other", "is_hidden"),
    [
        ("", "error_page 500 502 /50x.html; location = /50x.html { access_log off; }", True),
        ("error_page 502 = @sorry;", "location @sorry { access_log b.log; }", True),
        ("error_page 502 /static/50x.html?from=$uri;", "", True),
        ("error_page 502 /50x.html;", r"location ~* \.HTML$ { access_log off; }", True),
        ("error_page 502 /pages/50x.html;", "location /pages { location ~ 50x { access_log off; } }", True),
        ("error_page 404 /static/404.html; proxy_intercept_errors on;", "", True),
        ("error_page 404 /static/404.html;", "", False),
        ("error_page 502 /50x.html;", "location = /50x.html { root html; }", False),
        ("error_page 502 /pages/50x.html;", "location ^~ /pages { } location ~ html { access_log off; }", False),
        ("error_page 502 /other.html;", "error_page 500 /static/50x.html;", False),
        ("error_page 502 https://status.example/static;", "", False),
    ],
)
def test_an_error_page_without_the_log_hides_failed_requests(inner, other, is_hidden):
    """A request is logged by the location in which it ends, and nginx' rules choose that."""
    choice = logs("access_log a.log full;", inner, other)
    assert [("error_page" in gap, *upstreams) for gap, upstreams in choice.gaps.items()] == [(True, "shop")] * is_hidden
    assert ([log.source for log in choice.logs], choice.uncovered) == (["/srv/a.log"], ())


def test_no_request_is_read_twice():
    """A log that all places have is preferred to one that some have."""
    other = "location /api { access_log b.log full; proxy_pass http://api; }"
    choice = logs("access_log a.log full; access_log b.log full;", other=other)
    assert [log.source for log in choice.logs] == ["/srv/b.log"]


def test_an_upstream_is_found_whatever_the_case_of_its_name():
    """Nginx ignores the case, so the log of that location has requests of the upstream."""
    choice = logs("access_log a.log full;", other="location /b { access_log b.log full; proxy_pass http://API; }")
    assert {log.source for log in choice.logs} == {"/srv/a.log", "/srv/b.log"}
