"""Remembers what is usual for each service, whichever servers and whichever source it has."""
