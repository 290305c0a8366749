"""Defines the three windows in which the requests of servers are counted."""

USUAL_WINDOWS_S = (5.0, 15.0, 60.0)  # those of a balancer's counters and logs, and the shortest ones of scrapes
# How many scrapes each window spans at least: 2⅓ intervals contain two scrapes even if they are late.
WINDOW_SCRAPES = (7 / 3, 4.0, 12.0)
