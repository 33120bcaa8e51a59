"""Compare pyconsul with Consul on generated writes (``docs/design/testing.md``)."""
