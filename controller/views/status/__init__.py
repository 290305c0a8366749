"""Translates the status of a daemon into the JSON of its API: servers, services, groups and problems."""
