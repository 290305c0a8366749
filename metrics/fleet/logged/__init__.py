"""Turns the requests of a live access log into signals, using the model in `metrics/fleet/requests/`."""
