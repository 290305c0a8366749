"""Decides when an isolated server returns, and how many requests it then gets."""
