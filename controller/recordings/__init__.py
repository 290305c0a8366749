"""Reads recorded metrics from files and databases, and presents them to the loop like a live system."""
