"""Measures and drains the servers behind a load balancer, which together are called a *fleet*.

The measurements come from the balancer's counters, an access log or Prometheus. `evidence_source.py` defines what they
have in common. The drivers that drain and readmit servers are in `balancers/`.
"""
