"""Shows people and programs what the controller does, through the API, alerts, reports and telemetry."""
