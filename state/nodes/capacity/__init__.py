"""Decides how many requests the peers of a bad server can take; see docs/capacity.md."""
