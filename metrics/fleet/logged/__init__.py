"""Turns the requests of a live access log into signals, by the model in `requests/`."""
