"""Reads the rules of each product from its own notation, for `iace backtest --against FILE`."""
