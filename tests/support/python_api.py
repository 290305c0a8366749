"""Describes the public Python API, and compares a release's description with today's code.

At each release, `python tests/support/python_api.py RELEASE` adds its description to `tests/data/python-api.json`.
"""

import importlib
import inspect
import json
import pkgutil
import sys
from enum import Enum
from pathlib import Path

PACKAGES = ("metrics.anomaly", "metrics.haru")
FILE = Path(__file__).parents[1] / "data" / "python-api.json"


def public_api():
    """The description of each class and function, by its path."""
    modules = [
        importlib.import_module(module.name)
        for package in PACKAGES
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__, f"{package}.")
    ]
    return {
        f"{module.__name__}.{name}": describe(value)
        for module in modules
        for name, value in vars(module).items()
        if not name.startswith("_") and callable(value) and getattr(value, "__module__", "") == module.__name__
    }


def describe(value):
    """The members of a class or function, each with its parameters, its number in an enum, or "". "()" is its call."""
    if not inspect.isclass(value):
        return {"()": _parameters(value)}
    if issubclass(value, Enum):
        return {member.name: member.value for member in value}
    members = {} if getattr(value, "_is_protocol", False) else {"()": _parameters(value)}
    for name in dir(value):
        if not name.startswith("_") and not any(hasattr(base, name) for base in (tuple, Exception)):
            member = getattr(value, name)
            members[name] = _parameters(member) if inspect.isroutine(member) else ""
    return members


def differences(released, value):
    """What a program that was written for the description `released` cannot do with `value`."""
    if inspect.isclass(value) and issubclass(value, Enum):
        return [f"{name} is not {number}" for name, number in released.items() if describe(value).get(name) != number]
    problems = []
    for name, parameters in released.items():
        if name != "()" and not hasattr(value, name):
            problems.append(f"{name} is gone")
        elif parameters != "":
            member = value if name == "()" else getattr(value, name)
            if not any(_accepts(form, parameters) for form in _forms(member)):
                problems.append(f"{name} does not accept {parameters}")
    return problems


def _parameters(function):
    return _forms(function)[0]


def _forms(member):
    """The ways to call a class or function: today's first, then that of an earlier release if it differs."""
    function = vars(member).get("__init__") if inspect.isclass(member) else member
    forms = [_listed(signature) for signature in getattr(function, "signatures", ())]
    forms = [form[1:] for form in forms] if inspect.isclass(member) else forms
    return forms or [_listed(inspect.signature(member))]


def _listed(signature):
    """Each parameter as `name`, `/name` (by position only) or `*name` (by keyword only), with `=` and its default."""
    marks = {inspect.Parameter.POSITIONAL_ONLY: "/", inspect.Parameter.KEYWORD_ONLY: "*"}
    return [marks.get(own.kind, "") + own.name + _default(own.default) for own in signature.parameters.values()]


def _default(value):
    if value is inspect.Parameter.empty:
        return ""
    return f"={value!r}" if type(value) in (bool, int, float, str, tuple) else "="


def _accepts(current, released):
    """Whether every call that fits the released parameters means the same with the current ones."""
    defaults = {own.lstrip("/*").partition("=")[0]: own.partition("=")[1:] for own in current}
    positional = [own.partition("=")[0] for own in current if not own.startswith("*")]
    passed = set()
    for position, parameter in enumerate(released):
        name, optional, default = parameter.partition("=")
        if name.startswith("*"):
            today = name[1:] if name[1:] in defaults and f"/{name[1:]}" not in positional else None
        elif position < len(positional) and (name.startswith("/") or positional[position] == name):
            today = positional[position].lstrip("/")
        else:
            today = None
        if today is None or (optional and not defaults[today][0]) or (default and defaults[today][1] != default):
            return False
        passed.add(today)
    return all(name in passed or optional for name, (optional, _) in defaults.items())


if __name__ == "__main__":
    releases = json.loads(FILE.read_text(encoding="utf-8")) if FILE.exists() else {}
    releases[sys.argv[1]] = public_api()
    blocks = [
        f'"{release}": {{\n' + ",\n".join(f' "{path}": {json.dumps(own)}' for path, own in api.items()) + "\n}"
        for release, api in releases.items()
    ]
    FILE.write_text("{" + ",\n".join(blocks) + "}\n", encoding="utf-8")
