"""What people and programs see of the loop: API, alerts, reports and telemetry."""
