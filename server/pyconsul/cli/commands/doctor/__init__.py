"""``pyconsul doctor``: read the state of a cluster, and report its problems."""
