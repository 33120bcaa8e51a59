"""Compare pyconsul with Consul on generated writes. See ``CONTRIBUTING.md``."""
