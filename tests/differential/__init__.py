"""Compare pyconsul with Consul on generated writes (``tests/README.md``)."""
