"""Defines the alerts, and sends notifications about them (docs/monitoring.md).

`python -m controller.views.alerting` writes the alerting rules for Prometheus.
"""
