"""Builds IACE's image with Podman, and starts services of docker-compose.yml with the settings that they have there.

No registry of images is needed. The base image has Debian's packages and conda-forge's Python. Prometheus and
Alertmanager are Debian's programs in that image. All containers share one network that has only loopback, so no
port is published.
"""

import json
import re
import shutil
import sys
import tempfile
import time
import tomllib
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import yaml

from testbed.real.downloads import cached, debian_files, run, stack_prometheus
from testbed.real.real_servers import binary
from testbed.real.waiting import until
from testbed.repository import ROOT

_TEXT = (ROOT / "docker-compose.yml").read_text(encoding="utf-8")
SERVICES = yaml.safe_load(_TEXT.replace("${STACK_FILES-.}", "."))["services"]
SECRETS = {"INFLUXDB_TOKEN": "only-for-this-test"}
BASE = "localhost/base"
BASE_PACKAGES = (
    "base-files",
    "base-passwd",
    "coreutils",
    "dash",
    "libstdc++6",
    "netbase",
    "passwd",
    "tzdata",
)
DEBIAN_PROGRAMS = {"prometheus": ("prometheus", "promtool"), "alertmanager": ("prometheus-alertmanager", "amtool")}

# As in Python's own image, `python` and `pip` are in /usr/local.
_BASE_FILE = """
FROM scratch
COPY . /
ENV PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LANG=C.UTF-8 PIP_NO_INDEX=1 PIP_FIND_LINKS=/mnt
RUN cp /usr/share/base-passwd/passwd.master /etc/passwd && cp /usr/share/base-passwd/group.master /etc/group \\
    && install --directory --owner=65534 /prometheus /alertmanager
"""
# Podman's default limit of open files is higher than some machines allow.
_RUN = ("run", "--pull=never", "--ulimit=nofile=4096", "--ulimit=nproc=4096")
_FLAGS = {
    "user": "--user",
    "init": "--init",
    "read_only": "--read-only",
    "tmpfs": "--tmpfs",
    "cap_drop": "--cap-drop",
    "security_opt": "--security-opt",
    "pids_limit": "--pids-limit",
    "cpus": "--cpus",
    "mem_limit": "--memory",
    "volumes": "--volume",
}
_APPLIED_BY_CODE = {
    "image",
    "build",
    "pull_policy",
    "entrypoint",
    "command",
    "environment",
    "healthcheck",
    "depends_on",
    "network_mode",
    "stop_grace_period",
}
_NOT_APPLIED = {"networks", "ports", "restart", "logging"}


class Stack:
    """The containers, images and volumes in one folder."""

    def __init__(self, folder):
        self._folder = folder
        self._started = set()

    def podman(self, *arguments):
        """Return what a command of Podman prints."""
        folders = (f"--{name}={self._folder / name}" for name in ("root", "runroot", "tmpdir"))
        # crun does not support machines with both versions of cgroups.
        return run("podman", *folders, "--runtime=runc", "--events-backend=none", *arguments, cwd=ROOT)

    def build(self):
        """Build the unchanged Dockerfile, and create the network."""
        build = ("build", "--format=docker", "--layers=false", "--pull=never", "--network=none")
        (base_name,) = set(re.findall(r"^FROM (\S+)", (ROOT / "Dockerfile").read_text(), re.MULTILINE))
        python, suite = re.fullmatch(r"python:(\d+\.\d+)\.\d+-slim-(\w+)", base_name).groups()
        (self._folder / "Containerfile").write_text(_BASE_FILE)
        files = cached("base-with-python", repr((python, suite, BASE_PACKAGES)), partial(_write_base, python, suite))
        (self._folder / "ignored").write_text("usr/share/doc\nusr/share/locale\nusr/share/man\n")
        recipe = f"--file={self._folder / 'Containerfile'}", f"--ignorefile={self._folder / 'ignored'}"
        self.podman(*build, *recipe, "-t", BASE, "-t", base_name, files)
        self.podman(*build, f"--volume={_wheels(python)}:/mnt:ro", "-t", SERVICES["tokens"]["image"], ROOT)
        (self._folder / "hosts").write_text(f"127.0.0.1 localhost {' '.join(SERVICES)}\n")
        self.podman(*_RUN, "--detach", "--name=network", "--network=none", BASE, "sleep", "3600")

    def up(self, name, *flags):
        """Start a service after its dependencies, and wait until it is healthy or has done its job.

        `flags` are further flags of `podman run`.
        """
        service = SERVICES[name]
        has_image = service["image"] == SERVICES["tokens"]["image"] or name in DEBIAN_PROGRAMS
        if name in self._started or not has_image:
            return
        self._started.add(name)
        for dependency in service.get("depends_on", ()):
            self.up(dependency)
        arguments = ["--no-hosts", f"--volume={self._folder / 'hosts'}:/etc/hosts:ro", *flags, *_arguments(name)]
        if service["healthcheck"].get("disable"):
            self.podman(*_RUN, *arguments)
        else:
            self.podman(*_RUN, "--detach", *arguments)
            until(lambda: self._is_healthy(name))

    def down(self, name):
        """Stop a service within its grace period, remove its container, and return its exit code."""
        self.podman("stop", f"--time={SERVICES[name].get('stop_grace_period', '10s').removesuffix('s')}", name)
        exit_code = int(self.podman("wait", name))
        self.podman("rm", name)
        self._started.remove(name)
        return exit_code

    def remove(self):
        """Remove all containers, and wait until Podman has unmounted its storage."""
        for containers in (SERVICES, ["network"]):  # they depend on the network
            self.podman("rm", "--force", "--ignore", "--time=0", *containers)
        until(self._unmount)

    def _unmount(self):
        """Return whether the storage is free. Podman cleans up in the background, which can leave it mounted."""
        time.sleep(1.0)
        self.podman("ps")  # every command ends by unmounting storage that is not in use
        return str(self._folder) not in Path("/proc/mounts").read_text()

    def _is_healthy(self, name):
        time.sleep(1.0)  # each check starts several processes
        try:
            self.podman("exec", name, *SERVICES[name]["healthcheck"]["test"][1:])
        except AssertionError:
            state = self.podman("inspect", "--format={{.State.Status}} {{.HostConfig.LogConfig.Path}}", name).split()
            assert state[0] == "running", Path(state[1]).read_text()[-2000:]
            return False
        return True


@contextmanager
def built_stack():
    """A stack with its image; nothing of it remains afterwards."""
    with tempfile.TemporaryDirectory(dir="/var/tmp") as folder:  # Podman needs a short path, on a disk
        stack = Stack(Path(folder))
        try:
            stack.build()
            yield stack
        finally:
            stack.remove()


def _arguments(name):
    """Return the arguments of `podman run` for a service."""
    service = SERVICES[name]
    assert service.keys() <= _FLAGS.keys() | _APPLIED_BY_CODE | _NOT_APPLIED, "translate the new setting here"
    arguments = [f"--name={name}", f"--network={service.get('network_mode', 'container:network')}"]
    arguments += ["--read-only-tmpfs=false", "--http-proxy=false", "--no-healthcheck", "--log-driver=k8s-file"]
    for setting, flag in _FLAGS.items():
        values = service[setting] if isinstance(service[setting], list) else [service[setting]]
        arguments += [_interpolated(f"{flag}={value}").removesuffix(":true") for value in values]
    for variable, value in service.get("environment", {}).items():
        arguments.append(f"--env={variable}={_interpolated(value)}")
    if "entrypoint" in service:
        arguments.append(f"--entrypoint={json.dumps(service['entrypoint'])}")
    if programs := DEBIAN_PROGRAMS.get(name):
        path_of = stack_prometheus if name == "prometheus" else binary
        mounts = [f"--volume={path_of(program)}:/usr/bin/{program}:ro" for program in programs]
        mounts.append("--volume=/usr/share/prometheus:/usr/share/prometheus:ro")
        return [*arguments, *mounts, BASE, programs[0], *service["command"]]
    return [*arguments, service["image"], *service["command"]]


def _interpolated(text):
    """Return the text with the secrets, and with the defaults of other variables."""
    return re.sub(r"\$\{(\w+):[-?]([^}]*)\}", lambda match: SECRETS.get(match[1], match[2]), text)


def _write_base(python, suite, folder):
    """Write the files of the base image."""
    shutil.copytree(debian_files("base-image", (suite,), BASE_PACKAGES), folder, symlinks=True, dirs_exist_ok=True)
    create = ("micromamba", "create", "--yes", "--quiet", "--override-channels", "--channel=conda-forge")
    places = (f"--prefix={folder}/usr/local", "--relocate-prefix=/usr/local")
    run(*create, "--always-copy", *places, f"python={python}", "pip")


def _wheels(python):
    """Return a folder with the wheels that the build installs, so that it needs no network."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    requirements = [
        *project["build-system"]["requires"],
        *project["project"]["dependencies"],
        *project["project"]["optional-dependencies"]["postgresql"],
    ]
    constraints = ROOT / "constraints.txt"
    download = (sys.executable, "-m", "pip", "download", "--only-binary=:all:", f"--python-version={python}")
    version = repr((python, requirements, constraints.read_text(encoding="utf-8")))
    return cached("wheels", version, lambda folder: run(*download, "-c", constraints, "-d", folder, *requirements))
