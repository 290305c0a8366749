"""Alerts and messages. `python -m controller.views.alerting` writes the rules for Prometheus (docs/monitoring.md)."""
