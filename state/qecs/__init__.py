"""Holds what healing knows of a QECS cluster: its declarations, its model, and the strategies that use them."""
