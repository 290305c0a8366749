"""Starts docker-compose.yml, after it has written the secrets that .env lacks: `make stack`.

Values that .env has already are kept, because InfluxDB and Grafana read theirs at their first start only. It needs
only Python's standard library.
"""

import os
import re
import secrets
import shutil
import stat
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SECRET_BYTES = 24
COMPOSE_COMMANDS = (("docker", "compose"), ("docker-compose",))
ADDRESSES = """
Grafana      http://127.0.0.1:3000       user admin, GRAFANA_PASSWORD in .env
Prometheus   http://127.0.0.1:9090
IACE's API   http://127.0.0.1:8470/docs
InfluxDB     http://127.0.0.1:8086       user iace, INFLUXDB_PASSWORD in .env

Its state:   {compose} exec controller iace status
Stop it:     {compose} down"""
SNAP = """Docker's snap refuses the option no-new-privileges, so no container would start. Install Docker from apt
instead (apt install docker.io docker-compose-v2), or delete the line with that option from docker-compose.yml
"""
_NO_VALUE = re.compile(r"""(?:""|'')?(?:\s+#.*)?\s*""")


def main() -> int:
    """Start the stack; returns the exit code of Compose, or 1 if it cannot be started."""
    try:
        written = write_secrets(ROOT / ".env", ROOT / ".env.example")
    except (OSError, UnicodeError) as error:
        sys.stderr.write(f"cannot write the secrets to {ROOT / '.env'}: {error}\n")
        return 1
    if written:
        sys.stdout.write(f"wrote {', '.join(written)} to .env\n")
        sys.stdout.flush()
    compose = find_compose()
    if compose is None:
        sys.stderr.write("the stack needs Docker with Compose (Debian: apt install docker.io docker-compose)\n")
        return 1
    services = (ROOT / "docker-compose.yml").read_text(encoding="utf-8")
    if is_snap(compose[0]) and "no-new-privileges" in services:
        sys.stderr.write(SNAP)
        return 1
    try:
        share_mounted_files(services)
    except OSError as error:
        sys.stderr.write(f"the containers' users may not read {error.filename}: run chmod a+rX on it as its owner\n")
        return 1
    code = subprocess.run([*compose, "up", "--detach", "--build"], cwd=ROOT, check=False).returncode
    if code == 0:
        sys.stdout.write(ADDRESSES.format(compose=" ".join(compose)) + "\n")
    return code


def write_secrets(file: Path, example: Path) -> list[str]:
    """Give each variable of `example` that `file` lacks or leaves empty a random value; returns their names."""
    template = example.read_text(encoding="utf-8")
    text, written = file.read_text(encoding="utf-8-sig") if file.exists() else template, []
    for name in re.findall(r"^(\w+)=", template, re.MULTILINE):
        lines = list(re.finditer(rf"^[ \t]*(?:export[ \t]+)?{name}[ \t]*=(.*)$", text, re.MULTILINE))
        if lines and not _NO_VALUE.fullmatch(lines[-1][1]):  # the last one counts
            continue
        line = f"{name}={secrets.token_hex(SECRET_BYTES)}"
        if lines:
            text = text[: lines[-1].start()] + line + text[lines[-1].end() :]
        else:
            text = "\n".join([*text.splitlines(), line, ""])
        written.append(name)
    if written:
        target = file.resolve()  # it may be a link
        draft = target.with_name(f"{target.name}.new")
        draft.unlink(missing_ok=True)
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as stream:
            stream.write(text)
        draft.replace(target)
    return written


def share_mounted_files(services: str) -> None:
    """Let the containers' users read the project's files that they mount, which a umask such as 027 forbids."""
    for source in re.findall(r"- \./((?:deploy|docs|grafana|prometheus)/[^:\s]+):", services):
        for path in [ROOT / source, *(ROOT / source).rglob("*")]:
            needed = 0o055 if path.is_dir() else 0o044
            if path.exists() and (mode := stat.S_IMODE(path.lstat().st_mode)) & needed != needed:
                path.chmod(mode | needed)
                sys.stdout.write(f"made {path.relative_to(ROOT)} readable for the containers\n")


def is_snap(program: str) -> bool:
    """Whether a program is installed as a snap: it is then a link to `snap`."""
    return Path(shutil.which(program) or program).resolve().name == "snap"


def find_compose() -> tuple[str, ...] | None:
    """The command of Compose 2, else that of Compose 1; None if neither is installed."""
    for command in COMPOSE_COMMANDS:
        is_installed = shutil.which(command[0]) is not None
        if is_installed and subprocess.run([*command, "version"], capture_output=True, check=False).returncode == 0:
            return command
    return None


if __name__ == "__main__":
    sys.exit(main())
