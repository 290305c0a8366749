"""Provides the clock, files, signals, the scheduler and HTTP. Nothing here depends on what IACE governs."""
