"""All names that could be imported from an earlier release can still be imported."""

import importlib
import json
import subprocess
import sys
from pkgutil import resolve_name
from types import ModuleType

import pytest
from pydantic import BaseModel

from metrics import former_names
from metrics.former_names import former_method
from testbed.repository import RELEASED

RELEASES = sorted(path.parent.name for path in RELEASED.glob("*/names.json"))
for package in ("controller.loop", "controller.loop.plants", "state.nodes"):
    importlib.import_module(package)  # which registers the former names of its modules
MOVED = {old: new for old, new in former_names.moved().items() if new}


def _is_own_name(module, name):
    return not name.startswith("_") and not isinstance(vars(module)[name], ModuleType)


def test_what_has_moved_is_found_by_its_old_path():
    """Every old path in the table returns the object at its new path, with a deprecation warning."""
    for old, new in MOVED.items():
        if isinstance(module := resolve_name(new), ModuleType):  # one name in it is enough
            public = next((name for name in vars(module) if _is_own_name(module, name)), None)
            if public is None:  # a package that only holds modules
                continue
            old, new = f"{old}.{public}", f"{new}.{public}"  # noqa: PLW2901 - the same for both kinds
        module, _, name = old.rpartition(".")
        with pytest.warns(DeprecationWarning, match="has moved") as warnings_raised:
            current = getattr(importlib.import_module(module), name)
        assert current == resolve_name(new)
        assert f"{old} has moved: import {new}" in [str(item.message) for item in warnings_raised]


def test_every_public_name_of_a_release_can_be_imported():
    """Programs written for an earlier release can import every module, class and function from its old path."""
    assert RELEASES
    code = """
import importlib, json, pathlib, sys, warnings
warnings.simplefilter("ignore", DeprecationWarning)
gone = []
for module, members in (row for path in sys.argv[1:] for row in json.loads(pathlib.Path(path).read_text()).items()):
    try:
        there = importlib.import_module(module)
        gone += [f"{module}.{name}" for name in members if not hasattr(there, name)]
    except ImportError as error:
        gone.append(f"{module}: {error}")
print(*gone, sep="\\n", end="")
"""
    command = [sys.executable, "-c", code, *(RELEASED / release / "names.json" for release in RELEASES)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert (result.stdout, result.returncode) == ("", 0), result.stderr


def test_a_removed_name_leads_to_nothing_else():
    """An internal class or function without a successor can be imported, keeps its name, and refuses to be used."""
    removed = [old.rpartition(".") for old, new in former_names.moved().items() if not new]
    assert removed
    assert [module for module, _, _ in removed if module.startswith(("metrics.haru", "metrics.anomaly."))] == []
    for module, _, name in removed:
        with pytest.warns(DeprecationWarning, match="has been removed|has moved"):
            member = getattr(importlib.import_module(module), name)
        assert (member.__module__, member.__name__) == (module, name)
        with pytest.raises(ImportError, match="has been removed"):
            member()


def test_no_former_class_leads_to_a_function():
    """The case of a name tells what it was; a module's path has no such rule."""
    paths = {old: new for old, new in MOVED.items() if not isinstance(resolve_name(new), ModuleType)}
    starts_upper = {path: path.rpartition(".")[2].lstrip("_")[0].isupper() for pair in paths.items() for path in pair}
    assert {old: new for old, new in paths.items() if starts_upper[old] != starts_upper[new]} == {}


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_the_former_models_of_answers_are_still_models():
    """They validate an answer, and have its fields as attributes, with their former defaults."""
    models = importlib.import_module("controller.views.api.models")
    names = json.loads((RELEASED / "75d583df" / "names.json").read_text(encoding="utf-8"))[models.__name__]
    assert [name for name in names if name[0].isupper() and not issubclass(getattr(models, name), BaseModel)] == []
    error = models.Error.model_validate_json('{"status": "error", "message": "no such node"}')
    assert (error.message, error.problems, error.model_dump()["repeated"]) == ("no such node", [], False)
    assert models.CommandAnswer(status="success", text="done", repeated=False, seq=1, hash="ab").status == "success"


def test_an_old_path_can_be_run():
    """`python -m` with the old path of a module runs that module."""
    command = [sys.executable, "-W", "ignore", "-m", "controller.config_reference"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert result.stdout.startswith("#"), result.stderr


def test_what_never_was_is_no_attribute():
    """A misspelt name ends in the usual error, also where a package has taken an old module's name."""
    for module in map(importlib.import_module, ("controller.config", "controller.loop")):
        with pytest.raises(AttributeError, match="has no attribute 'nowhere'"):
            module.nowhere  # noqa: B018 - it is the look-up that fails


def test_a_renamed_method_can_be_called_by_its_old_name():
    """An old method name calls the new method, with a warning that names it."""

    class Loop:
        def decide(self, action):
            return f"decided on {action}"

        obey = former_method("decide")

    with pytest.warns(DeprecationWarning, match="a method of Loop has another name: call decide"):
        assert Loop().obey("a stimulus") == "decided on a stimulus"
