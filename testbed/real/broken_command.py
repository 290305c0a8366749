"""Calls the given program with an injected failure.

broken_command.py forbid PROGRAM ...     changes are refused
broken_command.py hang PROGRAM ...       every call hangs
broken_command.py cut:FILE PROGRAM ...   FILE has the number of calls that succeed; the next one is killed after its
                                         work, and later ones do nothing
"""

import subprocess
import sys
import time
from pathlib import Path


def main() -> int:
    """Return the program's exit code, or that of the injected failure."""
    fate, *command = sys.argv[1:]
    if fate == "hang":
        time.sleep(600)  # until it is killed
    if fate == "forbid" and "nodes" not in command:
        sys.stderr.write("this user may not do that\n")
        return 77
    if fate.startswith("cut:"):
        count = Path(fate.removeprefix("cut:"))
        calls_left = int(count.read_text())
        count.write_text(str(calls_left - 1))
        if calls_left <= 0:
            if calls_left == 0:
                subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
            return 99
    return subprocess.run(command, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())
