"""Holds the strategies that work for every system. Each implements `state.healing.strategy.Strategy`."""
