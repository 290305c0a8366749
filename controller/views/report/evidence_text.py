"""Shortens the evidence against a server for a headline."""

from metrics.fleet.detector.signals import ERRORS, SLOW


def without_signal(reason: str) -> str:
    """Return a reason without the name of its signal, if its figures show that anyway."""
    return reason.removeprefix(f"{ERRORS}: ").removeprefix(f"{SLOW}: ")
