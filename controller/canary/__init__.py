"""Compares a new version with the old one, for `iace canary`; `verdict.py` is the entry."""
