"""The dashboards on real servers: every query of a panel returns data that can be drawn."""

import re
from dataclasses import replace

import dashboard_stage
import pytest
from dashboards import BOARDS, annotations, colour_of, legend_of, overrides, query_of

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("dashboards")]
BY_UID = {board["uid"]: board for board in BOARDS}
EVERY_BOARD = pytest.mark.parametrize("board", BOARDS, ids=lambda board: board["uid"])


@pytest.fixture(scope="module")
def stage(need_programs, tmp_path_factory):
    """A real Prometheus and InfluxDB with an eventful time of a governed plant, and with pipelines' runs."""
    need_programs("influxd", "prometheus")
    with dashboard_stage.staged(tmp_path_factory.mktemp("stage")) as stage:
        yield stage


def promql(query):
    return {"datasource": {"type": "prometheus"}, "expr": query}


def kinds(stage):
    """The kind of each event in InfluxDB."""
    query = 'SELECT "kind"::tag, "text" FROM "iace_event" WHERE $timeFilter'
    return [row["kind"] for row in stage.servers.rows({"datasource": {"type": "influxdb"}, "query": query}, stage.live)]


def test_what_happened_is_what_the_story_tells(stage):
    """The scenario includes an isolation, a readmission, a guard's veto, a trial, and a server out of service."""
    expected = "ISOLATION_VERIFIED RESTORATION_VERIFIED ISOLATION_BLOCKED TRIAL_STARTED TRIAL_KEPT PHASE_PASSED"
    assert set(expected.split()) <= set(kinds(stage))
    isolated = stage.servers.rows(promql('iace_node_isolated{job="iace"} == 1'), stage.live)
    assert {row["node"] for row in isolated} == {"node-0004", "s5", "s16"}


@EVERY_BOARD
def test_every_query_and_variable_has_data(stage, board):
    """Each query of each panel and of each annotation returns data, and no selection box is empty."""
    time_range, servers = stage.when(board), stage.servers_of(board)
    queries = [target for panel in board["panels"] for target in panel["targets"]] + annotations(board)
    assert [query_of(target) for target in queries if not servers.results(target, time_range)] == []
    for variable in board["templating"]["list"]:
        if variable["type"] == "query":
            assert stage.servers.choices(variable, time_range), variable["name"]


def test_all_fleets_are_no_cluster(stage):
    """Without a selection the fleet's dashboard shows fleets only, whatever else is scraped."""
    selected = re.compile(stage.servers_of(BY_UID["iace-fleet"]).values["instance"].replace("\\\\", "\\"))
    assert selected.fullmatch("fleet-controller:8470")
    assert not selected.fullmatch(dashboard_stage.CONTROLLER)


@EVERY_BOARD
def test_a_figure_of_the_whole_range_is_what_was_counted(stage, board):
    """Each figure for a time range equals the increase of its counter, as a whole number."""
    (start_s, end_s), servers = stage.when(board), stage.servers_of(board)
    for panel in board["panels"]:
        target = panel["targets"][0]
        increase = re.fullmatch(r"sum\(increase\((\w+\{[^}]*\})\[\$__range\]\)\)( and on .*)?", query_of(target))
        if panel["type"] != "stat" or increase is None:
            continue
        counted = promql(f"sum({increase[1]})")
        (end,) = servers.rows(counted, (start_s, end_s))
        start = [row["Value"] for row in servers.rows(counted, (start_s, start_s))]
        (displayed,) = servers.rows(target, (start_s, end_s))
        assert round(displayed["Value"]) == round(end["Value"] - sum(start)), panel["title"]
        assert panel["fieldConfig"]["defaults"]["decimals"] == 0, panel["title"]


def test_a_trial_counts_once_whatever_number_of_parameters_it_changed(stage):
    """The figures on trials match the journal."""
    healing, events = BY_UID["iace-healing"], kinds(stage)
    queries = {panel["title"]: panel["targets"][0] for panel in healing["panels"]}
    for title, kind in (("Trials kept", "TRIAL_KEPT"), ("Trials rolled back", "TRIAL_ROLLED_BACK")):
        (row,) = stage.servers_of(healing).rows(queries[title], stage.live)
        assert round(row["Value"]) == events.count(kind)
    assert events.count("TRIAL_KEPT") >= 1  # the drift is healed, and the parameters may have returned since


def test_who_is_out_is_told_with_the_time_since_when(stage):
    """The start time of an outage is the time at which Prometheus saw the server leave."""
    fleet = BY_UID["iace-fleet"]
    servers, queries = stage.servers_of(fleet), {panel["title"]: panel["targets"][0] for panel in fleet["panels"]}
    out = servers.rows(queries["Servers out of service"], stage.fleet)
    start_times = {row["node"]: row["Value"] / 1000 for row in out}
    assert set(start_times) == {"s5", "s16"}
    for name, times_s, values in servers.series(queries["Servers out of service over time"], stage.fleet):
        if name in start_times:
            pairs = zip(times_s[1:], values, values[1:], strict=False)
            changes = [at_s for at_s, previous, current in pairs if (previous, current) == (0.0, 1.0)]
            assert start_times[name] == pytest.approx(changes[-1], abs=dashboard_stage.SCRAPE_S + 1)


@EVERY_BOARD
def test_a_colour_that_says_good_or_bad_is_never_given_by_chance(stage, board):
    """Lines have colours by their meaning, except for lines named after nodes, services, KPIs and the like."""
    identity = re.compile(r"\{\{(node|instance|parameter|kpi|service)\}\}|\$tag_(node|cluster)")
    for panel in board["panels"]:
        for target in panel["targets"] if panel["type"] == "timeseries" else ():
            if not identity.search(legend_of(target)):
                for name, _, _ in stage.servers_of(board).series(target, stage.when(board)):
                    assert "fixedColor" in overrides(panel, name).get("color", {}), f"{panel['title']}: {name}"


def green_tiles(stage, board, end_s, **values):
    """The titles of the tiles that are green at the end of an hour."""
    servers = stage.servers_of(board)
    servers = replace(servers, values=servers.values | values)
    tiles = [panel for panel in board["panels"] if panel["type"] == "stat"]
    return {tile["title"] for tile in tiles if colour_of(tile, servers.tile(tile, (end_s - 3600, end_s))) == "green"}


@EVERY_BOARD
def test_no_tile_is_green_after_the_controller_has_ended(stage, board):
    """Some were green while it ran, and half a minute later none is."""
    end_s = stage.when(board)[1]
    has_tiles = any(panel["type"] == "stat" for panel in board["panels"])
    assert bool(green_tiles(stage, board, end_s)) == has_tiles
    assert green_tiles(stage, board, end_s + 30) == set()


@pytest.mark.parametrize("uid", ["iace-overview", "iace-fleet", "iace-ledger"])
@pytest.mark.parametrize("instance", dashboard_stage.BLIND)
def test_no_tile_about_a_dead_system_is_green(stage, uid, instance):
    """Its controller still exports the last values; only the tile about the controller itself stays green."""
    assert green_tiles(stage, BY_UID[uid], dashboard_stage.BLIND_S, instance=instance) <= {"Safe mode"}
    assert green_tiles(stage, BY_UID["iace-overview"], dashboard_stage.BLIND_S, instance=instance) == {"Safe mode"}
