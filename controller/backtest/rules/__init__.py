"""Compares IACE with the rules of other products, for `--against`; `comparison.py` is the entry."""
