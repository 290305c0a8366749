"""Follows the access logs of balancers while they are written, as evidence of their servers."""
