"""Write the Vault token to the sinks of an ``auto_auth`` block."""

from __future__ import annotations

from collections.abc import Iterable

from pyconsul_client.errors import reason_of
from pyconsul_support.platform.permissions import set_owner
from pyconsul_support.system.atomic_files import replacing

from ..vault_settings import Sink


def write_sinks(sinks: Iterable[Sink], token: str) -> str:
    """Replace each file with the token; return the errors, or ``""``."""
    errors: list[str] = []
    for sink in sinks:
        try:
            with replacing(sink.path, sink.mode) as file:
                if (sink.owner, sink.group) != (-1, -1):
                    set_owner(file.fileno(), sink.owner, sink.group)
                file.write(token.encode())
        except OSError as error:
            errors.append(f"auto_auth.sink: {sink.path}: {reason_of(error)}")
    return "; ".join(errors)
