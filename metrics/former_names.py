"""Serves the import paths of earlier releases, as listed in `former_names.json`.

A module that has moved can still be imported by its old path, and so can a renamed class or function. Either way a
DeprecationWarning names the new path. That also holds for a package that has taken an old module's name. An internal
class or function without a successor has an empty path: it can be imported, and raises an error when it is called.

The decorators keep the arguments and fields of the public API working (docs/api.md).
"""

import inspect
import json
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import cache, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from pkgutil import resolve_name
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any, NoReturn, ParamSpec, TypeVar, cast

if TYPE_CHECKING:
    from importlib.abc import Loader

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")
_Class = TypeVar("_Class", bound=type)


@cache
def moved() -> Mapping[str, str]:
    """The new path of each module, class or function that has moved, by its old path; "" if it was removed."""
    paths: dict[str, str] = json.loads(Path(__file__).with_suffix(".json").read_text(encoding="utf-8"))
    return paths


def _new_path(module: str) -> str:
    """Where a former module is today; "" if it has not moved. The `__main__` of a package has moved with it."""
    package, _, name = module.rpartition(".")
    if name == "__main__" and module not in moved() and (new_package := moved().get(package)):
        return f"{new_package}.__main__"
    return moved().get(module, "")


class _Module(SourceFileLoader):
    """Loads a module of today, which also serves its renamed members under their former names."""

    def exec_module(self, module: ModuleType) -> None:
        """Run the module."""
        vars(module)["__getattr__"] = former_member(module.__name__)
        super().exec_module(module)


class _FormerNames:
    """Import finder for our modules, also at their former paths."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec if `fullname` is the path or a former path of one of our modules."""
        if fullname.partition(".")[0] not in ("controller", "metrics", "qecs", "state"):
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        if spec and spec.origin:  # a folder without a module, which an update has left, has none
            if isinstance(spec.loader, SourceFileLoader):
                spec.loader = _Module(fullname, spec.loader.path)
            return spec
        new = _new_path(fullname)
        if not new:
            return None
        is_package = any(old.startswith(f"{fullname}.") for old in moved())
        return ModuleSpec(fullname, cast("Loader", self), origin=new, is_package=is_package)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        """Return a placeholder for the moved module, which looks names up at the new path."""
        placeholder = ModuleType(spec.name, f"This module has moved to {spec.origin}.")
        vars(placeholder)["__getattr__"] = former_member(spec.name)
        return placeholder

    def exec_module(self, module: ModuleType) -> None:
        """Warn that the path is deprecated."""
        new = _new_path(module.__name__)
        names = vars(import_module(new))  # if it cannot be imported, fail here
        vars(module)["__all__"] = [name for name in names if not name.startswith("_")]
        _warn(module.__name__, new, stacklevel=3)

    def get_code(self, fullname: str) -> CodeType:
        """Return the code that `python -m` runs for a former path: it runs the module at its new one."""
        new = _new_path(fullname)
        source = f"from runpy import run_module; run_module({new!r}, run_name='__main__', alter_sys=True)"
        return compile(source, new, "exec")


def install() -> None:
    """Make the former names importable; existing modules take precedence."""
    if not any(isinstance(finder, _FormerNames) for finder in sys.meta_path):
        sys.meta_path.insert(0, _FormerNames())


def former_member(module: str) -> Callable[[str], object]:
    """Return the `__getattr__` of a module that serves names which have moved elsewhere or were renamed."""

    def find(name: str) -> object:
        old = f"{module}.{name}"
        # Some modules have not moved, and only a name in them has changed.
        new = moved().get(old, f"{_new_path(module) or module}.{name}")
        unknown = AttributeError(f"module {module!r} has no attribute {name!r}")
        if name.startswith("__") or new == old:
            raise unknown
        if not new:
            warnings.warn(f"{old} was internal, and has been removed", DeprecationWarning, stacklevel=2)
            return _removed(module, name)
        try:
            member: object = resolve_name(new)
        except (AttributeError, ImportError):
            raise unknown from None
        _warn(old, new, stacklevel=3)
        return member

    return find


@cache
def _removed(module: str, name: str) -> type:
    """A class in place of a removed name, so that a program which only imports it still starts."""

    def refuse(*_arguments: object, **_keywords: object) -> NoReturn:
        raise ImportError(f"{module}.{name} was internal, and has been removed: docs/api.md lists the public API")

    bases = (Exception,) if name.endswith("Error") else ()  # an `except` may name it
    return type(name, bases, {"__module__": module, "__new__": refuse, "__doc__": "Removed."})


def former_method(new: str) -> property:
    """Return a property that serves the method `new` under its former name."""

    def find(instance: object) -> object:
        kind = type(instance).__name__
        warnings.warn(f"a method of {kind} has another name: call {new}", DeprecationWarning, stacklevel=2)
        return getattr(instance, new)

    return property(find, doc=f"The former name of `{new}`.")


def former_call(
    former: Callable[..., object],
) -> Callable[[Callable[_Arguments, _Result]], Callable[_Arguments, _Result]]:
    """Decorate a function, so that a call with a keyword that only `former` has goes to `former`."""

    def decorate(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        current, earlier = inspect.signature(function), inspect.signature(former)
        outdated = [name for name in earlier.parameters if name not in current.parameters]

        @wraps(function)
        def call(*arguments: _Arguments.args, **keywords: _Arguments.kwargs) -> _Result:
            if not keywords or keywords.keys().isdisjoint(outdated):
                return function(*arguments, **keywords)
            message = f"{function.__qualname__} has other arguments: pass {', '.join(current.parameters)}"
            warnings.warn(message, DeprecationWarning, stacklevel=2)
            return cast("_Result", former(*arguments, **keywords))

        # `inspect.signature` shows every argument that is accepted; `signatures` has the two ways to combine them.
        accepted = [
            *(
                parameter.replace(default=... if parameter.default is parameter.empty else parameter.default)
                for parameter in current.parameters.values()
            ),
            *(inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=...) for name in outdated),
        ]
        vars(call).update(__signature__=current.replace(parameters=accepted), signatures=(current, earlier))
        return call

    return decorate


def former_arguments(**new_names: str) -> Callable[[Callable[_Arguments, _Result]], Callable[_Arguments, _Result]]:
    """Decorate a function, so that it accepts renamed arguments by their former names: `old="new"`."""

    def decorate(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        def former(*arguments: Any, **keywords: Any) -> _Result:  # noqa: ANN401 - those of any function
            return function(*arguments, **{new_names.get(name, name): value for name, value in keywords.items()})

        signature, old_names = inspect.signature(function), {new: old for old, new in new_names.items()}
        parameters = [
            parameter.replace(name=old_names.get(name, name)) for name, parameter in signature.parameters.items()
        ]
        vars(former)["__signature__"] = signature.replace(parameters=parameters)
        return former_call(former)(function)

    return decorate


def former_fields(**new_names: str) -> Callable[[_Class], _Class]:
    """Decorate a dataclass, so that renamed fields can be passed and read by their former names: `old="new"`."""

    def decorate(kind: _Class) -> _Class:
        members = {old: former_method(new) for old, new in new_names.items()}
        for name, member in {"__init__": former_arguments(**new_names)(vars(kind)["__init__"]), **members}.items():
            setattr(kind, name, member)
        return kind

    return decorate


def _warn(old: str, new: str, *, stacklevel: int) -> None:
    warnings.warn(f"{old} has moved: import {new}", DeprecationWarning, stacklevel=stacklevel)
