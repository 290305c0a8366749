"""Simulates a load balancer: IACE runs it as the program of a `command` actuator, and it logs every change.

    command = ["python3", "-S", "fake_balancer.py", "FOLDER"]

FOLDER/servers has a line for each server. FOLDER/changes gets one for each isolation and readmission, with the time of
day. It uses the standard library only, as it starts at every tick.
"""

import sys
import time
from pathlib import Path


def main(folder: Path, verb: str, server: str = "", mark: str = "") -> None:
    """Answer one call, as docs/balancers/command.md describes it."""
    changes = folder / "changes"
    if verb != "nodes":
        with changes.open("a", encoding="utf-8") as log:
            log.write(f"{time.time():.1f} {verb} {server} {mark}\n")
        return
    states = dict.fromkeys((folder / "servers").read_text(encoding="utf-8").split(), "in")
    for line in changes.read_text(encoding="utf-8").splitlines():
        _, change, name, *marks = line.split()
        states[name] = " ".join(["isolated", *marks]) if change == "isolate" else "in"
    sys.stdout.writelines(f"{name} {state}\n" for name, state in states.items())


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
