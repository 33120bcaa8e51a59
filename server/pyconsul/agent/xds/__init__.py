"""The port that Envoys are told by (xDS): gRPC, in a thread of its own.

``server.py`` listens, and begins the thread when the first Envoy comes. There
``streams.py`` puts configurations together and talks to the Envoys, while facts are
followed on the agent's loop (``data_sources.py``, ``queries.py``), which is never held
up by what thousands of proxies need.
"""
