"""Generation of Envoy xDS resources, as the JSON form of Envoy's messages.

A proxy's configuration consists of *fragments*, each of which is a function that builds
a few xDS resources. ``sidecar.py`` and ``gateways.py`` list a proxy's fragments, and
the other modules implement them. A fragment reads cluster data through ``Inputs``,
which records what was read. ``builder.py`` uses that record to share fragments between
proxies and to rebuild them only after a change. ``delta.py`` implements the incremental
xDS protocol.

Every filter has a typed configuration, which current Envoy versions require. No message
uses a deprecated field.
"""
