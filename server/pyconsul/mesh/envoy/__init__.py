"""Generation of Envoy xDS resources, as the JSON form of Envoy's messages.

``sidecar.py`` and ``gateways.py`` list the fragments of a proxy's configuration, and
the other modules build them. Each fragment is a function of ``Inputs``, which records
the data that was read. ``builder.py`` uses that record to share fragments between
proxies and to rebuild them only after a change. ``delta.py`` implements the incremental
xDS protocol.

Every filter has a typed configuration, which current Envoy versions require. No message
uses a deprecated field.
"""
