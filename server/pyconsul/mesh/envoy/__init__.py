"""What Envoy is told of a proxy, as JSON of its own messages.

``sidecar.py`` and ``gateways.py`` list the parts of a proxy's configuration; the other
files make them. All are functions of ``Facts``, which note what they were made of, so
that ``builder.py`` makes a part again only when that has changed, and once for all
proxies that have it in common. ``delta.py`` is the talk with one Envoy.

Every filter has a typed configuration, and no message a deprecated field: current
Envoys refuse the one and warn of the other.
"""
