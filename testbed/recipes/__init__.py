"""Runs the programs of `examples/recipes/` with clients, a Prometheus and IACE."""
