"""Deliver one outbox to its receiver, and store it."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Protocol

import anyio
import anyio.to_thread
import msgspec

from pyconsul_client.caller import Read
from pyconsul_client.client import Client
from pyconsul_client.errors import ClientError
from pyconsul_support.runtime.logger import ToolLogger
from pyconsul_support.system.atomic_files import replace_file

from .core import Alert, recovery_of, worst
from .outbox import Outbox, Records, decode_records, encode_records, missed_records
from .receivers import Receiver
from .source import TICK_S, Source

SAVE_TIMEOUT_S = 10.0
SAVE_RETRY_S = 5.0


class Store(Protocol):
    """The place of one outbox."""

    name: str

    async def read(self) -> bytes:
        """Return the stored bytes, which are empty at first."""
        ...

    async def write(self, data: bytes) -> None:
        """Replace the stored bytes; raise ClientError or OSError."""
        ...


class KeyStore:
    """A KV entry, which the next sender reads."""

    def __init__(self, client: Client, key: str) -> None:
        self.name = key
        self._kv = client.kv

    async def read(self) -> bytes:
        """Return the value of the key."""
        pair = (await self._kv.get(self.name, Read(consistent=True))).value
        return pair.raw if pair else b""

    async def write(self, data: bytes) -> None:
        """Set the key."""
        await self._kv.put(self.name, data)


class FileStore:
    """A local file, for the alerts that are sent while the KV store is unavailable."""

    def __init__(self, path: Path) -> None:
        self.name = str(path)
        self._path = path

    async def read(self) -> bytes:
        """Return the content of the file."""
        try:
            return self._path.read_bytes()
        except FileNotFoundError:
            return b""

    async def write(self, data: bytes) -> None:
        """Replace the file."""
        await anyio.to_thread.run_sync(self._write, data)

    def _write(self, data: bytes) -> None:
        self._path.parent.mkdir(0o700, parents=True, exist_ok=True)
        replace_file(self._path, data, lasting=True)


class Delivery:
    """Sends the alerts of some sources to one receiver."""

    def __init__(
        self,
        receiver: Receiver,
        sources: Sequence[Source],
        store: Store,
        group_wait: float,
        logger: ToolLogger,
    ) -> None:
        self._receiver = receiver
        self._sources = {kind: source for source in sources for kind in source.kinds}
        self._trackers = [source.tracker for source in sources]
        self._store = store
        self._group_wait = group_wait
        self._logger = logger
        self._stored: Records = {}
        self._retry_save_at = 0.0
        self._save_error = ""

    async def load(self, *, creates: bool = False) -> Outbox:
        """Read the outbox; raise ClientError if the KV store is unavailable.

        With ``creates``, a missing outbox is stored, for ``missed_records``.
        """
        self._stored = {}
        records: Records = {}
        try:
            data = await self._store.read()
            if creates and not data:
                await self._store.write(encode_records({}, time.time()))
            self._stored = decode_records(data or b"{}")
            ended = (each for t in self._trackers for each in t.ended.values())
            records = self._stored | missed_records(data, ended)
        except (msgspec.MsgspecError, OSError) as error:
            self._logger.warn(f"ignoring the state in {self._store.name}: {error}")
        for id, record in records.items():
            if source := self._sources.get(id.partition("/")[0]):
                source.tracker.adopt(id, worst((record.status, record.unsent)))
        return Outbox(records, self._group_wait, self._receiver.repeat)

    async def run(self, outbox: Outbox, labels: Mapping[str, str]) -> None:
        """Send messages until cancelled."""
        receiver = self._receiver
        receiver.outboxes.append(outbox)
        try:
            while True:
                await anyio.sleep(TICK_S)
                alerts = {i: a for t in self._trackers for i, a in t.alerts.items()}
                now = anyio.current_time()
                message = outbox.due(alerts, self._recovery, now)
                if message or now >= self._retry_save_at:
                    await self._save(outbox)
                if message:
                    await self._send(outbox, message, labels)
        finally:
            receiver.outboxes.remove(outbox)

    def _recovery(self, id: str) -> Alert | None:
        source = self._sources.get(id.partition("/")[0])
        # Nothing else would end an alert of a source that has been turned off.
        return source.recovery(id) if source else recovery_of(id)

    async def _send(
        self, outbox: Outbox, message: Sequence[Alert], labels: Mapping[str, str]
    ) -> None:
        receiver = self._receiver
        receiver.error = await receiver.send(message, labels)
        if receiver.error:
            receiver.failures += 1
            outbox.failed(anyio.current_time())
            self._logger.error(f"{receiver.name} failed, retrying: {receiver.error}")
            return
        receiver.messages += 1
        receiver.sent_at = time.time()
        is_news = any(outbox.records[alert.id].unsent for alert in message)
        outbox.delivered(message)
        # A stop must not make the next sender repeat the message.
        with anyio.CancelScope(shield=True):
            await self._save(outbox)
        if is_news:
            more = f" and {len(message) - 1} more" if message[1:] else ""
            self._logger.info(f"sent to {receiver.name}: {message[0].summary}{more}")

    async def _save(self, outbox: Outbox) -> None:
        """Store the outbox if it has changed. A failure does not hold back alerts."""
        if outbox.records == self._stored and not self._save_error:
            return
        records = dict(outbox.records)
        try:
            with anyio.fail_after(SAVE_TIMEOUT_S):
                await self._store.write(encode_records(records, time.time()))
        except (ClientError, OSError) as error:
            self._receiver.save_failures += 1
            self._retry_save_at = anyio.current_time() + SAVE_RETRY_S
            reason = str(error) or "timed out"
            if reason != self._save_error:
                self._logger.warn(
                    f"cannot write {self._store.name}, so a restart might repeat an "
                    f"alert or lose its recovery: {reason}"
                )
            self._save_error = reason
        else:
            self._stored, self._save_error = records, ""
