"""Fetches what single slow tests need when they first run, and keeps it in the user's cache.

Debian's packages come from the mirror that this machine uses. They are only unpacked, so nothing is installed.
"""

import fcntl
import hashlib
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from testbed.real.real_servers import need
from testbed.repository import ROOT

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "iace-ci"
KEYRING = "/usr/share/keyrings/debian-archive-keyring.gpg"


def run(*command, **options):
    """Return what a command prints; if it fails, the error has the end of its output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL, **options)
    assert done.returncode == 0, f"{' '.join(map(str, command))}:\n{done.stdout[-2000:]}{done.stderr[-2000:]}"
    return done.stdout


def cached(name, version, fill):
    """Return a folder that `fill(folder)` has filled once for this `version`, which is any text."""
    folder = CACHE / f"{name}-{hashlib.sha256(version.encode()).hexdigest()[:12]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            unfinished = folder.with_suffix(".unfinished")
            shutil.rmtree(unfinished, ignore_errors=True)
            unfinished.mkdir()
            fill(unfinished)
            unfinished.rename(folder)
    return folder


def debian_files(name, suites, packages, dependencies=".*"):
    """Return a folder with the files of the newest `packages` in these suites, and of the matching dependencies."""
    need("apt-get", "dpkg-deb")

    def unpack(folder):
        with tempfile.TemporaryDirectory() as state:
            apt = _apt_command(Path(state), suites, packages)
            run(*apt, "update")
            plan = run(*apt, "install", "--simulate", "--no-install-recommends", *packages)
            versions = dict(re.findall(r"^Inst (\S+) \((\S+)", plan, re.MULTILINE))
            needed_packages = [
                package for package in versions if package in packages or re.fullmatch(dependencies, package)
            ]
            run(*apt, "download", *(f"{package}={versions[package]}" for package in needed_packages), cwd=state)
            for archive in Path(state).glob("*.deb"):
                run("dpkg-deb", "--extract", archive, folder)

    return cached(name, repr((suites, packages, dependencies)), unpack)


def stack_prometheus(program="prometheus"):
    """Return the path of `prometheus` or `promtool` in the major version that docker-compose.yml has."""
    path = debian_files("prometheus", ("unstable",), ("prometheus", "promtool"), "libc6") / "usr" / "bin" / program
    major = re.search(r"prom/prometheus:v(\d+)", (ROOT / "docker-compose.yml").read_text(encoding="utf-8"))[1]
    assert f"version {major}." in run(path, "--version"), f"expected Prometheus {major}: choose another suite of Debian"
    return str(path)


def _apt_command(state, suites, preferred):
    """Return an apt-get that keeps its files in `state`, and takes the `preferred` packages even from experimental."""
    sources = run("apt-get", "indextargets", "--no-release-info", "--format", "$(REPO_URI)").split()
    mirrors = [source for source in sources if source.endswith("/debian/")]
    assert mirrors, f"expected a mirror of Debian among the sources of apt, found {set(sources)}"
    (state / "lists" / "partial").mkdir(parents=True)
    (state / "status").touch()
    lines = (f"deb [signed-by={KEYRING} target=Packages] {mirrors[0]} {suite} main\n" for suite in suites)
    (state / "sources.list").write_text("".join(lines))
    (state / "preferences").write_text(f"Package: {' '.join(preferred)}\nPin: version *\nPin-Priority: 500\n")
    options = {
        "Dir::Etc::sourcelist": state / "sources.list",
        "Dir::Etc::sourceparts": "-",
        "Dir::Etc::preferences": state / "preferences",
        "Dir::State": state,
        "Dir::State::status": state / "status",
        "Dir::Cache": state,
        "Dir::Cache::pkgcache": "pkgcache.bin",
        "Acquire::Retries": 3,
    }
    return ["apt-get", *(f"-o{option}={value}" for option, value in options.items())]
