"""The daemon's HTTP API; `routes.py` has its routes, `server.py` serves them."""
