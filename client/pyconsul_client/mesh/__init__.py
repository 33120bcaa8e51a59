"""Native service mesh support: identity, authorization and upstream discovery.

This package lets applications make and accept mesh connections without a sidecar proxy.
Applications use it through ``client.connect``.
"""
