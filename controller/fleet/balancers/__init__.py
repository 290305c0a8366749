"""Drains and readmits servers. Each kind of load balancer has a module or folder here, which implements `kind.py`."""
