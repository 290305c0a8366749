"""Prepares the metrics that Prometheus has scraped from servers for the detector. Start with `examination.py`."""
