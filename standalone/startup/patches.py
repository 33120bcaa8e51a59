"""Adapts the dependencies that expect their data in real files.

After the importer has run such a module, it calls the function of the same name.
"""

from __future__ import annotations

import io
import os
from types import SimpleNamespace
from typing import IO, Any

from .importer import ROOT, lookup, read, real_path


def certifi_core(module: Any) -> None:
    """Keep the CA bundle in memory, because certifi would write a temporary file."""
    module.where = lambda: real_path(f"{ROOT}/certifi/cacert.pem")


def botocore_loaders(module: Any) -> None:
    """Let botocore find its API models, in addition to those on the host."""
    import gzip

    def isdir(path: str) -> bool:
        return isinstance(lookup(path), dict) or os.path.isdir(path)

    def isfile(path: str) -> bool:
        return isinstance(lookup(path), tuple) or os.path.isfile(path)

    def exists(path: str) -> bool:
        return lookup(path) is not None or os.path.exists(path)

    def listdir(path: str) -> list[str]:
        entries = lookup(path)
        return list(entries) if isinstance(entries, dict) else os.listdir(path)

    def open_plain(path: str, mode: str) -> IO[Any]:
        return io.BytesIO(read(path)) if lookup(path) else open(path, mode)

    def open_gzip(path: str, mode: str) -> IO[Any]:
        with open_plain(path, mode) as file:
            return io.BytesIO(gzip.decompress(file.read()))

    checks = {"isdir": isdir, "isfile": isfile, "exists": exists}
    path = SimpleNamespace(**vars(os.path) | checks)
    module.os = SimpleNamespace(**vars(os) | {"path": path, "listdir": listdir})
    module._JSON_OPEN_METHODS.update({".json": open_plain, ".json.gz": open_gzip})
