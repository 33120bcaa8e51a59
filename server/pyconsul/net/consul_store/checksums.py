"""The checksums in Consul's files. The library is loaded only for a conversion."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from functools import cache


@cache
def _algorithm(name: str) -> Callable[[bytes, int], int]:
    return importlib.import_module("anycrc").Model(name).calc


def crc32c(data: bytes, start: int = 0) -> int:
    """Return the CRC-32C of ``data``, continuing from the checksum ``start``."""
    return _algorithm("CRC32-ISCSI")(data, start)


def crc64(data: bytes, start: int = 0) -> int:
    """Return the CRC-64/XZ of ``data``, continuing from the checksum ``start``."""
    return _algorithm("CRC64-XZ")(data, start)


def fnv1a(data: bytes) -> int:
    """Return the 64-bit FNV-1a hash of a few bytes."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = ((value ^ byte) * 0x100000001B3) & 0xFFFFFFFFFFFFFFFF
    return value
