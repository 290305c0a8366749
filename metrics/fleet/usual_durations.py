"""Has the multiple of the usual duration from which a server is far slower."""

FAR_SLOWER_TIMES = 2.0
