"""Formats a daemon's answers for a terminal. Fields that an older daemon lacks are left out."""
