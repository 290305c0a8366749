"""Faults of the reference QECS cluster, runs through the controller, and an oracle for healing."""
