"""Keeps results between runs and checkouts. Their keys follow from the code that made them, so none gets outdated."""

import ast
import hashlib
import os
import pickle
import sys
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Executor, as_completed
from pathlib import Path

import numpy as np

from testbed.repository import ROOT

DEFAULT_FOLDER = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "iace-scoreboard")


def cached_map[Input, Result](
    function: Callable[[Input], Result], inputs: Sequence[Input], folder: Path, pool: Executor
) -> list[Result]:
    """The function's result for each input. The pool computes those that the folder lacks, and each is kept at once."""
    return begin_cached_map(function, inputs, folder, pool)()


def begin_cached_map[Input, Result](
    function: Callable[[Input], Result], inputs: Sequence[Input], folder: Path, pool: Executor
) -> Callable[[], list[Result]]:
    """Give the pool the work of `cached_map`, and return a function that waits for the results."""
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / f"{digest([repr(argument).encode()])}.pickle" for argument in inputs]
    missing = [(argument, file) for argument, file in zip(inputs, files, strict=True) if not file.exists()]
    futures = [pool.submit(_compute, function, argument, file) for argument, file in missing]

    def results() -> list[Result]:
        for future in as_completed(futures):
            future.result()
            print(end=".", file=sys.stderr, flush=True)  # noqa: T201 - progress, for people and for the gate
        return [pickle.loads(file.read_bytes()) for file in files]  # noqa: S301 - written by `_compute`

    return results


def code_digest(modules: Iterable[str], root: Path = ROOT / "testbed") -> str:
    """A hash of these modules and of numpy's version. Comments, docstrings and formatting do not change it."""
    trees = [ast.parse((root / f"{module}.py").read_bytes()) for module in modules]
    for node in (node for tree in trees for node in ast.walk(tree)):
        if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef) and ast.get_docstring(node):
            del node.body[0]
    return digest([np.__version__.encode(), *(ast.dump(tree).encode() for tree in trees)])


def digest(parts: Iterable[bytes]) -> str:
    """A hash that is short enough for the name of a file."""
    return hashlib.sha256(b"\0".join(parts)).hexdigest()[:16]


def _compute[Input](function: Callable[[Input], object], argument: Input, file: Path) -> None:
    unfinished = file.with_suffix(f".{os.getpid()}")
    unfinished.write_bytes(pickle.dumps(function(argument)))
    unfinished.replace(file)
