"""Says whether the installed systemd unit could change a file. The doctor usually runs as root, and outside of it."""

import os
import re
import stat
from contextlib import suppress
from pathlib import Path

UNIT = "iace.service"
FOLDERS = (Path("/usr/lib/systemd/system"), Path("/etc/systemd/system"))  # a later one takes precedence
_WORD = re.compile(r"""\"[^"]*"|'[^']*'|\S+""")
STATE = Path("/var/lib")
_KEYS = ("ExecStart", "ReadWritePaths", "StateDirectory", "ProtectSystem", "User", "SupplementaryGroups")


def unit_obstacle(file: Path | None) -> str:
    """Why the unit could not change this file, with the remedy; "" if it could, or if it has nothing to do with it."""
    settings = _settings()
    if file is None or not file.exists() or str(file) not in _configuration(settings.get("ExecStart", [])):
        return ""
    file = file.resolve()
    writable = [Path(path.lstrip("-+")).resolve() for path in settings.get("ReadWritePaths", [])]
    writable += [STATE / name for name in settings.get("StateDirectory", [])]
    if settings.get("ProtectSystem", [])[-1:] == ["strict"] and not any(map(file.is_relative_to, writable)):
        return f"{UNIT} may not write {file}: add ReadWritePaths={file.parent} to the units iace and iace-release"
    user = (settings.get("User") or ["root"])[-1]
    if not _may_write(file, user, settings.get("SupplementaryGroups", [])):
        return f"{user}, the account of {UNIT}, may not write {file}: let it own the file, or give its group the right"
    return ""


def _settings() -> dict[str, list[str]]:
    """The words of each setting of the unit and its drop-ins."""
    units = [folder / UNIT for folder in FOLDERS if os.access(folder / UNIT, os.R_OK)]
    drop_ins = {path.name: path for folder in FOLDERS for path in folder.glob(f"{UNIT}.d/*.conf")}
    readable = [path for _, path in sorted(drop_ins.items()) if os.access(path, os.R_OK)]
    settings: dict[str, list[str]] = {}
    for path in (units[-1], *readable) if units else ():
        for line in path.read_text(encoding="utf-8", errors="replace").replace("\\\n", " ").splitlines():
            key, _, value = map(str.strip, line.partition("="))
            if key in _KEYS:
                settings[key] = (
                    [*settings.get(key, []), *(word.strip("\"'") for word in _WORD.findall(value))] if value else []
                )
    return settings


def _configuration(command: list[str]) -> str:
    """The text of the file that a command gets with --config; "" if that cannot be read."""
    with suppress(OSError, ValueError, IndexError):
        words = [part for word in command for part in word.split("=", 1)]
        return Path(words[words.index("--config") + 1]).read_text(encoding="utf-8")
    return ""


def _may_write(file: Path, user: str, further_groups: list[str]) -> bool:
    """Whether the file's mode allows that. With an ACL, the bits of the group are the most that any entry allows."""
    import pwd  # noqa: PLC0415 - Windows has none

    try:
        account = pwd.getpwnam(user)
        is_member = file.stat().st_gid in os.getgrouplist(user, account.pw_gid) or file.group() in further_groups
    except KeyError:
        return True  # nothing is known of it
    status = file.stat()
    has_group_right = status.st_mode & stat.S_IWGRP and (is_member or "system.posix_acl_access" in os.listxattr(file))
    return status.st_uid == account.pw_uid or bool(has_group_right or status.st_mode & stat.S_IWOTH)
