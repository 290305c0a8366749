"""What an operator sees on the dashboards at each moment of the story in tests/support/dashboard_story.py."""

import re

import dashboard_stage
import pytest
from dashboard_story import BAD_NODE, BAD_SERVER, HELD_SERVER, REDUCED_SERVER, RUNS_EVERY_S, SEARCH, START_S

from state.machine.event import EventKind
from testbed.grafana.dashboards import BOARDS, legend_of, panels_of

pytestmark = [pytest.mark.process, pytest.mark.xdist_group("dashboards")]
BY_NAME = {board["uid"].removeprefix("iace-"): board for board in BOARDS}
OF_DAEMONS = [name for name in BY_NAME if name != "ci-runs"]
IN_SERVICE, OUT = ("in service", "green"), ("out", "red")
GOVERNING = ("GOVERNING", "#5b9aa0")
PROBLEMS = "What is wrong, and what to do"
ACTIONS = "What IACE did, and whether it helped"
FIRST_SCREENS = ["overview", "fleet"]
# A value of each variable of the dashboards about the cluster, and of the others.
CHOICES = {
    "plant": "chain",
    "cluster": "cluster-02",
    "node": BAD_NODE,
    "signal": "queue",
}
OTHER_CHOICES = {
    "fleet": {"plant": "shop", "service": "web", "server": BAD_SERVER},
    "ci-runs": {"job": "iace_run", "plant": "embedded"},
}


@pytest.fixture(scope="module")
def stage(need_programs, tmp_path_factory):
    """A real Prometheus and InfluxDB with the story, and Grafana's library."""
    need_programs("influxd", "prometheus", "node", "npm", "chromium")
    with dashboard_stage.staged(tmp_path_factory.mktemp("stage")) as stage:
        yield stage


def story_of(stage, name):
    return stage.fleet if name == "fleet" else stage.cluster


def titles(view, kind):
    return [title for title, panel in view.panels.items() if panel["type"] == kind]


def action(view):
    return view.tile("Is all well?")


def eventful_times(stage, name):
    """Times at which, together, each panel of a dashboard has something to show."""
    if name == "ci-runs":
        return [START_S + 3 * RUNS_EVERY_S - 10]
    of_cluster = ("safe mode", "node out", "dead", "node back")
    moments = ("reduced", "drained", "repairing", "outage") if name == "fleet" else of_cluster
    return [story_of(stage, name).moments[moment] for moment in moments]


def check_panel(view, title):
    """Check what holds for every panel of a kind."""
    panel = view.panels[title]
    if panel["type"] == "stat":
        assert all(re.fullmatch(r"(?!NaN)\S.*", text) for text, _ in view.tiles(title).values()), title
    elif panel["type"] == "table":
        columns = set(panel["transformations"][-1]["options"]["renameByName"].values())
        for row in view.table(title):
            assert columns - {"Service", "Why", "Result"} <= row.keys() <= columns, title
            assert panel["fieldConfig"]["defaults"].get("noValue") not in [cell.text for cell in row.values()], title
    elif panel["type"] == "state-timeline":
        (mapping,) = panel["fieldConfig"]["defaults"]["mappings"]
        named = {(state["text"], state["color"]) for state in mapping["options"].values()}
        assert {state for states in view.timeline(title).values() for state in states if state} <= named, title
    else:
        # Only lines that are named after a node, a service or the like may get red or green by chance.
        is_named = re.search(r"node|cluster|instance|parameter|kpi|title|service", legend_of(panel["targets"][0]))
        for line in view.lines(title):
            assert is_named or line["config"]["color"]["mode"] == "fixed", f"{title}: {line['name']}"
            if panel["fieldConfig"]["defaults"].get("custom", {}).get("drawStyle") == "bars":
                assert all(value == round(value) >= 0 for value in filter(None, line["values"])), title


def empty_panels(stage, name, **chosen):
    """Check each panel when all its queries have data; returns the titles of those that never have."""
    empty = {panel["title"] for panel in panels_of(BY_NAME[name])}
    for end_s in eventful_times(stage, name):
        view = stage.open(name, end_s, **chosen)
        for title in sorted(empty):
            frames = view.frames(view.panels[title])
            answered = {frame["refId"] for frame in frames if set(frame["fields"][-1]["values"]) - {None}}
            # The story is too short for IACE to learn the usual durations.
            if answered >= {target["refId"] for target in view.panels[title]["targets"] if "usual" not in str(target)}:
                check_panel(view, title)
                empty.remove(title)
    return empty


@pytest.mark.parametrize("name", BY_NAME)
def test_every_panel_shows_something_with_all_selected(stage, name):
    """Tables have their columns, timelines their named states, lines their colours, and bars are whole numbers."""
    assert empty_panels(stage, name) == set()


@pytest.mark.parametrize("name", BY_NAME)
def test_a_value_of_each_variable_empties_only_the_panels_about_others(stage, name):
    """Nothing was repaired in the cluster, and only in `api` did a limit keep a server in service."""
    variables = stage.open(name, eventful_times(stage, name)[0]).options
    chosen = {variable: OTHER_CHOICES.get(name, CHOICES)[variable] for variable in variables}
    about_others = {
        "healing": {"Repairs in detail"},
        "fleet": {"Servers with fewer requests", "Bad servers that stay in service, and why"},
    }
    assert empty_panels(stage, name, **chosen) == about_others.get(name, set())


@pytest.mark.parametrize("name", OF_DAEMONS)
def test_a_calm_system_asks_for_nothing(stage, name):
    """No tile warns, although Prometheus also has an unrelated target that is down."""
    view = stage.at(story_of(stage, name), "calm", name)
    assert [title for title in titles(view, "stat") if view.tile(title).colour in {"orange", "red"}] == []
    if name in FIRST_SCREENS:
        assert (action(view), view.table(PROBLEMS)) == (("Yes", "green"), [])


@pytest.mark.parametrize("width", [1300, 1600])
@pytest.mark.parametrize("name", BY_NAME)
def test_nothing_is_cut_or_empty_when_it_is_drawn(stage, name, width, tmp_path):
    """Overview and Fleet are drawn at each moment of their story, and each dashboard with its rows open."""
    story = story_of(stage, name)
    for moment in story.moments if name in FIRST_SCREENS else ():
        assert stage.at(story, moment, name).draw(tmp_path / f"{name}-{moment}.png", width) == [], moment
    for end_s in (story.moments["calm"], eventful_times(stage, name)[0]):
        assert stage.open(name, end_s).draw(tmp_path / f"{name}-{end_s}.png", width, opens_rows=True) == []


def test_the_parameters_are_drawn_with_their_names(stage):
    assert {name.strip() for name in stage.at(stage.cluster, "calm", "overview").graph("Parameters")} >= {"λ1", "λ2"}


def test_a_search_is_shown_with_its_receipt(stage):
    """The overview says what it is doing."""
    (search,) = stage.at(stage.cluster, "node back", "overview").table("Search for better parameters")
    assert {column: cell.text for column, cell in search.items()} == {
        "KPIs": SEARCH.kpis,
        "Parameters": SEARCH.parameters,
        "The search is": SEARCH.activity,
        "Receipt": SEARCH.receipt,
    }


def test_a_bad_node_is_named_at_the_top(stage):
    """The overview says who took it out, when and why, whether that helped, and what to do."""
    view = stage.at(stage.cluster, "node out", "overview")
    isolated_ms = pytest.approx(1000 * stage.cluster.moments["isolated"], abs=4000)
    assert (action(view), view.tile("In service").colour) == (("Look today", "orange"), "orange")
    assert list(view.tiles("In service")) == ["23 of 24"]
    (problem,) = view.table(PROBLEMS)
    assert (problem["What is wrong"].text, problem["Act"][:2]) == (f"{BAD_NODE} is out of service", ("today", "orange"))
    assert (problem["Since"].value, problem["More"].link) == (isolated_ms, "${runbooks}/IaceNodeIsolated.md")
    assert problem["What to do"].text.startswith(f"Repair {BAD_NODE}.")
    verdict, isolation, *self_test = view.table(ACTIONS)
    assert (verdict["Result"][:2], isolation["When"].value) == (("helped", "green"), isolated_ms)
    assert isolation["Action"].text.startswith(f"isolating {BAD_NODE}")
    assert {row["Action"].text.partition(":")[0] for row in self_test} == {"self-test"}
    (row,) = view.table("Nodes out of service")
    assert (row["Node"].text, row["Isolated by"][:2], row["Since"].value) == (BAD_NODE, ("IACE", "blue"), isolated_ms)
    assert row["Why"].text in {"disturbs its cluster", "deviates", "fails transactions"}
    assert re.match(rf"/d/iace-nodes\?.*&var-node={BAD_NODE}&", row["Node"].link)
    nodes = stage.at(stage.cluster, "node out", "nodes")
    worst = nodes.table("Worst nodes")[0]
    assert (worst["Node"].text, worst["Gravity"].colour, worst["Status"][:2]) == (BAD_NODE, "red", OUT)
    assert nodes.options["node"][0] == BAD_NODE


def test_the_history_of_a_bad_node_shows_its_way_out_and_back(stage):
    """It is in both timelines, in an annotation, and in one bar."""
    moments = stage.cluster.moments
    view = stage.open("nodes", moments["node back"], moments["calm"] - 10, plant="chain", node=BAD_NODE)
    assert view.timeline("Nodes out of service over time")[BAD_NODE][-3:] == [IN_SERVICE, OUT, IN_SERVICE]
    statuses = view.timeline("Status of the selected nodes")[BAD_NODE]
    assert statuses[-3:] == [("isolated", "red"), ("probation", "light-blue"), ("healthy", "green")]
    at_s, text = view.annotations("Isolations")[0]
    assert (at_s, BAD_NODE in text) == (pytest.approx(moments["isolated"], abs=4), True)
    assert list(view.graph("Isolations by reason").values()) == [[1]]


def test_a_healed_drift_shows_its_trials(stage):
    """Tiles, the table and the annotations agree with the journal, and a parameter has changed."""
    healed_s = stage.cluster.moments["healed"]
    kinds = [event.kind for event in stage.cluster.events if START_S + event.at_s <= healed_s - 2]
    view = stage.at(stage.cluster, "healed", "healing")
    assert view.tile("Trials kept") == (str(kinds.count(EventKind.TRIAL_KEPT)), "green")
    assert view.tile("Trials rolled back").text == str(kinds.count(EventKind.TRIAL_ROLLED_BACK))
    kept = next(
        row for row in view.table("Trials and proposals in detail") if row["What"][:2] == ("trial kept", "green")
    )
    assert len(view.annotations("Trials")) == kinds.count(EventKind.TRIAL_STARTED)
    latest = stage.at(stage.cluster, "healed", "overview").rows(ACTIONS, "Action", "Result")[0]
    assert latest == (kept["Details"].text, "helped")
    assert any(values[0] != values[-1] for values in view.graph("Current parameters").values())


def test_a_forked_ledger_needs_action_now(stage):
    """Its dashboard names the check that fails, and the overview has the alert as well."""
    assert stage.at(stage.cluster, "healed", "ledger").tile("Ledger audit") == ("intact", "green")
    view = stage.at(stage.cluster, "forked", "ledger")
    assert view.tile("Ledger audit") == ("DAMAGED", "red")
    assert view.timeline("Checks over time")["ledger.fork"] == [("ok", "green"), ("FAILING", "red")]
    overview = stage.at(stage.cluster, "forked", "overview")
    assert (action(overview), overview.table(PROBLEMS)[0]["More"].value) == (("Act now", "red"), "IaceLedgerDamaged")


def test_the_timeline_shows_phases_healing_and_safe_mode(stage):
    """Each has its name and colour, and the bar ends with the controller."""
    states = stage.open("overview", stage.cluster.moments["dead"]).timeline("Phase, and nodes that were out")[
        "IACE chain"
    ]
    assert states[0] == ("PHASE_I", "super-light-blue")
    assert states.index(("PHASE_III", "blue")) < states.index(GOVERNING) < states.index(("HEALING", "yellow"))
    assert states[-2:] == [("SAFE_MODE", "red"), None]
    view = stage.at(stage.cluster, "safe mode", "overview")
    assert action(view) == ("Act now", "red")
    margins = {row["KPI"].text: row["Margin"].colour for row in view.table("KPIs and their limits")}
    assert margins["coherence"] == "red"


def test_a_drained_server_is_named_with_its_service(stage):
    """Both are links. Before the drain, it is the only one among the worst servers."""
    before = stage.open("fleet", stage.fleet.moments["drained"] - 1)
    assert before.rows("Worst servers", "Server", "Problem", "Peers", "Without it") == [
        (BAD_SERVER, "returns errors", "0.0%", "0.0%")
    ]
    view = stage.at(stage.fleet, "repairing", "fleet")
    assert list(view.tiles("In service")) == ["11 of 12"]
    assert BAD_SERVER in view.table(PROBLEMS)[0]["What is wrong"].text
    assert sorted(view.rows("Services", "Service", "Out")) == [("api", "0"), ("pay", "0"), ("web", "1")]
    (row,) = view.table("Servers out of service")
    assert [row[column].text for column in ("Server", "Isolated by", "Why")] == [BAD_SERVER, "IACE", "returns errors"]
    assert row["Since"].value / 1000 == pytest.approx(stage.fleet.moments["drained"], abs=4)
    assert "&var-server=web%2Fweb3&" in row["Server"].link
    assert row["Service"].link.endswith("&var-service=web")


def test_a_repair_is_a_state_an_annotation_and_an_event(stage):
    """Afterwards nobody needs to act."""
    view = stage.at(stage.fleet, "repaired", "fleet")
    states = view.timeline("Servers that were out, or had fewer requests")[BAD_SERVER]
    assert [state for state in states if state != OUT] == [IN_SERVICE, ("under repair", "purple"), IN_SERVICE]
    drained_s = pytest.approx(stage.fleet.moments["drained"], abs=4)
    assert view.annotations("Drains") == [(drained_s, f"{BAD_SERVER} is out of service")]
    assert [text for _, text in view.annotations("Repairs")] == [f"IACE repairs {BAD_SERVER}"]
    assert (action(view), view.table("Servers out of service")) == (("Yes", "green"), [])
    assert view.rows(ACTIONS, "Result").count(("helped",)) == 2  # the drain and the repair
    overview = stage.at(stage.fleet, "repaired", "overview")
    steps = stage.at(stage.fleet, "repaired", "healing").rows("Repairs in detail", "Event")
    assert len(steps) > 3  # its start, the end of its program, the verdict, and more
    assert set(steps) < set(overview.rows("Events", "Event"))


@pytest.mark.parametrize("earlier_s", [0, 900, 3000])
def test_one_event_is_one_bar_of_one(stage, earlier_s):
    """So it is for any length of the time range."""
    view = stage.open("fleet", stage.fleet.moments["repaired"], START_S - earlier_s)
    graphs = view.graph("Isolations and readmissions") | view.graph("Repairs")
    bars = {name: list(filter(None, values)) for name, values in graphs.items() if any(values)}
    assert bars == {"isolated": [1], "readmitted": [1], "helped, step 1": [1]}


def test_a_lower_weight_and_a_drain_by_others_are_told_apart(stage):
    """The first server is not out of service, and IACE takes no credit for the second."""
    view = stage.at(stage.fleet, "reduced", "fleet")
    assert view.rows("Servers out of service", "Server", "Isolated by") == [(HELD_SERVER, "others")]
    assert (f"{REDUCED_SERVER} gets 5 % of its requests",) in view.rows(PROBLEMS, "What is wrong")
    assert list(view.graph("Servers with fewer requests")) == [REDUCED_SERVER]


def test_a_chosen_service_shows_only_its_own_errors(stage):
    """All requests to `api` fail, and none to `pay`."""
    for chosen in ({}, {"service": "api"}):
        view = stage.at(stage.fleet, "outage", "fleet", **chosen)
        assert view.graph("Failed requests")["api"][-1] == pytest.approx(1, abs=0.05)
        assert (action(view), view.table(PROBLEMS)[0]["More"].value) == (("Act now", "red"), "IaceOutage")
        assert view.rows("Services", "Service")[0] == ("api",)
        kept = view.rows("Bad servers that stay in service, and why", "Server", "Group", "When")
        assert ("the whole group", "api", "now") in kept
    view = stage.at(stage.fleet, "outage", "fleet", service="pay")
    assert set(view.graph("Failed requests")["pay"]) == {0}
    assert view.annotations("Drains") == []
    for title in titles(view, "table"):
        assert not re.search(
            r"\b(api|web)\b", " ".join(cell.text for row in view.table(title) for cell in row.values())
        ), title


def test_plants_are_chosen_by_their_label_and_never_added_up(stage):
    """The choice also applies to InfluxDB, which knows a plant by its address. Fleet offers no cluster."""
    end_s = stage.fleet.moments["outage"]
    view = stage.open("overview", end_s)
    assert view.options["plant"] == ["chain", "shop"]
    assert view.tiles("Is all well?").keys() == {"chain", "shop"}
    assert stage.open("fleet", end_s).tiles("Is all well?").keys() == {"shop"}
    for plant, own, other in (("chain", BAD_NODE, BAD_SERVER), ("shop", BAD_SERVER, BAD_NODE)):
        events = str(stage.open("overview", stage.cluster.moments["dead"], plant=plant).rows("Events", "Event"))
        assert (own in events, other in events) == (True, False)


def test_a_prometheus_without_label_and_rules_has_the_verdict(stage):
    """The stack sets no label."""
    view = stage.open("overview", dashboard_stage.UNLABELLED_S, dashboard_stage.UNLABELLED_S - 600)
    assert action(view) == ("Yes", "green")


@pytest.mark.parametrize("name", ["overview", "fleet", "ledger"])
@pytest.mark.parametrize("moment", ["stalled", "plant down"])
def test_no_tile_about_a_dead_system_is_green(stage, name, moment):
    """Its controller still exports the last values; they are not shown as the present ones."""
    view = stage.at(story_of(stage, name), moment, name)
    assert name == "ledger" or action(view) == ("No measurements", "red")
    assert [title for title in titles(view, "stat") if view.tile(title).colour == "green"] == []


@pytest.mark.parametrize("name", OF_DAEMONS)
def test_a_dead_controller_is_green_on_no_dashboard(stage, name):
    """No tile is green, and no state lasts beyond its end."""
    view = stage.at(story_of(stage, name), "dead", name)
    if name in FIRST_SCREENS:
        assert (action(view), list(view.tiles("In service"))) == (("IACE is down", "red"), ["Not known"])
        assert view.rows(PROBLEMS, "What is wrong", "Act") == [("No controller answers, so nothing is governed", "now")]
    assert [title for title in titles(view, "stat") if view.tile(title).colour == "green"] == []
    for title in titles(view, "state-timeline"):
        assert {states[-1] for states in view.timeline(title).values()} == {None}, title


def test_the_internals_show_which_controller_is_gone(stage):
    """Targets of other jobs do not count."""
    view = stage.open("internals", stage.fleet.moments["dead"])
    assert view.tiles("Scraped") == {"chain": ("yes", "green"), "shop": ("NO", "red")}
    leader = ("leads", "green")
    assert view.timeline("Leader and standbys") == {"chain:8470": [leader], "shop:8470": [leader, None]}


def test_a_failed_run_of_a_pipeline_shows_its_phase(stage):
    """The runs before and after it are green."""
    passed, failed = ("0 COHERENT_LOCK", "green"), ("20 PHASE_II_FAILED", "red")
    view = stage.open("ci-runs", START_S + 2 * RUNS_EVERY_S - 10)
    assert (view.tile("Last exit code"), view.tile("Failed last runs")) == (failed, ("1", "red"))
    assert list(view.tiles("Since the last run")) == ["embedded"]  # the Pushgateway also has the job of a backup
    assert ("PHASE_II", "failed") in view.rows("Phases of the last run", "Phase", "Result")
    later = stage.open("ci-runs", START_S + 3 * RUNS_EVERY_S - 10)
    assert later.timeline("Exit codes over time") == {"embedded": [passed, failed, passed]}
