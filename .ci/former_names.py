"""Writes `metrics/former_names.json`: where the modules, classes and functions of earlier releases are today.

    python .ci/former_names.py [OLD=NEW ...]

Run it after code has moved. A name that was changed as well needs its old and new path once, such as
`state.governor.Obey=state.governor.Decide`. The new path must be the same thing, never its nearest relative. An
internal name that was removed gets an empty one (`state.governor.Obey=`); a public one moves to `metrics/former/`.
The names of the releases are in `tests/data/released`.
"""

from __future__ import annotations

import ast
import json
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TABLE = ROOT / "metrics" / "former_names.json"
RELEASES = ROOT / "tests" / "data" / "released"
PACKAGES = ("controller", "metrics", "qecs", "state")


def main() -> int:
    """Update the table; returns 1 if a name cannot be found, or the names of the releases are missing."""
    released = _released_names()
    if not released:
        print(f"expected the names of earlier releases in {RELEASES}/*/names.json; the table is unchanged")
        return 1
    renamed = dict(argument.split("=") for argument in sys.argv[1:])
    defined, available = _current_names()
    table: dict[str, str] = json.loads(TABLE.read_text(encoding="utf-8")) | renamed
    table |= {old: renamed[new] for old, new in table.items() if new in renamed}
    written: dict[str, str] = {}
    missing = []
    for module, names in sorted(released.items()):
        homes = {}
        for name in sorted(names - available.get(module, set())):
            if f"{module}.{name}" in available:  # a module has this name today
                continue
            home = _find(module, name, table, defined, available)
            if home is None:
                missing.append(f"{module}.{name}")
            else:
                homes[name] = home
        if module in available:
            written |= {f"{module}.{name}": home for name, home in homes.items()}
        elif home_counts := Counter(part for home in homes.values() if (part := home.rpartition(".")[0]) in available):
            listed_home = table.get(module, "")
            main_home = written[module] = listed_home if listed_home in available else home_counts.most_common(1)[0][0]
            written |= {f"{module}.{name}": home for name, home in homes.items() if home != f"{main_home}.{name}"}
        else:
            target = table.get(module, module.rpartition(".")[0])  # which may have moved since; else its package
            written[module] = target if target in available else table.get(target, target)
            written |= {f"{module}.{name}": home for name, home in homes.items()}
    for package in sorted({old.rpartition(".")[0] for old in written if old.count(".")} - available.keys()):
        written.setdefault(package, table.get(package, written[min(old for old in written if old.startswith(package))]))
    TABLE.write_text(json.dumps(dict(sorted(written.items())), indent=1) + "\n", encoding="utf-8")
    for line in missing:
        print(f"not found: {line}")
    return int(bool(missing))


def _released_names() -> Mapping[str, set[str]]:
    """The public names of each module in any release."""
    names: dict[str, set[str]] = defaultdict(set)
    for file in RELEASES.glob("*/names.json"):
        for module, members in json.loads(file.read_text(encoding="utf-8")).items():
            names[module] |= set(members)
    return names


def _current_names() -> tuple[Mapping[str, set[str]], Mapping[str, set[str]]]:
    """The modules that define each name, and the names that each module has, imported ones included."""
    defined: dict[str, set[str]] = defaultdict(set)
    available: dict[str, set[str]] = {}
    for path in (file for package in PACKAGES for file in (ROOT / package).rglob("*.py")):
        module = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        tree = ast.parse(path.read_text(encoding="utf-8"))
        defined_names = set(_bound_names(tree.body, imported=False))
        available[module] = defined_names | set(_bound_names(tree.body, imported=True))
        for name in () if module.startswith("metrics.former.") else defined_names:
            defined[name].add(module)
    return defined, available


def _bound_names(statements: Iterable[ast.stmt], *, imported: bool) -> Iterable[str]:
    """The names that these statements define, or import."""
    for node in statements:
        match node:
            case ast.FunctionDef() | ast.ClassDef() if not imported:
                yield node.name
            case ast.Assign(targets=targets) if not imported:
                yield from (name.id for target in targets for name in ast.walk(target) if isinstance(name, ast.Name))
            case ast.AnnAssign(target=ast.Name(name)) if not imported:
                yield name
            case ast.Import() | ast.ImportFrom() if imported:
                yield from ((alias.asname or alias.name).partition(".")[0] for alias in node.names)
            case ast.If() | ast.Try():
                yield from _bound_names([*node.body, *node.orelse], imported=imported)


def _find(
    module: str,
    name: str,
    table: Mapping[str, str],
    defined: Mapping[str, set[str]],
    available: Mapping[str, set[str]],
) -> str | None:
    """Today's path of a released name: by the table, where "" means removed, or else at its only definition."""
    path = f"{module}.{name}"
    for _ in range(len(table)):  # follow the renames of earlier releases
        if table.get(path) == "":
            return ""
        home, _, last = path.rpartition(".")
        new = table.get(path) or (
            f"{table[home]}.{last}" if home in table and last not in available.get(home, ()) else path
        )
        if new == path:
            break
        path = new
    home, _, last = path.rpartition(".")
    package, _, owner = home.rpartition(".")  # for a function that is a method now
    if last in available.get(home, ()) or owner in available.get(package, ()) or path in available:
        return path
    modules = defined.get(last, set())
    return f"{min(modules)}.{last}" if len(modules) == 1 else None


if __name__ == "__main__":
    sys.exit(main())
