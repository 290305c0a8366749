"""Names the kinds of system as journals, reports and the API do in their field `system`."""

PROGRAM = "program"  # an owner's program, which has only the KPIs and parameters that the configuration declares
SYSTEM_NOTE = "system"  # of a daemon's journal; it tells a program from a QECS cluster while the server is down
