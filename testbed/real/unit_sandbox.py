"""Runs a program with the restrictions of a systemd unit, without systemd. This needs root.

All mounts are made in the program's own namespace, so the machine does not change. The settings in `APPLIED` take
effect. Limits of cgroups and the private /dev are left out, and unlike systemd's, the user namespace does not map root.
"""

# ruff: noqa: S108, S606 - it mounts a private /tmp, and becomes the program

import ctypes
import errno
import json
import mmap
import os
import resource
import socket
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from pathlib import Path

ACCOUNT = 64123  # the user and group id of any `User` but root or a number
APPLIED = (
    *("User", "SupplementaryGroups", "UMask", "LimitNOFILE", "Environment", "NoNewPrivileges", "CapabilityBoundingSet"),
    *("ProtectSystem", "ReadWritePaths", "ProtectHome", "PrivateTmp", "ProtectProc", "ProcSubset", "PrivateUsers"),
    *("SystemCallFilter", "RestrictAddressFamilies", "MemoryDenyWriteExecute"),
)

_LIBC = ctypes.CDLL(None, use_errno=True)
_NEW_USER_NAMESPACE = 0x10000000
_BIND, _MOUNT_SETATTR, _RECURSIVE, _READ_ONLY = 0x1000, 442, 0x8000, 1
_SET_DUMPABLE, _DROP_CAPABILITY, _NO_NEW_PRIVILEGES = 4, 24, 38  # of prctl
_ALLOW, _FAIL = 0x7FFF0000, 0x50000  # actions of seccomp
_MASKED_EQUAL = 7

Settings = Mapping[str, Sequence[str]]  # the values of each key, in their order


def read_settings(*texts: str) -> dict[str, list[str]]:
    """The applied settings of a unit and its drop-ins."""
    settings: dict[str, list[str]] = {key: [] for key in APPLIED}
    for line in "\n".join(texts).splitlines():
        key, _, value = line.partition("=")
        if key in settings:
            settings[key] = [*settings[key], value] if value else []
    return settings


def sandbox_command(settings: Settings, visible: Iterable[Path]) -> list[str]:
    """The words before a command that run it with these settings. Groups are numbers.

    The `visible` folders and Python stay readable, even in /tmp or a home directory.
    """
    calls = _system_calls("@default")
    for value in settings["SystemCallFilter"]:
        listed_calls = {call for name in value.removeprefix("~").split() for call in _system_calls(name)}
        calls = calls - listed_calls if value.startswith("~") else calls | listed_calls
    folders = sorted({*map(str, visible), sys.prefix, sys.base_prefix})
    plan = json.dumps({**settings, "SystemCallFilter": sorted(calls), "BindReadOnlyPaths": folders})
    return ["unshare", "--mount", "--propagation=private", "--ipc", "--uts", sys.executable, "-P", __file__, plan]


@cache
def _system_calls(name: str) -> frozenset[str]:
    if not name.startswith("@"):
        return frozenset({name})
    listing = subprocess.check_output(["systemd-analyze", "syscall-filter", name], text=True)
    members = [line.strip() for line in listing.splitlines()[1:] if line.strip() and "#" not in line]
    return frozenset(call for member in members for call in _system_calls(member))


def _enter(settings: Settings, command: Sequence[str]) -> None:
    if Path("/proc/self/ns/mnt").samefile(f"/proc/{os.getppid()}/ns/mnt"):
        raise RuntimeError("expected a mount namespace of its own: start this through `sandbox_command`")
    latest = defaultdict(str, {key: values[-1] for key, values in settings.items() if values})
    boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip().replace("-", "")
    environment = dict(value.replace("%b", boot_id).split("=", 1) for value in settings["Environment"])
    capabilities = subprocess.check_output(["setpriv", "--list-caps"], text=True).upper().split()
    bounding_set = " ".join(settings["CapabilityBoundingSet"]).split()
    directory = Path.cwd()
    _mount_all(settings, latest)
    os.chdir(directory)
    os.umask(int(latest["UMask"], 8))
    if latest["LimitNOFILE"]:
        resource.setrlimit(resource.RLIMIT_NOFILE, (int(latest["LimitNOFILE"]),) * 2)
    for number, name in enumerate(capabilities):
        if f"CAP_{name}" not in bounding_set:
            _check(_LIBC.prctl(_DROP_CAPABILITY, number, 0, 0, 0))
    os.setgroups([int(group) for group in settings["SupplementaryGroups"]])
    account = int(latest["User"]) if latest["User"].isdigit() else ACCOUNT
    if latest["User"] != "root":
        os.setgid(account)
        os.setuid(account)
    if latest["PrivateUsers"] == "yes":
        _check(_LIBC.prctl(_SET_DUMPABLE, 1, 0, 0, 0))
        _check(_LIBC.unshare(_NEW_USER_NAMESPACE))
        Path("/proc/self/setgroups").write_text("deny")
        for name in ("uid_map", "gid_map"):
            Path("/proc/self", name).write_text(f"{account} {account} 1")
    if latest["NoNewPrivileges"] == "yes":
        _check(_LIBC.prctl(_NO_NEW_PRIVILEGES, 1, 0, 0, 0))
    _filter_system_calls(settings["SystemCallFilter"], latest)
    os.execvpe(command[0], command, {**os.environ, **environment, "HOME": str(directory), "TMPDIR": "/tmp"})


def _mount_all(settings: Settings, latest: Mapping[str, str]) -> None:
    os.umask(0o022)
    writable = settings["ReadWritePaths"]
    handles = {path: os.open(path, os.O_PATH) for path in (*settings["BindReadOnlyPaths"], *writable)}
    temporary = ["/tmp", "/var/tmp"] if latest["PrivateTmp"] == "yes" else []
    homes = ["/home", "/root"] if latest["ProtectHome"] == "yes" else []
    for path in temporary + homes:
        _check(_LIBC.mount(b"tmpfs", path.encode(), b"tmpfs", 0, None))
    for path, handle in handles.items():
        Path(path).mkdir(parents=True, exist_ok=True)
        _check(_LIBC.mount(f"/proc/self/fd/{handle}".encode(), path.encode(), None, _BIND, None))
    if latest["ProtectSystem"] == "strict":
        _change_mount("/", _RECURSIVE, added=_READ_ONLY)
    for path in (*temporary, *writable):
        _change_mount(path, 0, removed=_READ_ONLY)
    options = "hidepid=invisible" if latest["ProtectProc"] == "invisible" else "hidepid=off"
    options += ",subset=pid" if latest["ProcSubset"] == "pid" else ""
    _check(_LIBC.mount(b"proc", b"/proc", b"proc", 0, options.encode()))


def _change_mount(path: str, flags: int, *, added: int = 0, removed: int = 0) -> None:
    attributes = (ctypes.c_uint64 * 4)(added, removed)
    size = ctypes.c_size_t(ctypes.sizeof(attributes))
    _check(_LIBC.syscall(_MOUNT_SETATTR, -1, path.encode(), flags, attributes, size))


class _Condition(ctypes.Structure):
    _fields_ = (
        ("argument", ctypes.c_uint),
        ("operation", ctypes.c_int),
        ("mask", ctypes.c_uint64),
        ("value", ctypes.c_uint64),
    )


def _filter_system_calls(allowed: Sequence[str], latest: Mapping[str, str]) -> None:
    families = [socket.AddressFamily[name] for name in latest["RestrictAddressFamilies"].split()]
    refused_families = [family for family in socket.AddressFamily if families and family not in families]
    refused = [("socket", _Condition(0, _MASKED_EQUAL, 0xFFFF, family)) for family in refused_families]
    if latest["MemoryDenyWriteExecute"] == "yes":
        for call, protection in (("mmap", mmap.PROT_WRITE | mmap.PROT_EXEC), ("mprotect", mmap.PROT_EXEC)):
            refused.append((call, _Condition(2, _MASKED_EQUAL, protection, protection)))
    _load_filter(_ALLOW, _FAIL | errno.EPERM, refused)
    _load_filter(_FAIL | errno.EPERM, _ALLOW, [(call, None) for call in allowed])


def _load_filter(default: int, action: int, rules: Iterable[tuple[str, _Condition | None]]) -> None:
    seccomp = ctypes.CDLL("libseccomp.so.2", use_errno=True)
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(default))
    for call, condition in rules:
        number = seccomp.seccomp_syscall_resolve_name(call.encode())
        conditions = (0, None) if condition is None else (1, ctypes.byref(condition))
        if number >= 0:  # this architecture has it
            _check(seccomp.seccomp_rule_add_array(context, action, number, *conditions))
    _check(seccomp.seccomp_load(context))


def _check(result: int) -> None:
    if result < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


if __name__ == "__main__":
    _enter(json.loads(sys.argv[1]), sys.argv[2:])
