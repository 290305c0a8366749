"""Audits what IACE says and does by records that it did not make: the clients' own, and a run without IACE.

| module | job |
|---|---|
| `situations.py`, `surprises.py` | draw a situation from a seed, and add the scoreboard's complications |
| `world.py`, `simulated.py` | simulate it, and govern it with the daemon's loop |
| `real_traffic.py`, `real.py` | run it at a real balancer, beside `iace govern` |
| `record.py` | keeps what clients got, and reads IACE's claims from the fields that users get |
| `checks.py`, `slowness.py` | compare the two |
| `repair_situations.py`, `repair_world.py`, `repairs.py` | the same for repairs: see `bench_repair_audit.py` |

`benchmarks/scoreboard.py` runs any number of situations, and `tests/situations/test_audit.py` runs a sample.
"""
