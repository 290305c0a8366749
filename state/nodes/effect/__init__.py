"""Judges what an isolation has done for users, by comparing the present with one journaled baseline."""
