"""Decides whether an isolation, a return or a repair may start."""
