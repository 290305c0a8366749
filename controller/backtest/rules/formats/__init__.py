"""Parses the configuration files of other products into rules, for `iace backtest --against FILE`."""
