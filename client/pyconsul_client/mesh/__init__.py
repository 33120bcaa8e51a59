"""Native service mesh support: identity, authorization and upstream discovery.

``names`` (SPIFFE IDs), ``intentions`` (authorization) and ``routes`` (discovery chains)
are sans-IO. ``identity`` keeps the certificates up to date, and ``connect`` is the API
that applications use.
"""
