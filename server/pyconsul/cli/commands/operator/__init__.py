"""``pyconsul operator``."""
