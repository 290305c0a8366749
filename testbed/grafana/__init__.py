"""Shows dashboards with Grafana's own components, on real data sources and without a Grafana server."""
