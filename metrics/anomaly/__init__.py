"""Detects anomalies in many streaming series together, and names the node, the KPI and the onset.

Start at :class:`metrics.anomaly.detector.StreamingDetector`; :mod:`metrics.anomaly.watch` turns its scores into one
verdict over nodes and KPIs. Each module describes its method and its limits.
"""
