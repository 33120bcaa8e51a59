"""``pyconsul kv``."""
