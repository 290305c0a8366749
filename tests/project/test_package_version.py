"""Every later commit has a higher version, in whatever form its source arrives."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from itertools import pairwise

import pytest
from packaging.version import Version

from testbed.repository import ROOT, SERIES, unpack

SCRIPT = "deploy/package_version.py"
NOON_S = 1_798_632_000  # 2026-12-30T12:00:00Z

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")


def git(directory, *arguments, at_s=NOON_S):
    identity = ("-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    environment["GIT_COMMITTER_DATE"] = f"{at_s} +0200"
    subprocess.run(["git", *identity, *arguments], cwd=directory, env=environment, check=True, capture_output=True)


def version_of(directory, **variables):
    command = [sys.executable, "-S", directory / SCRIPT]
    return subprocess.check_output(command, env={"PATH": os.environ["PATH"], **variables}, text=True).strip()


def commit(directory, at_s):
    git(directory, "commit", "--allow-empty", "-m", "x", at_s=at_s)
    return version_of(directory)


@pytest.fixture
def checkout(tmp_path):
    """A repository with our build settings, whose only commit is from noon."""
    directory = tmp_path / "checkout"
    for name in (
        SCRIPT,
        ".gitattributes",
        "pyproject.toml",
        "README.md",
        "LICENSE",
        "controller/cli.py",
    ):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, directory / name)
    build = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["hatch"]["build"]
    for name in build["targets"]["wheel"]["force-include"]:  # the build only needs them to exist
        (directory / name).parent.mkdir(exist_ok=True)
        (directory / name).touch()
    # This tree may itself come from an archive.
    script = directory / SCRIPT
    script.write_text(re.sub(r'(?m)^ARCHIVED = ".*?"', 'ARCHIVED = "$Format:%ct %H$"', script.read_text()))
    git(directory, "init")
    git(directory, "add", ".")
    commit(directory, NOON_S)
    return directory


def test_every_commit_is_newer_than_its_parent(checkout):
    """That holds for commits of the same second and for a clock that was set back, for pip and for dpkg."""
    versions = [
        "2.0.0",
        version_of(checkout),
        *(commit(checkout, NOON_S + after_s) for after_s in (0, 0, -60, 1, 86_400)),
    ]
    assert re.fullmatch(rf"{SERIES}\.20261230120000\+g[0-9a-f]{{8}}", versions[1])
    for older, newer in pairwise(versions):
        assert Version(older).release < Version(newer).release
        if shutil.which("dpkg"):
            subprocess.run(["dpkg", "--compare-versions", older, "lt", newer], check=True)


def test_a_shallow_clone_and_an_archive_have_the_version_of_their_commit(checkout, tmp_path):
    """An archive that is unpacked in another repository does not take that one's version."""
    expected = commit(checkout, NOON_S + 60)
    git(tmp_path, "clone", "--depth", "1", checkout.as_uri(), "shallow")
    git(checkout, "archive", "--prefix", "archive/", "--output", tmp_path / "source.tar", "HEAD")
    unpack(tmp_path / "source.tar", checkout)
    commit(checkout, NOON_S + 120)
    assert version_of(tmp_path / "shallow") == version_of(checkout / "archive") == expected


def test_uncommitted_changes_are_marked(checkout):
    """They install over the commit itself."""
    committed = version_of(checkout)
    (checkout / "README.md").write_text("changed")
    assert version_of(checkout) == f"{committed}.dirty"


def test_a_plain_copy_is_dated_by_its_newest_file(checkout):
    """So is a checkout on a machine without git. A variable overrides that, as in the build of the image."""
    os.utime(checkout / "pyproject.toml", (0, NOON_S))
    os.utime(checkout / "controller/cli.py", (0, NOON_S + 61))
    expected = f"{SERIES}.20261230120101+copy"
    assert version_of(checkout, PATH="") == expected
    shutil.rmtree(checkout / ".git")
    assert version_of(checkout) == expected
    assert version_of(checkout, BUILD_IACE_VERSION="2.9.1") == "2.9.1"


@pytest.mark.proof
def test_a_wheel_from_an_sdist_has_the_version_of_the_commit(checkout, tmp_path):
    """`build` makes the sdist first, and the wheel from that."""
    command = [sys.executable, "-m", "build", "--no-isolation", "--outdir", tmp_path / "dist", checkout]
    subprocess.run(command, check=True, capture_output=True)
    name = f"iace-{version_of(checkout)}"
    assert {path.name for path in (tmp_path / "dist").iterdir()} == {f"{name}.tar.gz", f"{name}-py3-none-any.whl"}


def test_the_changelog_begins_with_this_series():
    """A new series needs its section."""
    assert re.search(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"), re.MULTILINE)[1] == SERIES
