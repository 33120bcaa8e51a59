"""The xDS gRPC server that configures Envoy proxies.

``server.py`` listens and starts a separate thread when the first Envoy connects. In
that thread, ``streams.py`` builds configurations and serves the Envoys, so thousands of
proxies do not stall the agent.

A configuration is built from *inputs*, such as CA roots, intentions and service
instances. They are watched on the agent's event loop (``data_sources.py``,
``queries.py``).
"""
