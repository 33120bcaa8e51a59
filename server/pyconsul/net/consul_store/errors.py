"""The reasons why Consul's Raft data cannot be used."""

from __future__ import annotations

from pyconsul.types.errors import ConsulError


class StoreError(ConsulError):
    """A server's Raft data cannot be converted."""


class DamagedError(StoreError):
    """A file has a wrong checksum or an invalid structure, or entries are missing."""


class UnsupportedError(StoreError):
    """The data has a version, command or record that pyconsul cannot apply."""
