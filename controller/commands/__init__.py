"""Implements the commands of `iace`. Each parses its flags, prints its result, and returns an exit code.

Related commands share a module. For example, `controls.py` has the commands that steer a running daemon.
"""
