"""Simulated servers and their users, and the daemon's loop in virtual time."""
