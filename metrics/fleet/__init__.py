"""Compares each server behind a load balancer with its peers. This package reads no clock and does no I/O."""
