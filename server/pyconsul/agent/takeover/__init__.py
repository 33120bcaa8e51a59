"""Converts a server's ``raft`` directory from Consul's format, and back.

``docs/design/takeover.md`` describes the steps and why they survive a crash.
"""
