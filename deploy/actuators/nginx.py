#!/usr/bin/env python3
"""Takes servers of an nginx `upstream` out of it, or gives them a lower weight.

    command = ["/etc/iace/nginx.py", "/etc/nginx/shop.servers"]

The upstream has `include /etc/nginx/shop.servers;`, and that file a line for each server, such as
`server 10.0.0.1:8080;`. Who writes `down` into a line, or takes our mark away, keeps that server out.

Each change reloads nginx, which reads all of its configuration. It then closes idle connections, and
tries servers again that had failed `max_fails` times. If the configuration has an error, nothing is changed.

Once a minute it reads in `nginx -T` how the upstream chooses a server, and keeps that in a file beside the servers.
"""

import os
import re
import shutil
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

REFUSED = 77
REMEDY = "correct that, until `nginx -t` succeeds for this user"
SERVER = re.compile(
    r"^(\s*server\s+([^\s;]+))([^;#]*);(?:[^\S\n]*#\s*(iace/\S+))?(?: # iace-weight (\S+))?([^\S\n]*(?:#.*)?)$",
    re.MULTILINE,
)  # with the mark, the note on its weight, and the comment of others behind them
WEIGHT = re.compile(r"(?<=\s)weight=(\d+)")
COMMENT = re.compile(r"[^\S\n]*#.*$", re.MULTILINE)
UPSTREAM = re.compile(r"\bupstream\s+\S+\s*\{([^{}]*)\}")
FREE = re.compile(r"(server|zone|least_conn|least_time|random|keepalive\w*|resolver\w*)( .*)?")  # directives
BY_CLIENT = re.compile(r"ip_hash|sticky cookie .*|hash (\$(binary_)?remote_addr|\$cookie_\w+)+( consistent)?")
ASKS_ON = re.compile(r"_next_upstream\s[^;]*\bhttp_40[34]\b")
CHOICES = ("nothing", "client", "unknown", "key", "content")  # later ones bind a request more tightly
CHOICE_S = 60.0
file, verb, *chosen = sys.argv[1:]
servers = Path(file).resolve()
loaded = Path(f"{file}.loaded")  # what nginx has, from before a change until it has read the new file


def load() -> str:
    """Make nginx read the file; returns the reason why it does not."""
    reload = subprocess.run(["nginx", "-s", "reload"], stderr=subprocess.PIPE, text=True, check=False)
    if reload.returncode == 0:
        loaded.unlink(missing_ok=True)
        return ""
    return reload.stderr or "it gives no reason"


def refuse(reason: str) -> None:
    """End without a change."""
    sys.stderr.write(f"nginx was not reloaded, and {servers} is as before: {reason.strip()}; {REMEDY}\n")
    sys.exit(REFUSED)


def read_choice() -> str:
    """What chooses the server in the upstreams that include the file."""
    try:
        dump = subprocess.run(["nginx", "-T"], capture_output=True, text=True, check=True).stdout
    except (OSError, ValueError, subprocess.CalledProcessError):
        return "unknown"
    folder = Path("".join(re.findall(r"^# configuration file (.+):$", dump, re.MULTILINE)[:1])).parent
    text = re.sub(r"(?m)(^|(?<=[\s;{}]))#.*|[\"']", "", dump)
    choices = []
    for block in UPSTREAM.findall(text):
        lines = [" ".join(line.split()) for line in f"{block};{COMMENT.sub('', before)}".split(";") if line.strip()]
        others = [line for line in lines if (folder / line.removeprefix("include ")).resolve() != servers]
        if others != lines:
            choices += ["content" if ASKS_ON.search(text) else "nothing", *map(choice_by, others)]
    return max(choices, key=CHOICES.index, default="unknown")


def choice_by(directive: str) -> str:
    """What a directive of an upstream says about the choice."""
    if BY_CLIENT.fullmatch(directive):
        return "client"
    if directive.startswith("hash "):
        return "key"
    return "nothing" if FREE.fullmatch(directive) else "unknown"


def recent_choice() -> str:
    """The choice as of the last minute, since nginx takes long to read a large configuration."""
    saved = Path(f"{file}.choice")
    with suppress(OSError):
        if 0.0 <= time.time() - saved.stat().st_mtime < CHOICE_S and not os.environ.get("IACE_DOCTOR"):
            return saved.read_text().strip("# \n")
    choice = read_choice()
    with suppress(OSError):
        saved.write_text(f"# {choice}\n")  # a comment, in case nginx includes the whole folder
    return choice


def changed(line: re.Match[str]) -> str:
    """The server's line: out with our mark, in, or with another weight."""
    start, name, parameters, mark, note, comment = line.groups("")
    if name not in chosen[::3]:
        return line[0]
    if verb == "weigh":
        weight, note = chosen[chosen.index(name) + 1 :][:2]
        if note == "-" and weight == "1":  # the default
            parameters = re.sub(rf"\s+{WEIGHT.pattern}", "", parameters)
        else:
            parameters, count = WEIGHT.subn(f"weight={weight}", parameters)
            parameters += "" if count else f" weight={weight}"
    else:
        mark = chosen[1] if verb == "isolate" else ""
        parameters = "".join(f" {word}" for word in parameters.split() if word != "down") + " down" * bool(mark)
    notes = (f" # {mark}" if mark else "") + (f" # iace-weight {note}" if note.strip("-") else "")
    return f"{start}{parameters};{notes}{comment}"


problem = load() if loaded.exists() else ""  # an earlier call was interrupted
before = (loaded if problem and verb == "nodes" else servers).read_text()
if verb == "nodes":
    if os.environ.get("IACE_DOCTOR"):
        if subprocess.run(["nginx", "-t", "-q"], check=False).returncode:
            sys.exit(f"nginx rejects its configuration, so it could not be reloaded: {REMEDY}")
        if not all(os.access(folder, os.W_OK) for folder in (Path(file).parent, servers.parent)):
            sys.exit(f"this user may not write to the folder of {file}, where a change begins as a new file")
    choice = recent_choice()
    for _, name, parameters, mark, note, _ in SERVER.findall(before):
        downs = parameters.split().count("down")  # a second one is an operator's
        state = ("isolated" if mark and downs == 1 else "held") if downs else "in"
        weight = f"weight={[*WEIGHT.findall(parameters), 1][0]}"
        backup = "backup=true" if "backup" in parameters.split() else ""
        print(name, state, mark, weight, note and f"note={note}", f"choice={choice}", backup)
else:
    if problem:
        refuse(problem)
    after = SERVER.sub(changed, before)
    new = Path(f"{file}.new")  # a full disk must not leave nginx without servers
    new.write_text(after)
    shutil.copymode(servers, new)
    is_comment = COMMENT.sub("", after) == COMMENT.sub("", before)  # a later mark, of which nginx need not know
    if not is_comment:
        shutil.copy(servers, f"{loaded}.new")
        Path(f"{loaded}.new").replace(loaded)
    new.replace(servers)
    if not is_comment and (problem := load()):
        loaded.replace(servers)
        refuse(problem)
