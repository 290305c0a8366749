"""Judges servers by the scrapes of their own metrics."""
