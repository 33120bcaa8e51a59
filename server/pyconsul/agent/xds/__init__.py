"""The xDS gRPC server that configures Envoy proxies.

``server.py`` listens and starts a separate thread when the first Envoy connects. In
that thread, ``streams.py`` builds configurations and serves the Envoys. The inputs are
watched on the agent's event loop (``data_sources.py``, ``queries.py``), so thousands of
proxies do not stall the agent.
"""
