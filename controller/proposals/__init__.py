"""Improvement proposals: each has a change, its reason, its expected effect, and instructions."""
