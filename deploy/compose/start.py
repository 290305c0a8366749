"""Starts docker-compose.yml, after it has written the secrets that .env lacks: `make stack`.

Values that .env has already are kept, because InfluxDB and Grafana read theirs at their first start only. It needs
only Python's standard library.
"""

import os
import re
import secrets
import shutil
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


def find_compose() -> tuple[str, ...] | None:
    """The command of Compose 2, else that of Compose 1; None if neither is installed."""
    for command in COMPOSE_COMMANDS:
        is_installed = shutil.which(command[0]) is not None
        if is_installed and subprocess.run([*command, "version"], capture_output=True, check=False).returncode == 0:
            return command
    return None


if __name__ == "__main__":
    sys.exit(main())
