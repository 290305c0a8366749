"""Marks the cases of a test that only `make night` runs, because they repeat what its other cases check in CI."""

import pytest


def at_night(*values):
    """A case of a parametrised test."""
    return pytest.param(*values, marks=pytest.mark.night)
