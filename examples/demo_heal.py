"""Breaks a real program, and shows within five minutes how IACE heals it: `make demo-heal`.

Two equal HAProxies get 2.5 times their usual requests, so that `maxconn` is too low. IACE governs the first one by
`examples/recipes/haproxy.toml`, with a scrape every 2 s. Everything runs on this machine, at free loopback ports, and
ends with the demo.
"""

import signal
import sys
import tempfile
import time
from pathlib import Path

from testbed.recipes.web import Proxy

SCRAPE_S = 2
CALM_S, TROUBLE_MAX_S, LINE_EVERY_S = 30.0, 230.0, 10.0
HEALED_LINES = 4


def show(directory: Path) -> bool:
    """Run both programs through the trouble, and return whether IACE has healed its own."""
    with Proxy(directory / "governed") as governed, Proxy(directory / "alone") as alone:
        governed.monitor(SCRAPE_S)
        governed.govern()
        print(f"IACE watches HAProxy by {governed.state / 'iace.toml'}. The trouble begins in {CALM_S:.0f} s.")
        time.sleep(CALM_S)
        governed.begin_trouble()
        alone.begin_trouble()
        began_s, healed_lines = time.time(), 0
        print("\nThe mean time of a request, by the clients; one that fails counts as 5 s.\n")
        print(f"{'after':>7} {'maxconn':>8} {'with IACE':>10} {'without':>10}")
        while time.time() - began_s < TROUBLE_MAX_S and healed_lines < HEALED_LINES:
            time.sleep(LINE_EVERY_S)
            span_s = (time.time() - 1.5 * LINE_EVERY_S, time.time() - 0.5 * LINE_EVERY_S)
            times = (f"{stack.mean_ms(*span_s):7.0f} ms" for stack in (governed, alone))
            print(f"{time.time() - began_s:5.0f} s {governed.value():8}", *times, flush=True)
            is_healed = not governed.excess(*span_s) and governed.value() != governed.owners_value
            healed_lines = healed_lines + 1 if is_healed else 0
        print(f"\n$ iace status\n{governed.iace('status').stdout}")
    return healed_lines > 0


def main() -> int:
    """Run the demo; the exit code is 0 if the program was healed."""
    if missing := Proxy.missing_programs():
        print(f"The demo needs {', '.join(missing)}. On Debian or Ubuntu: sudo apt install {' '.join(missing)}")
        return 1
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with tempfile.TemporaryDirectory(prefix="iace-demo-") as directory:
        return int(not show(Path(directory)))


if __name__ == "__main__":
    sys.exit(main())
