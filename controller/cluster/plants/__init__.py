"""Adapts QECS clusters, in this process or behind HTTP."""
