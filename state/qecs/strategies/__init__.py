"""Holds the strategies that use the model of a QECS cluster. `state/qecs/system.py` lists them."""
