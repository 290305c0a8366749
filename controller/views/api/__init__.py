"""The daemon's HTTP API; `app.py` builds it, `server.py` serves it."""
