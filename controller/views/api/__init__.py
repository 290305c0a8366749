"""Serves the daemon's HTTP API. `routes.py` defines the routes, and `server.py` runs the server."""
