"""Keep the accepted keys of a host that has no ``cache`` setting across a restart.

Otherwise a host that restarts during a halt has nothing to run. Keys can be secret, and
the user has not asked for them on disk. The file is therefore encrypted with a key that
is only in the rollout's ledger, so it is useless without access to the cluster.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec

from pyconsul_client.errors import ClientError, reason_of
from pyconsul_support.limits import Limit
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_support.system.encrypted_files import (
    KEY_BYTES,
    decrypt,
    encrypt,
    read_trusted,
)

from ..agent_link import AgentLink
from ..state_directory import state_path
from .shared.ledger import Shared
from .store import Store
from .tool import HeldData

BYTES_MAX = Limit(256 * 1024 * 1024, "rollout_restart_cache_bytes")
"""Bytes in the encrypted file of a host without `cache`; a larger file is ignored."""
INLINE_BYTES = 1024 * 1024
"""Content above this size is encrypted and written outside the event loop."""
RETRY_S = 1.0
_PURPOSE = b"pyconsul rollout restart cache 1"


class _File(msgspec.Struct):
    digest_key: bytes
    """The tool needs it before its first read. The digests themselves are encrypted."""
    sealed: str


def default_path(environ: Mapping[str, str], identity: object) -> Path | None:
    """Return the file of the tool with this ``identity``, in the state directory."""
    name = sha256(ascii(identity).encode()).hexdigest()[:32]
    return state_path(environ, "rollouts", f"{name}.json")


class RestartCache:
    """One host's file. Create it before the tool's first read."""

    def __init__(
        self, path: Path, held: HeldData[Any], link: AgentLink, prefix: str
    ) -> None:
        self._path, self._held, self._link = path, held, link
        self._store = Store(link, prefix)
        self._sealed = ""
        self._has_warned = False
        self.key = b""
        """The key with which the file was last written."""
        try:
            if held.accepted is None and (data := read_trusted(str(path), BYTES_MAX)):
                stored = msgspec.json.decode(data, type=_File)
                held.memory.key, self._sealed = stored.digest_key[:64], stored.sealed
        except ValueError as error:
            link.log("warn", f"{path}: not used: {error}")

    async def load(self) -> None:
        """Give the tool the cached data, as soon as any server supplies the key."""
        while self._sealed:
            try:
                self._open((await self._store.read(is_stale=True))[0])
            except ClientError as error:
                self._link.failed("read the rollout's ledger", error, "key:read")
                if not error.retryable:
                    return
                await asyncio.sleep(RETRY_S)

    def _open(self, shared: Shared) -> None:
        sealed, self._sealed = self._sealed, ""
        try:
            self._held.load(decrypt(shared.ledger.cache_key, sealed, _PURPOSE))
        except ValueError:
            self._link.log(
                "warn", f"{self._path}: not used: the ledger has another key"
            )

    async def save(self) -> None:
        """Write the accepted data; raises ClientError if the key is unavailable."""
        if (content := self._held.dump()) is None:
            return
        shared, _ = await self._store.read()
        while len(shared.ledger.cache_key) != KEY_BYTES:
            await self._store.write(shared.with_ledger(cache_key=os.urandom(KEY_BYTES)))
            shared, _ = await self._store.read()
        self.key = shared.ledger.cache_key
        try:
            if len(content) > INLINE_BYTES:
                await asyncio.to_thread(self._write, content)
            else:
                self._write(content)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                advice = "set cache, or a restart during a halt might have to wait"
                self._link.log("warn", f"{self._path}: {reason_of(error)}; {advice}")

    def _write(self, content: bytes) -> None:
        stored = _File(self._held.memory.key, encrypt(self.key, content, _PURPOSE))
        self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
        replace_file(self._path, msgspec.json.encode(stored))
