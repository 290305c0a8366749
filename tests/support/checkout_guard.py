"""Keeps tests out of the checkout. tests/conftest.py imports the fixture and registers the guard.

Commands write to and remove from the current directory, even for a misspelt flag, and read its `iace.toml`. So tests
run in a scratch directory, and reach the project's files by `repository.ROOT`.
"""

import os
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import pytest

# Python and the tools keep their own files there.
IGNORED = frozenset({".git", ".venv", "__pycache__", ".pytest_cache", ".hypothesis", ".mypy_cache", ".ruff_cache"})


@pytest.fixture(scope="session", autouse=True)
def scratch_directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """The current directory of all tests and fixtures that choose none."""
    with chdir(tmp_path_factory.mktemp("cwd")):
        yield


class CheckoutGuard:
    """A plugin that names the files below `root` that were added, changed or removed during the session.

    That fails the session in CI. Elsewhere it is a warning, since a developer may edit files meanwhile.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        self._before = self._files()
        self._touched: list[str] = []

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        """Compare the files with those at the start."""
        self._touched = sorted({name for name, _ in self._before.items() ^ self._files().items()})
        if self._touched and os.environ.get("CI") and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        """Print the files."""
        for name in self._touched:
            terminalreporter.write_line(f"the checkout was changed during the tests: {name}", red=True)

    def _files(self) -> dict[str, tuple[int, int]]:
        """The size and time of change of each file."""
        files = {}
        for directory, folders, names in os.walk(self._root):
            folders[:] = [folder for folder in folders if folder not in IGNORED]
            for path in (Path(directory, name) for name in names):
                status = path.lstat()
                files[str(path.relative_to(self._root))] = status.st_size, status.st_mtime_ns
        return files
