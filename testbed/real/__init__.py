"""Real balancers, databases and web servers on loopback, which run in real time."""
