"""Predict whether a server could take over its ``data_dir``, even while Consul runs."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import NamedTuple

from pyconsul.agent.takeover.importer import explain
from pyconsul.agent.takeover.survey import (
    ConsulRunningError,
    find_consul_data,
    lock_consul,
    survey,
)
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.types.errors import format_os_error

_ATTEMPTS = 3


class Preview(NamedTuple):
    """What a start would do. ``is_verified`` is false if the data was not read."""

    message: str
    is_refused: bool = False
    is_verified: bool = True
    is_readable: bool = True


def preview_import(data_dir: str) -> Preview | None:
    """Check Consul's data without changing it. Return ``None`` if there is none."""
    directory = Path(data_dir, "raft")
    try:
        if (path := find_consul_data(directory)) is None:
            return None
        return _verify(directory, path)
    except StoreError as error:
        text = (
            f"The server {explain(error)}. This does not affect a server that will "
            "start with an empty data_dir"
        )
        return Preview(text, is_refused=True)
    except OSError as error:
        text = (
            f"Cannot check whether {directory} has Raft data of Consul that can be "
            f"imported: {format_os_error(error)}. Run this command as the server's user"
        )
        return Preview(text, is_verified=False, is_readable=False)


def _verify(directory: Path, path: Path) -> Preview:
    is_running = _is_consul_running(directory)
    errors: set[str] = set()
    for _ in range(_ATTEMPTS):
        try:
            survey(directory)
        except (StoreError, FileNotFoundError) as error:
            # Consul reuses pages and deletes files, so only a repeated error is real.
            if not is_running or str(error) in errors:
                raise
            errors.add(str(error))
        else:
            text = f"The server will import {path} when it first starts"
            return Preview(text + ". Stop Consul before that" * is_running)
    text = f"Consul changed {path} during each attempt to check it. Try again"
    return Preview(text, is_verified=False)


def _is_consul_running(directory: Path) -> bool:
    try:
        with contextlib.ExitStack() as locks:
            lock_consul(directory, locks)
    except ConsulRunningError:
        return True
    return False
