"""The caller's side of ``pyconsul exec``.

``broadcast`` behaves like ``consul exec``. ``batches`` lists the nodes first and
accounts for each one. Both use the same protocol, so they work with Consul's agents.
"""
