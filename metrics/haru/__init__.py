"""Forecasts the KPIs of a QECS cluster, and predicts how other parameters would change them.

Healing chooses its parameters by these predictions. HARU stands for harmonic autoregression unit.
"""
