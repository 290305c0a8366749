"""What people and programs see of the loop: API, agents, alerts, reports and telemetry."""
