"""Every stored format has the version that the manual names, and newer data is refused and left as it is."""

import json
import sqlite3
from contextlib import closing

import numpy as np
import pytest

from controller.balancers.haproxy.variables import SavedNotes
from controller.cluster.left_trial import TrialProcess
from controller.commands import release
from controller.config.loader import load
from controller.config.settings import Config
from controller.fleet.readmission import ReadmissionProcess
from controller.proposals import builder
from controller.runtime.format_version import NewerFormatError
from controller.runtime.leadership.journal_access import note_place, shared_place
from controller.runtime.readmission_process import RELEASED, overwrite
from controller.sources.usual_store import UsualStore
from controller.views.api.tokens import OWNER_FILE, Role, TokenFile, owner_token
from metrics.errors import IaceError
from metrics.fleet.usual.service import ServiceMemory
from metrics.observation import Activity, Count
from metrics.store import recent
from metrics.store.activity_store import ActivityStore
from metrics.store.spool import Outbox
from metrics.store.sqlite import SqliteStore
from state.journal.journal import Journal
from state.journal.records import DurableState
from state.machine.state_machine import PhaseMachine
from testbed.repository import ROOT


def documented(name):
    """The version in the row of docs/reference/formats.md that names this file."""
    section = (ROOT / "docs" / "reference" / "formats.md").read_text(encoding="utf-8").partition("## Versions")[2]
    (row,) = (line.split("|") for line in section.splitlines() if line.startswith("|") and f"`{name}`" in line)
    return int(row[2])


def save_weights(path):
    notes = SavedNotes()
    notes.keep_in(path)
    notes.save("shop/s1", "1/50")


def start_controller(path):
    config = path.with_name("iace.toml")
    config.write_text(
        f'[plant]\nkind = "fleet"\n[fleet.actuator]\nkind = "haproxy"\nsockets = ["{path}.sock"]\nbackend = "shop"'
    )
    ReadmissionProcess(load(config), path, command="iace release --all", holder="us").close()


def open_trial(path):
    process = TrialProcess(Config(), path, name="us", command="iace release")
    process.update(DurableState(PhaseMachine(daemon=True)))
    process.close()


WRITERS = {
    "trial.json": open_trial,
    "weights-*.json": save_weights,
    "balancer.json": start_controller,
    "tokens.json": lambda path: TokenFile(path).create(f"ops{path.exists():d}", Role.OPERATOR),
    "shared-journal.json": lambda path: note_place(path.with_name("journal.db"), ("postgresql:///iace", "shop", 1.0)),
}


def make_newer(path):
    document = json.loads(path.read_bytes())
    path.write_text(json.dumps(document | {"schema_version": document["schema_version"] + 1}))
    return path.read_bytes()


@pytest.mark.parametrize("name", WRITERS)
def test_a_newer_document_is_not_overwritten(name, tmp_path):
    """A file is written with its documented version; one with the next version is refused with the remedy."""
    path = tmp_path / name
    WRITERS[name](path)
    assert json.loads(path.read_bytes())["schema_version"] == documented(name)
    content = make_newer(path)
    with pytest.raises(NewerFormatError, match="use a newer IACE"):
        WRITERS[name](path)
    assert path.read_bytes() == content


def test_readers_refuse_newer_documents(tmp_path):
    """The address of a journal, a proposal, the owner's token and the balancer are not guessed from a newer format."""
    (tmp_path / "govern").mkdir()
    TokenFile(tmp_path / "tokens.json").admit_owner(1234)
    assert owner_token(str(tmp_path / OWNER_FILE), 1234)
    assert json.loads((tmp_path / OWNER_FILE).read_bytes())["schema_version"] == documented(OWNER_FILE)
    (tmp_path / "p.json").write_text(json.dumps({"id": "p", "schema_version": documented("proposals/<id>.json")}))
    assert builder.load(tmp_path / "p.json")["schema_version"] == builder.SCHEMA_VERSION
    WRITERS["shared-journal.json"](tmp_path / "shared-journal.json")
    start_controller(tmp_path / "govern" / "balancer.json")
    for path in tmp_path.rglob("*.json"):
        make_newer(path)
    assert owner_token(str(tmp_path / OWNER_FILE), 1234) is None
    assert "use a newer IACE" in release.still_drained(tmp_path)[0]
    with pytest.raises(NewerFormatError):
        builder.load(tmp_path / "p.json")
    with pytest.raises(NewerFormatError):
        shared_place(tmp_path / "journal.db")


def test_the_balancers_file_is_json_after_a_release(tmp_path):
    """The next controller takes it over."""
    path = tmp_path / "balancer.json"
    start_controller(path)
    with path.open("r+b") as file:
        overwrite(file.fileno(), RELEASED)
    assert json.loads(path.read_bytes()) == {"released": True, "schema_version": documented("balancer.json")}
    start_controller(path)
    assert json.loads(path.read_bytes())["schema_version"] == documented("balancer.json")
    assert json.loads(path.read_bytes())["kind"] == "haproxy"


def test_the_journal_has_its_documented_version(tmp_path):
    """A new journal is refused by releases that do not know today's events."""
    with closing(Journal(tmp_path / "journal.db")) as journal:
        assert journal.noted("schema_version") == str(documented("journal.db"))


def record_counters(path):
    store = ActivityStore(path, 3600.0)
    if path.exists():
        list(store.read(0.0, 9.0))  # a backtest only reads
    else:
        store.write([Activity(1.0, 1.0, ("s1",), np.ones((len(Count), 1), np.float32))])


def remember_usual(path):
    store = UsualStore(path, "balancer")
    store.write(store.read() | {"shop": ServiceMemory()}, 0.0)


DATABASES = {
    "queue.db": lambda path: Outbox(path.parents[1], lambda _: ()).close(),
    "servers.db": record_counters,
    "telemetry.db": lambda path: SqliteStore(path).close(),
    "usual.db": remember_usual,
}


@pytest.mark.parametrize("name", DATABASES)
def test_a_newer_database_is_refused(name, tmp_path):
    """A database is created with its documented version; one with the next version is not changed."""
    path = tmp_path / "spool" / name
    path.parent.mkdir()
    DATABASES[name](path)
    with closing(sqlite3.connect(path)) as database:
        assert database.execute("PRAGMA user_version").fetchone() == (documented(name),)
        newest = recent.SCHEMA_GATHERING if name == "telemetry.db" else documented(name)
        database.execute(f"PRAGMA user_version = {newest + 1}")
    content = path.read_bytes()
    with pytest.raises(IaceError, match="written by a newer version"):
        DATABASES[name](path)
    assert path.read_bytes() == content
