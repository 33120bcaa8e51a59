"""Service mesh logic: the CA, intentions, discovery chains and Envoy resources.

This package does no I/O. Apart from key generation, its results depend only on its
arguments (keys, serial numbers, the time). Only ``certificates.py`` needs
``cryptography``, which is slow to import, so callers import that module lazily.
"""
