"""Makes a node of the demo's cluster fail for two minutes, once IACE governs. It runs in the container `qecs`."""

import argparse
import json
import sys
import time
import urllib.error
import urllib.request

DURATION_TICKS = 120  # a tick takes a second
START_TIMEOUT_S = 600.0
_DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def main() -> None:
    """Inject the fault, or exit with the reason why the cluster has not accepted it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("node", nargs="?", default="node-0007", help="the node (default %(default)s)")
    parser.add_argument("--url", default="http://127.0.0.1:8600", help="the cluster (default %(default)s)")
    parser.add_argument("--api", default="http://controller:8470", help="the leading controller (default %(default)s)")
    options = parser.parse_args()
    wait_until_governing(options.api)
    fault = {"id": options.node, "kind": "byzantine", "nodes": [options.node], "duration_ticks": DURATION_TICKS}
    body = json.dumps({"fault": fault}).encode()
    request = urllib.request.Request(f"{options.url}/faults", body, {"Content-Type": "application/json"})
    try:
        _DIRECT.open(request, timeout=30).close()
    except urllib.error.HTTPError as error:
        sys.exit(f"the cluster has refused the fault: {_message(error)}")
    except OSError as error:
        sys.exit(f"the cluster at {options.url} does not answer: {error}")
    print(f"{options.node} fails for two minutes. IACE should isolate it, and readmit it after its recovery.")


def wait_until_governing(api: str) -> None:
    """Wait for the end of phases I to III. IACE isolates no bad node before that, so the fault would pass unused."""
    end_time = time.monotonic() + START_TIMEOUT_S
    previous = ""
    while problem := _not_ready(api):
        if time.monotonic() > end_time:
            sys.exit("IACE still does not govern, so no node was made to fail: see `docker compose logs controller`")
        if not previous:
            print("Waiting until IACE governs. Its checks take about three minutes after the first start.")
        if problem != previous:
            print(f"  {problem}", flush=True)
        previous = problem
        time.sleep(1.0)


def _not_ready(api: str) -> str:
    try:
        _DIRECT.open(f"{api}/readyz", timeout=30).close()
    except urllib.error.HTTPError as error:
        return _message(error)
    except OSError as error:
        return f"{api} does not answer: {error}"
    return ""


def _message(error: urllib.error.HTTPError) -> str:
    try:
        return str(json.load(error)["message"])
    except OSError, ValueError, KeyError:
        return str(error)


if __name__ == "__main__":
    main()
