"""Check that this version can apply Consul's commands and snapshot records.

The data is tried on temporary state stores, each of which gets only a few megabytes.
The memory that the check needs therefore does not grow with the cluster's data.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from pyconsul.net.consul_store.errors import UnsupportedError
from pyconsul.raft.messages import BARRIER, COMMAND, CONFIGURATION, NOOP, Entry
from pyconsul.state import commands
from pyconsul.state.chunks import ChunkAssembler
from pyconsul.state.snapshot import CHUNKING, MALFORMED_ERRORS
from pyconsul.state.snapshot_inspect import check_state
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.snapshot_report import report_state
from pyconsul.state.store import StateStore
from pyconsul.types.errors import CommandError, ConsulError
from pyconsul.types.gomsgpack import MsgpackError, pack, try_decode, unpack
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.records import DirEntry

_STORE_BYTES = 2 << 20
_BULK_RECORDS = {
    commands.KVS: DirEntry,
    commands.TOMBSTONE: DirEntry,
    commands.REGISTER: RegisterRequest,
}
"""The types that fill large snapshots. Decoding them is enough, and is much faster."""
_BULK_COMMANDS = {commands.KVS: commands.decode_kvs, commands.TXN: commands.decode_txn}
_ENTERPRISE_FIELD = b"\xa9Namespace"


class Applicability:
    """Checks a snapshot and then the entries after it; raises ``UnsupportedError``."""

    def __init__(self) -> None:
        self._chunks = ChunkAssembler()
        self._store = StateStore()
        self._stored_bytes = 0

    def close(self) -> None:
        """Free the temporary state."""
        self._store.free()

    def check_snapshot(self, state: Iterable[bytes]) -> None:
        """Check a ``state.bin`` as a restore does."""
        try:
            rejections = report_state(self._loaded_parts(state)).rejections
        except MsgpackError as error:
            rejections = [str(error)]
        if rejections:
            raise UnsupportedError(f"the snapshot cannot be loaded: {rejections[0]}")

    def _loaded_parts(self, state: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the header and the records that are not bulk, after loading them."""
        fields, _, records = split_state(state)
        yield (header := pack(fields))
        part = bytearray()
        for number, packed in records:
            kind = _BULK_RECORDS.get(number)
            if kind and _ENTERPRISE_FIELD not in packed and try_decode(packed, kind):
                continue
            if number == CHUNKING:
                self._chunks.load(unpack(packed))
            part.append(number)
            part += packed
            if len(part) > _STORE_BYTES:
                check_state((header, data := bytes(part)))
                yield data
                part.clear()
        check_state((header, data := bytes(part)))
        yield data

    def check_entry(self, entry: Entry) -> None:
        """Check the next log entry."""
        try:
            if entry.type == COMMAND:
                self._check_command(entry)
            elif entry.type not in (NOOP, BARRIER, CONFIGURATION):
                raise CommandError(f"it has the Raft entry type {entry.type}")
        except (ConsulError, *MALFORMED_ERRORS) as error:
            raise UnsupportedError(
                f"log entry {entry.index} cannot be applied: {error}"
            ) from None

    def _check_command(self, entry: Entry) -> None:
        command: bytes | None = entry.data
        if len(entry.extensions) > 0xFFFF:
            raise CommandError("its extensions are too large")
        if entry.extensions:
            try:
                command = self._chunks.add(entry.term, entry.data, entry.extensions)
            except CommandError:
                # Consul's log verification writes optional commands with extensions.
                if entry.data[:1] < bytes((commands.IGNORE_UNKNOWN,)):
                    raise
                return
        if command is None:
            return
        if command and (decode := _BULK_COMMANDS.get(command[0])):
            decode(memoryview(command)[1:])
            return
        if self._stored_bytes > _STORE_BYTES:
            self._store.free()
            self._store, self._stored_bytes = StateStore(), 0
        self._stored_bytes += len(command)
        # A rejection is returned, and depends on records that this store lacks.
        self._store.apply(entry.index, command)
