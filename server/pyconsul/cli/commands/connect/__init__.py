"""``pyconsul connect``."""
