"""Answers questions about the past from the journal alone, without a daemon."""
