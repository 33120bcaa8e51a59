"""Enforcement of ``server_rejoin_age_max``, the limit on how long a server is offline.

A server that was offline for longer does not start, because its outdated state could
harm the cluster. A running server writes the current time hourly to
``server_metadata.json`` in the data directory.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
from collections.abc import Callable
from typing import Any, cast

from pyconsul.config.model import AgentConfig
from pyconsul.lib.operations import Operation
from pyconsul.types.durations import SECOND, format_duration
from pyconsul.types.errors import StartError
from pyconsul.types.gotime import time_text
from pyconsul_support.system.atomic_files import replace_file

FILE = "server_metadata.json"
EVERY_S = 3600.0

log = logging.getLogger("agent")


class RejoinAge:
    """Tracks when a server last ran, to enforce ``server_rejoin_age_max``.

    It does nothing on a client agent or if there is no ``data_dir``.
    """

    def __init__(self, config: AgentConfig, unix_time: Callable[[], float]) -> None:
        self._most = config.server_rejoin_age_max
        self._unix_time = unix_time
        self._path = ""
        self._writes = Operation(
            "server-metadata",
            "failed to write server metadata",
            lifetime="owner",
            level=logging.ERROR,
            reveals="",
        )
        if config.server and config.data_dir:
            self._path = os.path.join(config.data_dir, FILE)

    def check(self) -> None:
        """Raise ``StartError`` if the server was offline for too long."""
        seen = self._last_seen()
        if seen is None:
            return
        if (self._unix_time() - seen) * SECOND > self._most:
            raise StartError(
                "refusing to rejoin cluster because server has been offline for more "
                f"than the configured server_rejoin_age_max "
                f"({format_duration(self._most)}) - consider wiping your data dir, "
                "unless the system clock is wrong: it shows "
                f"{time_text(int(self._unix_time()) * SECOND)}. If all servers were "
                "offline, keep the data and raise that setting instead"
            )

    def write(self) -> None:
        """Write the current time to the metadata file; a failure is only logged."""
        if not self._path:
            return
        data = json.dumps({"last_seen_unix": int(self._unix_time())}).encode()
        try:
            replace_file(self._path, data)
        except OSError as error:
            self._writes.failed(error)
        else:
            self._writes.succeeded()

    async def run(self) -> None:
        """Write the current time to ``server_metadata.json`` hourly until cancelled."""
        while True:
            await asyncio.to_thread(self.write)
            await asyncio.sleep(EVERY_S)

    def _last_seen(self) -> float | None:
        if not self._path:
            return None
        try:
            with open(self._path, encoding="utf-8") as file:
                stored: Any = json.loads(file.read(4096))
        except FileNotFoundError:
            return None
        except (OSError, ValueError) as error:
            log.warning("cannot read server metadata: %s", error)
            return None
        if not isinstance(stored, dict):
            return None
        seen = cast("dict[str, Any]", stored).get("last_seen_unix")
        return float(seen) if isinstance(seen, int | float) else None
