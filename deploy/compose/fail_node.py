"""Makes a node of the demo's cluster fail for two minutes. It runs in the container `qecs`."""

import argparse
import json
import sys
import urllib.error
import urllib.request

DURATION_TICKS = 120  # a tick takes a second


def main() -> None:
    """Inject the fault, or exit with the reason why the cluster has not accepted it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("node", nargs="?", default="node-0007", help="the node (default %(default)s)")
    parser.add_argument("--url", default="http://127.0.0.1:8600", help="the cluster (default %(default)s)")
    options = parser.parse_args()
    fault = {"id": options.node, "kind": "byzantine", "nodes": [options.node], "duration_ticks": DURATION_TICKS}
    body = json.dumps({"fault": fault}).encode()
    request = urllib.request.Request(f"{options.url}/faults", body, {"Content-Type": "application/json"})
    try:
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30).close()
    except urllib.error.HTTPError as error:
        sys.exit(f"the cluster has refused the fault: {error.read().decode(errors='replace')}")
    except OSError as error:
        sys.exit(f"the cluster at {options.url} does not answer: {error}")
    print(f"{options.node} fails for two minutes. IACE should isolate it, and readmit it after its recovery.")


if __name__ == "__main__":
    main()
