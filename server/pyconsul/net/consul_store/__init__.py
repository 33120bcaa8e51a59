"""The files in which HashiCorp Consul stores its Raft log, vote and snapshots.

``docs/design/takeover.md`` describes the formats.
"""
