"""Servers that do the same work behind a load balancer: their balancers, and the evidence about them."""
