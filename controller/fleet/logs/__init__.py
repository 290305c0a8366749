"""Reads access logs as columns of requests, and judges nothing.

`files.py` reads files, and `parser.py` bytes as they arrive. Both give the `Requests` of `requests.py`.
"""
