"""Governs an owner's program, which has only the KPIs and parameters that the configuration declares."""
