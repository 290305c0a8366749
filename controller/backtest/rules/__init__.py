"""Compares IACE with the rules of other products, for `iace backtest --against`. Start with `comparison.py`."""
