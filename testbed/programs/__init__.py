"""Simulated programs with queues, caches and cliffs, on which the search for better parameters is measured."""
