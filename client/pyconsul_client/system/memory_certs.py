"""Certificates that are in no file, for OpenSSL's module, which reads files alone."""

from __future__ import annotations

import os
import ssl
import tempfile


def load_certificate(
    context: ssl.SSLContext, certificate: str, private_key: str
) -> None:
    """Have a context show a certificate; PEM, with those up to a root after it."""
    both = f"{private_key}\n{certificate}".encode("ascii")
    if hasattr(os, "memfd_create"):  # memory with a name: the key is on no disk
        with open(os.memfd_create("certificate"), "wb") as file:
            file.write(both)
            file.flush()
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        return
    with tempfile.NamedTemporaryFile() as file:  # its owner alone may read it
        file.write(both)
        file.flush()
        context.load_cert_chain(file.name)
