"""Draws a dashboard as a PNG with Grafana's own components, and prints what cannot be read in it.

    python -m tools.picture_dashboard grafana/dashboards/fleet.json fleet.png --prometheus URL --influxdb URL

It needs Node.js, Chromium and the font Inter.
"""

import argparse
import json
import sys
import time
from pathlib import Path

from testbed.grafana.sources import Sources
from testbed.grafana.view import View, grafana_library


def main() -> int:
    """Draw the picture; the exit code is 1 if some of it is cut or empty."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dashboard", type=Path)
    parser.add_argument("picture", type=Path)
    parser.add_argument("--prometheus", required=True, metavar="URL")
    parser.add_argument("--influxdb", default="", metavar="URL", help="of version 1; Fleet and CI runs need none")
    parser.add_argument("--database", default="iace")
    parser.add_argument("--minutes", type=int, default=60, help="the time range, which ends now")
    parser.add_argument("--width", type=int, default=1300, help="in pixels")
    parser.add_argument("--open", action="store_true", help="also draw the closed rows")
    parser.add_argument("--set", action="append", default=[], metavar="VARIABLE=VALUE")
    options = parser.parse_args()

    board = json.loads(options.dashboard.read_text(encoding="utf-8"))
    sources = Sources(options.prometheus, options.influxdb, options.database)
    chosen = dict(choice.split("=", 1) for choice in options.set)
    now_s = int(time.time())
    with grafana_library() as display:
        view = View(display, sources, board, (now_s - 60 * options.minutes, now_s), chosen)
        faults = view.draw(options.picture, options.width, opens_rows=options.open)
    print("\n".join(faults) or f"wrote {options.picture}")
    return int(bool(faults))


if __name__ == "__main__":
    sys.exit(main())
