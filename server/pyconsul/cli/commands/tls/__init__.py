"""``pyconsul tls`` and ``pyconsul secure-init``."""
