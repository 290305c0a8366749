"""Scores whole days: the real daemon governs services that have releases, reloads and faults of up to six hours.

| module | job |
|---|---|
| `lives.py`, `sites.py` | draw what happens to each service, and to their balancer and IACE |
| `living_servers.py` | lets the test bed's servers with queues follow a life |
| `references.py` | runs a life without IACE, and with the oracle |
| `runs.py`, `record.py` | govern a site, and note the truth beside all that IACE says |
| `counts.py`, `claims.py` | count what a person would, and find untrue claims |
| `scores.py`, `totals.py`, `tables.py` | join these for each service, add them up, and print them |

A run is cached before it is judged, so a changed rule for counting needs no new run.
"""
