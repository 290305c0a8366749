"""Exports metrics: to Prometheus, InfluxDB and the history of a run."""
