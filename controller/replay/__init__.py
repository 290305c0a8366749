"""Runs the governor over past observations. The daemon's checks, its proposals and `iace backtest` all use this."""
