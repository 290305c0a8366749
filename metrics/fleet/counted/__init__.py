"""Judges servers by what a balancer counts of them each second."""
