"""Estimate the memory that the records of a peer use on an importing server."""

from __future__ import annotations

from sys import getsizeof
from typing import Any, cast

from msgspec import Struct
from msgspec.structs import astuple

from pyconsul.types.records import Node, NodeService
from pyconsul_support.limits import Limit

IMPORT_BYTES_MAX = Limit(64 << 20, "peering_import_bytes")
"""Estimated memory of the services that are imported from one cluster peer, which is
about 3 KiB for a small instance; updates that would exceed it are rejected.

The setting `limits.peering_import_bytes` changes it. The messages that wait to be
applied have the same limit, or 64 MiB if that is more, at which the stream is closed.
"""
SERVICE_BYTES = 1024
"""The indexes of a service name."""
SKIPPED_BYTES = 1024
"""The charge for an invalid instance while a message is decoded, to bound the work."""
_NODE_BYTES = 1024
_INSTANCE_BYTES = 2816
"""The indexes of an instance, and its check. The check has a fixed size here, so that a
change of its status is never rejected.
"""
_ITEM_BYTES = 24  # A pointer and the rounding of the allocator.


def check_total(size: int, limit: int) -> None:
    """Raise ``ValueError`` if a peer's records must not use this much memory."""
    if size > limit:
        IMPORT_BYTES_MAX.reached()
        raise ValueError(
            f"the peer's services exceed {limit:d} bytes of memory: raise "
            "limits.peering_import_bytes on the importing servers, or export fewer "
            "instances, tags or metadata"
        )


def node_bytes(node: Node) -> int:
    """Return the memory of an imported node without its instances."""
    return _NODE_BYTES + _deep_size(node)


def instance_bytes(service: NodeService) -> int:
    """Return the memory of an imported instance and its check."""
    # The check has its own copy of the tags.
    return _INSTANCE_BYTES + _deep_size(service) + _deep_size(service.tags)


def _deep_size(value: Any) -> int:
    """Return a size that depends only on the content, and not on how it was built."""
    if not value or isinstance(value, int):
        return 0
    if isinstance(value, Struct):
        return sum(map(_deep_size, astuple(value))) + 2 * _ITEM_BYTES
    if isinstance(value, dict):
        items = cast("dict[str, Any]", value)
        parts = (*items, *items.values())
        return sum(map(_deep_size, parts)) + (len(parts) + 8) * _ITEM_BYTES
    if isinstance(value, list):
        texts = cast("list[str]", value)
        return sum(map(getsizeof, texts)) + (len(texts) + 2) * _ITEM_BYTES
    return getsizeof(value)
