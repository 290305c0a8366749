"""The dashboards' files: valid, complete, and consistent with the program's metrics, limits and states."""

import json
import re

import jsonschema
import pytest
import yaml

from controller.config.settings import GravitySettings, IsolationSettings
from controller.views.alerting.alerts import by_name
from metrics.export.exporter import EXPORTED, KPI_METRICS
from metrics.kpi import CATALOGUE, EVERY_KPI, KPI_LABELS
from metrics.observation import SIGNAL_NAMES
from metrics.store.line_protocol import EVENT, KPI, NODE
from state.exit_codes import ExitCode, PhaseVerdict
from state.journal.records import NodeStatus
from state.machine.event import EventKind, Phase
from state.nodes.guards.guards import Guard
from testbed.grafana.dashboards import (
    BOARDS,
    FILES,
    SCRAPE_INTERVAL_S,
    annotations,
    is_prometheus,
    legend_of,
    overrides,
    panels_of,
    query_of,
    selectors,
    thresholds,
)
from testbed.repository import ROOT

SCHEMA = ROOT / "tests" / "data" / "grafana-dashboard.schema.json"
PANELS = [(board, panel) for board in BOARDS for panel in panels_of(board)]
QUERIES = [target for _, panel in PANELS for target in panel["targets"]]
QUERIES += [target for board in BOARDS for target in annotations(board)]
EVERY_BOARD = pytest.mark.parametrize("board", BOARDS, ids=lambda board: board["uid"])
EVERY_PANEL = pytest.mark.parametrize(
    ("board", "panel"), [pytest.param(*both, id=f"{both[0]['uid']}: {both[1]['title']}") for both in PANELS]
)

# The displayed text for values that come from the program.
MEANINGS = {
    "states": {str(phase.number): phase.value for phase in Phase},
    "statuses of nodes": {status.value: status.value for status in NodeStatus},
    "results of phases": {"1": PhaseVerdict.PASSED, "0": PhaseVerdict.FAILED, "-1": PhaseVerdict.UNDECIDED},
    "exit codes": {str(int(code)): f"{int(code)} {code.name}" for code in ExitCode},
}

# Names and labels that the exporter does not have: those of Prometheus and the Pushgateway, and of a target.
_ALERT = {"alertname", "alertstate", "severity", "service"}
FOREIGN = {"up": set(), "push_time_seconds": set(), "ALERTS": _ALERT, "ALERTS_FOR_STATE": _ALERT}
FOREIGN["plant:iace_leader:max"] = set()  # a recording rule
# These are of the whole fleet. A query asks for a label `service` so that they count only if all services are selected.
OF_ALL_SERVICES = {name: {"service"} for name in ("iace_error_ratio", "iace_slow_ratio", "iace_unseen_nodes")}
TARGET_LABELS = {"job", "instance", "plant"}
FIELDS = {
    KPI: set(CATALOGUE),
    NODE: {"gravity", "status", "$signal", *SIGNAL_NAMES},
    EVENT: {"text", "seq"},
}
TAGS = {KPI: {"plant", "run"}, NODE: {"plant", "cluster", "node"}, EVENT: {"plant", "kind", "state"}}
MODEL_TERMS = re.compile(r"(?i)\b(gas|rsi|haru|caf|entropy|contraction|objective|epoch|quorum)\b")


def exported():
    """Name of each series that the exporter shows, with its labels."""
    for metric in EXPORTED:
        if metric.type == "histogram":
            yield from ((f"{metric.name}_{part}", set()) for part in ("sum", "count"))
            yield f"{metric.name}_bucket", {"le"}
        else:
            yield metric.name, set(metric.labels)


SERIES = {**dict(exported()), **FOREIGN, **OF_ALL_SERVICES}


def objects(value):
    """All JSON objects anywhere in a dashboard."""
    if isinstance(value, dict):
        yield value
    for inner in value.values() if isinstance(value, dict) else value if isinstance(value, list) else ():
        yield from objects(inner)


VALUE_MAPPINGS = [item["options"] for board in BOARDS for item in objects(board) if item.get("type") == "value"]


@EVERY_BOARD
def test_a_dashboard_is_valid_and_complete(board):
    """Grafana's schema accepts it, titles and ids are unique, and its panels fill the grid without overlapping."""
    schema = json.loads(SCHEMA.read_text(encoding="utf-8"))
    assert [error.message for error in jsonschema.Draft7Validator(schema).iter_errors(board)] == []
    assert board["schemaVersion"] == 42
    panels = [panel for item in board["panels"] for panel in (item, *item.get("panels", ()))]
    assert len({panel["id"] for panel in panels}) == len(panels)
    assert len({panel["title"] for panel in panels}) == len(panels)
    for part in (board["panels"], *([row, *row["panels"]] for row in panels if row["type"] == "row")):
        grids = [panel["gridPos"] for panel in part]
        cells = [(g["y"] + j, g["x"] + i) for g in grids for i in range(g["w"]) for j in range(g["h"])]
        assert sorted(cells) == [(y, x) for y in range(grids[0]["y"], max(cells)[0] + 1) for x in range(24)]


def test_a_graph_stands_on_one_dashboard_only():
    """No two graphs or timelines begin with the same query."""
    graphs = [query_of(panel["targets"][0]) for _, panel in PANELS if panel["type"] not in {"stat", "table"}]
    assert len(graphs) == len(set(graphs))


def test_timelines_take_their_colours_from_value_mappings():
    """With the colour mode `thresholds`, Grafana would ignore the mappings and draw one grey bar."""
    timelines = [panel for _, panel in PANELS if panel["type"] == "state-timeline"]
    assert {panel["fieldConfig"]["defaults"]["color"]["mode"] for panel in timelines} == {"fixed"}


def test_services_servers_and_nodes_in_tables_are_links():
    """Each sets the variable of its name."""
    for panel in (panel for _, panel in PANELS if panel["type"] == "table"):
        columns = panel["transformations"][-1]["options"]["renameByName"].values()
        for column in {"Service", "Server", "Node"}.intersection(columns):
            (link,) = overrides(panel, column)["links"]
            assert f"&var-{column.lower()}=" in link["url"], panel["title"]


def test_dashboards_are_named_after_their_files_and_link_to_each_other():
    """Uids and titles are unique, and all have the tag by which they link to each other, with variables and time."""
    assert [board["uid"] for board in BOARDS] == [f"iace-{path.stem}" for path in FILES]
    assert len({board["title"] for board in BOARDS}) == len(BOARDS)
    for board in BOARDS:
        (link,) = board["links"]
        assert board["tags"] == link["tags"] == ["iace"]
        assert link["includeVars"] is link["keepTime"] is True


def test_promql_speaks_of_the_catalogue_alone():
    """Every PromQL query parses, and selects by names and labels that the exporter has."""
    for query in map(query_of, filter(is_prometheus, QUERIES)):
        matched = selectors(query)
        assert matched
        for selector in matched:
            assert selector.name in SERIES, query
            labels = {matcher.name for matcher in selector.matchers.matchers}
            assert labels <= SERIES[selector.name] | TARGET_LABELS, query


def test_influxql_speaks_of_what_is_written():
    """Every InfluxQL query has the time range and the plant, and uses existing measurements, fields and tags."""
    for target in QUERIES:
        if is_prometheus(target):
            continue
        query = query_of(target)
        (measurement,) = re.findall(r'FROM "(\w+)"', query)
        assert 'WHERE $timeFilter AND "plant" =~ /^${plant_name:regex}$/' in query
        assert set(re.findall(r'"([$\w]+)"', query)) - {measurement} <= FIELDS[measurement] | TAGS[measurement], query
        for kinds in re.findall(r'"kind" =~ /\^\((.+)\)\$/', query):
            for kind in re.findall(r"(?:[^|(]|\(.*?\))+", kinds):
                assert any(re.fullmatch(kind, name) for name in EventKind.__members__), kind
        assert set(re.findall(r"\$tag_(\w+)", legend_of(target))) <= TAGS[measurement], query


@EVERY_BOARD
def test_links_lead_to_dashboards_and_runbooks_that_exist(board):
    """A link's dashboard, variable and panel exist. A runbook opens in a new tab, or Grafana would route it itself."""
    for link in (item for item in objects(board) if item.get("url")):
        address = link["url"]
        if runbook := re.fullmatch(r"\$\{runbooks\}/(.+)\.md", address):
            assert runbook[1] in {*by_name(), "${__value.raw}"}, address
            assert link["targetBlank"], address
            continue
        (target,) = [other for other in BOARDS if address.startswith(f"/d/{other['uid']}?")]
        (variable,) = re.findall(r"&var-(\w+)", address)
        assert variable in {item["name"] for item in target["templating"]["list"]}, address
        for number in re.findall(r"&viewPanel=(\d+)", address):
            (panel,) = [panel for panel in panels_of(target) if panel["id"] == int(number)]
            assert f"${variable}" in query_of(panel["targets"][0]), address


@EVERY_BOARD
def test_every_variable_that_is_used_is_defined(board):
    """Every $name is a variable of the dashboard or one of Grafana's own."""
    used = {
        braced or plain for braced, plain in re.findall(r"\$(?:\{([a-z_]+)(?::\w+)?\}|([a-z]\w*))", json.dumps(board))
    }
    own = {variable["name"] for variable in board["templating"]["list"]}
    assert used <= own | {"timeFilter", "tag_node", "tag_cluster", "tag_plant", "__url_time_range", "__value"}
    assert own <= used | {"signal"}


@EVERY_BOARD
def test_a_dashboard_goes_from_its_question_to_closed_rows(board):
    """All that is open fits on one screen, and an empty panel says why it is empty."""
    rows = [panel for panel in board["panels"] if panel["type"] == "row"]
    assert board["description"].endswith("?")
    assert all(row["collapsed"] for row in rows)
    assert rows[0]["gridPos"]["y"] <= 24
    assert all(panel["fieldConfig"]["defaults"]["noValue"] for panel in panels_of(board))


def test_no_query_is_long():
    assert max(len(query_of(target)) for target in QUERIES) <= 520


def test_no_limit_of_a_kpi_is_written_into_a_dashboard():
    """A user may set another one, and a fleet's depends on its source."""
    of_kpis = {"iace_kpi_value", *(KPI_METRICS[name] for name, kpi in EVERY_KPI.items() if kpi.limit is not None)}
    for _, panel in PANELS:
        first = panel["targets"][0]
        if panel["type"] != "table" and is_prometheus(first) and selectors(query_of(first))[0].name in of_kpis:
            assert len(thresholds(panel["fieldConfig"]["defaults"])) <= 1, panel["title"]
            assert "iace_kpi_limit" in query_of(panel["targets"][-1]), panel["title"]


def test_harm_has_the_limits_of_the_settings():
    """Gravity is yellow from the limit for readmission, and red from the critical value; descriptions say so."""
    readmit, critical = IsolationSettings().readmit_gravity, GravitySettings().critical
    (nodes,) = [board for board in BOARDS if board["uid"] == "iace-nodes"]
    of_nodes = [panel for panel in panels_of(nodes) if "iace_kpi_limit" not in json.dumps(panel)]
    colours = [item["steps"] for item in objects(of_nodes) if item.get("mode") == "absolute"]
    values = [[step["value"] for step in steps] for steps in colours if len(steps) == 3]
    assert values == [[None, readmit, critical]] * 2
    text = json.dumps(nodes)
    assert (
        f"green is healthy (below {readmit:g}), yellow to red disturbs the others (critical above {critical:g})" in text
    )
    assert set(re.findall(r"bad above ([\d.]+\d)", text)) == {f"{critical:g}"}


@pytest.mark.parametrize("kind", MEANINGS)
def test_values_are_shown_as_what_they_mean(kind):
    """Wherever states, statuses or exit codes have a text, all of them have, and the right one."""
    texts = [{value: entry["text"] for value, entry in mapping.items()} for mapping in VALUE_MAPPINGS]
    matches = [mapping for mapping in texts if mapping.items() & MEANINGS[kind].items()]
    assert matches
    assert all(mapping.items() >= MEANINGS[kind].items() for mapping in matches)


def test_guards_and_events_in_words_exist():
    """Each guard and each event with a text in a dashboard exists."""
    for names in (set(Guard), set(EventKind.__members__)):
        matches = [set(mapping) for mapping in VALUE_MAPPINGS if set(mapping) & names]
        assert matches
        assert all(mapping <= names for mapping in matches)


@pytest.mark.parametrize("kind", ["states", "statuses of nodes"])
def test_every_state_and_status_has_a_colour_of_its_own(kind):
    """Every state and every node status has its own colour, the same everywhere."""
    names = set(MEANINGS[kind].values())
    texts = {(entry["text"], entry.get("color")) for mapping in VALUE_MAPPINGS for entry in mapping.values()}
    colours = [colour for name, colour in texts if name in names]
    assert len(colours) == len(set(colours)) == len(names)


def test_descriptions_and_choices_are_those_of_the_program():
    """The descriptions of phases are correct, and every signal of a node can be selected."""
    raw = {board["uid"]: board for board in BOARDS}
    for phase in (Phase.PHASE_I, Phase.PHASE_II, Phase.PHASE_III, Phase.PHASE_IV):
        assert f"{phase.value}: {phase.meaning}" in json.dumps(raw["iace-ci-runs"])
    (signal,) = [variable for variable in raw["iace-nodes"]["templating"]["list"] if variable["name"] == "signal"]
    assert signal["query"].split(",") == ["gravity", *SIGNAL_NAMES]


def test_provisioning_takes_its_secrets_from_the_environment():
    """Both data sources and the provider are there, addresses and the token are variables, no password is anywhere."""
    folder = ROOT / "grafana" / "provisioning"
    sources = [
        source
        for path in sorted((folder / "datasources").glob("*.yml"))
        for source in yaml.safe_load(path.read_text(encoding="utf-8"))["datasources"]
    ]
    assert [(source["type"], source["url"]) for source in sources] == [
        ("influxdb", "${INFLUXDB_URL}"),
        ("prometheus", "${PROMETHEUS_URL}"),
    ]
    assert sources[0]["secureJsonData"] == {"httpHeaderValue1": "Token ${INFLUXDB_TOKEN}"}
    (provider,) = yaml.safe_load((folder / "dashboards" / "iace.yml").read_text(encoding="utf-8"))["providers"]
    assert (provider["type"], provider["allowUiUpdates"]) == ("file", False)
    text = "".join(path.read_text(encoding="utf-8") for path in folder.rglob("*.yml"))
    assert "password" not in text.lower()

    # Rates depend on the scrape interval, which Prometheus has for job iace.
    config = yaml.safe_load((ROOT / "prometheus" / "prometheus.yml").read_text(encoding="utf-8"))
    (job,) = [job for job in config["scrape_configs"] if job["job_name"] == "iace"]
    assert sources[1]["jsonData"]["timeInterval"] == job["scrape_interval"] == f"{SCRAPE_INTERVAL_S:g}s"


# The rules of Grafana's dashboard-linter (github.com/grafana/dashboard-linter), which is not available as a package.

# Those of Grafana's units that panels have. Grafana accepts any other text, and shows it behind the value.
UNITS = {"none", "short", "string", "bool_yes_no", "percentunit", "bytes", "ops", "wps", "s", "dthms"}
WITHOUT_INSTANCE = "IACE / CI runs"  # what a Pushgateway shows has none, and its counters are pushed once
NAMED_BY_ALL = {("IACE / Fleet", "instance"), ("IACE / CI runs", "job")}  # any value would include other controllers
IN_BATCHES = {"Telemetry written", "Telemetry not written", "Backlog of the stores"}  # rates of 5 minutes


@EVERY_BOARD
def test_the_variables_follow_grafanas_rules(board):
    """Data sources have standard names; the jobs and instances to choose from are reloaded with the time range."""
    variables = {variable["name"]: variable for variable in board["templating"]["list"]}
    assert variables["runbooks"]["query"] == "/public/runbooks"  # where docker-compose.yml mounts them
    for name, variable in variables.items():
        if variable["type"] == "datasource":
            source = variable["query"]
            assert (name, variable["label"].lower()) == (f"{source}_datasource", f"{source} data source")
        elif variable["type"] == "query":
            assert variable["refresh"] == 2, name
            if is_prometheus(variable):
                series = re.fullmatch(r"label_values\((.+), \w+\)|query_result(.+)", variable["query"]["query"])
                assert selectors(series[1] or series[2])
    for name in {"job", "instance"} & variables.keys():
        chosen = variables[name]
        any_value = None if (board["title"], name) in NAMED_BY_ALL else ".+"
        assert (chosen["label"], chosen["multi"], chosen.get("allValue")) == (name.title(), True, any_value)
        assert chosen["datasource"]["uid"] == "${prometheus_datasource}"
    assert not board["editable"]


@EVERY_PANEL
def test_the_panels_follow_grafanas_rules(board, panel):
    """Each has a plain title, a description, a unit and data sources to choose; counters are shown as rates."""
    if panel["title"] not in {*KPI_LABELS.values(), "${kpi:text}"}:
        assert re.fullmatch(r"[A-Z][A-Za-z ,']+(\?|: \$\{signal:text\})?", panel["title"])
        assert not MODEL_TERMS.search(panel["title"])
    assert len(panel["description"]) >= 20
    targets = panel["targets"]
    assert [target["refId"] for target in targets] == list("ABCDEF"[: len(targets)]) != []
    sources = {source["datasource"]["uid"] for source in (panel, *targets)}
    assert sources <= {"${prometheus_datasource}", "${influxdb_datasource}"}
    unit = panel["fieldConfig"]["defaults"].get("unit", "")
    assert unit in UNITS or re.fullmatch(r"suffix: \S.*|suffix: /s", unit)
    # A bar is the difference between two samples, since `increase` extrapolates.
    has_bars = panel["fieldConfig"]["defaults"].get("custom", {}).get("drawStyle") == "bars"
    of_counters = "last_over_time" if has_bars else "rate|increase"
    for query in map(query_of, filter(is_prometheus, targets)):
        windows = set(re.findall(r"\[[^\]]+\]", query)) - {"[$__rate_interval]", "[$__range]"}
        assert windows <= (
            {"[5m]"} if panel["title"] in IN_BATCHES else {"[5m]", "[$__interval]"} if has_bars else set()
        )
        labels = {"job"} if board["title"] == WITHOUT_INSTANCE else {"job", "instance"}
        for selector in selectors(query):
            is_of_plant = (
                selector.name == "ALERTS_FOR_STATE"
            )  # the alert that all controllers are absent has no instance
            assert is_of_plant or labels <= {matcher.name for matcher in selector.matchers.matchers}
        if board["title"] != WITHOUT_INSTANCE:
            assert not re.search(
                r"\w+_total\b", re.sub(rf"({of_counters})\((\w+)\{{[^}}]*\}}\[| or 0 \* \w+", "", query)
            )


def test_every_panel_keeps_its_id():
    """Users' links name panels by id. Add a new panel to the file, and never give an id to another panel."""
    pinned = json.loads((ROOT / "tests" / "data" / "panel-ids.json").read_text(encoding="utf-8"))
    assert {
        board["uid"]: {str(panel["id"]): panel["title"] for panel in panels_of(board)} for board in BOARDS
    } == pinned
