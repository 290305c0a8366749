"""The statuses of servers, by their names in the API and in the terminal."""

OUT_ELSEWHERE = "out, not by us"
PARTLY_OUT = "only partly out"  # shown in its place while a balancer still uses the server
# How a fleet's statuses are displayed, where that differs from the API.
SERVER_STATUSES = {"healthy": "in service", "suspect": "looks bad", "reduced": "lower weight", "unseen": "no data"}
SERVER_STATUSES |= {OUT_ELSEWHERE: "out of service", "isolating": "draining", "isolated": "drained"}
# The same values as in the API's `NodesQuery`, which is slow to import.
NODE_STATUSES = ("out", "healthy", "suspect", "isolating", "isolated", "reduced", "probation", "unseen", OUT_ELSEWHERE)
