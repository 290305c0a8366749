"""Defines the programs that repair a server, and the servers that each of them reaches."""
