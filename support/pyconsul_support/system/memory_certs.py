"""Load in-memory certificates into ``ssl`` contexts, whose API accepts only files."""

from __future__ import annotations

import os
import ssl
import tempfile
from collections.abc import Generator
from contextlib import contextmanager

from ..platform.files import memory_file, remove
from .atomic_files import open_temp_file


def load_certificate(
    context: ssl.SSLContext, certificate: str, private_key: str
) -> None:
    """Load a PEM certificate chain (leaf first) and its key into a TLS context."""
    both = f"{private_key}\n{certificate}".encode("ascii")
    with secret_file(both) as path:
        context.load_cert_chain(path)


@contextmanager
def secret_file(data: bytes) -> Generator[str]:
    """Yield the path of a private file with ``data``, which is then removed.

    On Linux, the file is in memory, which keeps a key off the disk.
    """
    if in_memory := memory_file(data):
        descriptor, path = in_memory
        try:
            yield path
        finally:
            os.close(descriptor)
        return
    descriptor, path = open_temp_file(os.path.join(tempfile.gettempdir(), "secret"))
    try:
        with open(descriptor, "wb") as file:  # On Windows, OpenSSL needs it closed.
            file.write(data)
        yield path
    finally:
        remove(path)
