"""Persistence of an agent's services and checks across restarts.

Each service or check is one JSON file, named by the SHA-256 of its ID. The files are
readable only by their owner and are replaced atomically. Unreadable files are skipped.
When an event loop is running, a thread pool does the writes. Writes to one file are
ordered, and superseded pending writes are dropped.

A registration has several files and must not be half applied on a full disk. Therefore
``stage`` first writes all of them under temporary names, and ``commit`` renames them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from asyncio import Future
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from typing import Any, cast

import msgspec
from msgspec import structs

from pyconsul.agent.local.records import restored_service
from pyconsul.config.definitions import CheckDefinition
from pyconsul.lib.checksummed_json import ChecksumError, add_checksum, verify_checksum
from pyconsul.lib.operations import OperationGroup
from pyconsul.types.errors import StartError, format_os_error
from pyconsul.types.records import HealthCheck, NodeService, Record
from pyconsul_support.platform.files import remove, replace, sync_file
from pyconsul_support.platform.permissions import make_directories
from pyconsul_support.redaction import SecretStr, hide_secrets
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import (
    TEMP_SUFFIX,
    open_temp_file,
    replace_file,
)

log = logging.getLogger("agent")
MAX_FILE = 1 << 20
_MD5_DIGITS = 32
THREADS = 4
"""The number of threads that write files.

Concurrent writes let the disk batch their ``fsync`` calls.
"""


@hide_secrets
class StoredService(Record, frozen=True, kw_only=True):
    """A persisted service, stored as ``services/<sha256>``."""

    token: SecretStr = ""
    service: NodeService = NodeService()
    source: str = "remote"
    locally_registered_as_sidecar: bool | None = None
    """Makes Consul deregister a sidecar along with its service.

    Consul then also derives the default checks at each start, and deletes the stored
    checks that have their IDs (observed).
    """
    has_own_checks: bool | None = None
    """Keeps pyconsul from deriving a sidecar's default checks. Consul ignores it."""
    has_own_token: bool | None = None
    """Whether the request had the token. Consul and earlier versions omit it."""
    was_default_token: bool | None = None
    """Whether the request's token was also the default token; 0.7 omits it."""
    has_earlier_default: bool | None = None
    """Whether the token was the default token, and the move is still pending."""
    had_same_reads: bool | None = None
    """Whether that token could read the same as its successor at some time."""


@hide_secrets
class StoredCheck(Record, frozen=True, kw_only=True):
    """A check persisted as ``checks/<sha256>``; ``chk_type`` is its definition."""

    check: HealthCheck = HealthCheck()
    chk_type: CheckDefinition | None = None
    """Consul writes null for a maintenance check."""
    token: SecretStr = ""
    source: str = "remote"
    has_own_token: bool | None = None
    was_default_token: bool | None = None
    has_earlier_default: bool | None = None
    had_same_reads: bool | None = None
    expected_status: list[int] | None = None
    expected_body: str | None = None
    """Both are stored outside ``chk_type``, where Consul ignores them."""

    @property
    def definition(self) -> CheckDefinition:
        """The whole definition of a check that was read from its file."""
        return structs.replace(
            self.chk_type or CheckDefinition(),
            expected_status=self.expected_status,
            expected_body=self.expected_body or "",
        )


class StoredState(Record, frozen=True, kw_only=True):
    """A persisted TTL check result, stored as ``checks/state/<sha256>``.

    ``expires`` is in Unix seconds.
    """

    check_id: str = msgspec.field(name="CheckID", default="")
    output: str = ""
    status: str = ""
    expires: int = 0


class StagedFile(msgspec.Struct, frozen=True):
    """A completely written temporary file that is ready to be renamed to ``path``."""

    path: str
    temp_path: str


_Change = bytes | StagedFile | None
"""The new content of a file; ``None`` deletes the file."""


class Persistence:
    """Stores the agent's services and checks in files under ``data_dir``.

    If no ``data_dir`` is configured, nothing is stored.
    """

    def __init__(self, data_dir: str) -> None:
        self._root = data_dir
        self._threads = ThreadPoolExecutor(THREADS, "agent-files")
        self._next: dict[str, _Change] = {}
        """The latest queued change for each path."""
        self._writing: dict[str, _Change] = {}
        self._unflushed: set[str] = set()
        """The paths of the files with a pending write or deletion since the last
        ``flush``.
        """
        self._flushes: list[_Flush] = []
        self._writes = OperationGroup(
            "data_dir-write",
            "Failed persisting",
            "directory",
            lifetime="owner",
            level=logging.ERROR,
            reveals="",
        )

    @property
    def enabled(self) -> bool:
        """Whether the agent has a ``data_dir``."""
        return bool(self._root)

    @property
    def is_writing(self) -> bool:
        """Whether a change has not reached its file yet."""
        return bool(self._writing)

    async def stage(
        self, records: Sequence[StoredService | StoredCheck]
    ) -> list[StagedFile]:
        """Write services and checks to temporary files; return them for ``commit``.

        If a write raises ``OSError``, all the temporary files are deleted.
        """
        loop = asyncio.get_running_loop()
        contents = {self._path_of(record): _text(record) for record in records}
        results = await asyncio.gather(
            *(
                loop.run_in_executor(self._threads, _stage, path, data)
                for path, data in contents.items()
            ),
            return_exceptions=True,
        )
        for path, result in zip(contents, results, strict=True):
            self._report(path, result)
        staged = [result for result in results if isinstance(result, StagedFile)]
        for result in results:
            if isinstance(result, BaseException):
                self.discard(staged)
                raise result
        return staged

    def commit(self, staged: Sequence[StagedFile]) -> None:
        """Rename the temporary files in ``staged`` to their final names.

        The files hold services and checks. The method ``stage`` has already written
        them, so this step needs no more disk space.
        """
        for file in staged:
            self._put(file.path, file)

    def discard(self, staged: Sequence[StagedFile]) -> None:
        """Delete the temporary files from ``stage`` without committing them."""
        for file in staged:
            self._threads.submit(_replace, file.temp_path, None)

    def _path_of(self, record: StoredService | StoredCheck) -> str:
        if isinstance(record, StoredService):
            return self._path("services", record.service.id)
        return self._path("checks", record.check.check_id)

    def drop_service(self, service_id: str) -> None:
        """Delete a persisted service."""
        self._remove("services", service_id)

    def services(self) -> Iterator[StoredService]:
        """Yield the persisted services."""
        self._rename_consul_files(
            "services", StoredService, lambda record: record.service.id
        )
        for stored in self._load("services", StoredService):
            if has_both_ports(self._root, stored):  # An earlier version wrote the file.
                self._write("services", stored.service.id, stored)
            yield structs.replace(stored, service=restored_service(stored.service))

    def drop_check(self, check_id: str) -> None:
        """Delete a persisted check and, for a TTL check, its persisted result."""
        self._remove("checks", check_id)
        self._remove("checks/state", check_id)

    def checks(self) -> Iterator[StoredCheck]:
        """Yield the persisted checks."""
        self._rename_consul_files(
            "checks", StoredCheck, lambda record: record.check.check_id
        )
        self._rename_consul_files(
            "checks/state", StoredState, lambda record: record.check_id
        )
        for stored in self._load("checks", StoredCheck):
            if stored != _for_consul(stored):  # An earlier version wrote the file.
                self._write("checks", stored.check.check_id, stored)
            yield stored

    async def replace_token(
        self,
        record: type[StoredService | StoredCheck],
        key: str,
        old: str,
        new: str,
        *,
        had_same_reads: bool = False,
    ) -> None:
        """Replace the default token ``old`` in a persisted service or check.

        If ``new`` is the same token, the file records that its move is pending.
        """
        kind = "services" if record is StoredService else "checks"
        path = self._path(kind, key)
        await asyncio.sleep(0)
        while path in self._writing:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        with contextlib.suppress(OSError, msgspec.MsgspecError, ChecksumError):
            stored = _read_record(path, record) if self._root else None
            if stored and stored.token == old and stored.was_default_token is not False:
                mark = new == old or None
                changed = structs.replace(
                    stored,
                    token=new,
                    has_own_token=stored.has_own_token and bool(mark),
                    has_earlier_default=mark,
                    had_same_reads=(mark and had_same_reads) or None,
                )
                if changed != stored:
                    self._write(kind, key, changed)

    def save_state(self, state: StoredState) -> None:
        """Persist the latest result of a TTL check."""
        self._write("checks/state", state.check_id, state)

    def state(self, check_id: str, now: float) -> StoredState | None:
        """Return a TTL check's persisted result, or ``None`` if missing or expired.

        The file of an expired result is deleted.
        """
        if not self._root:
            return None
        path = self._path("checks/state", check_id)
        try:
            state = _record(self._read(path), StoredState)
        except FileNotFoundError:
            return None
        except OSError, msgspec.MsgspecError, ChecksumError:
            state = StoredState()
        if state.expires <= now:
            self._remove("checks/state", check_id)
            return None
        return state

    def _path(self, kind: str, key: str) -> str:
        return os.path.join(self._root, kind, sha256(key.encode()).hexdigest())

    def flush(self) -> Future[None] | None:
        """Return a future that waits for the queued file writes and deletions.

        The future covers the operations that were queued since the previous ``flush``
        call. It fails with ``OSError`` if one of the operations fails. Return ``None``
        if no such operation is still pending.
        """
        left, self._unflushed = self._unflushed, set()
        if not left:
            return None
        flush = _Flush(left, asyncio.get_running_loop().create_future())
        self._flushes.append(flush)
        return flush.done

    def _read(self, path: str) -> bytes:
        for waiting in (self._next, self._writing):
            if path in waiting:
                data = waiting[path]
                if data is None:
                    raise FileNotFoundError(path)
                assert isinstance(data, bytes), "check states are not staged"
                return data
        with open(path, "rb") as file:
            return file.read(MAX_FILE)

    def _write(self, kind: str, key: str, value: Record) -> None:
        if self._root:
            self._put(self._path(kind, key), _text(value))

    def _remove(self, kind: str, key: str) -> None:
        if self._root:
            self._put(self._path(kind, key), None)

    def _put(self, path: str, data: _Change) -> None:
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            _replace(path, data)
            return
        self._unflushed.add(path)
        if path in self._writing:
            if isinstance(superseded := self._next.get(path), StagedFile):
                self.discard([superseded])
            self._next[path] = data
        else:
            self._begin(loop, path, data)

    def _begin(self, loop: asyncio.AbstractEventLoop, path: str, data: _Change) -> None:
        self._writing[path] = data
        work = loop.run_in_executor(self._threads, _replace, path, data)
        work.add_done_callback(lambda done: self._written(loop, path, done))

    def _written(
        self, loop: asyncio.AbstractEventLoop, path: str, done: Future[None]
    ) -> None:
        del self._writing[path]
        error = None if done.cancelled() else done.exception()
        self._report(path, error)
        if path in self._next:
            self._begin(loop, path, self._next.pop(path))
            return
        self._unflushed.discard(path)
        for flush in list(self._flushes):
            if path in flush.left and flush.ended(path, error):
                self._flushes.remove(flush)

    def _report(self, path: str, outcome: object) -> None:
        """Record a write without the file's name, which is a hash of an ID."""
        if isinstance(outcome, BaseException):
            error = getattr(outcome, "strerror", None) or type(outcome).__name__
            self._writes.failed(os.path.dirname(path), error)
        elif self._writes:
            self._writes.succeeded(os.path.dirname(path))

    def _rename_consul_files[T](
        self, kind: str, record: type[T], id_of: Callable[[T], str]
    ) -> None:
        """Rename the service or check files that Consul 1.10 or older left in
        ``data_dir``.

        Those files are named by the MD5 hash of the ID instead of its SHA-256 hash.
        Without the rename, a deregistration would not delete the file, and a restart
        would register the record again. If both files exist, the newer file is kept.

        ``kind`` is the subdirectory, ``record`` is the type of the files' contents, and
        the function ``id_of`` returns a record's ID.
        """
        if not self._root:
            return
        for path in Path(self._root, kind).glob("[0-9a-f]" * _MD5_DIGITS):
            # Loading reports a file that cannot be read.
            with contextlib.suppress(OSError, msgspec.MsgspecError, ChecksumError):
                loaded = _record(self._read(str(path)), record)
                target = Path(self._path(kind, id_of(loaded)))
                if (
                    file_types.exists(target)
                    and target.stat().st_mtime >= path.stat().st_mtime
                ):
                    path.unlink()
                elif id_of(loaded):
                    path.replace(target)

    def _load[T](self, kind: str, record: type[T]) -> Iterator[T]:
        directory = os.path.join(self._root, kind)
        if not self._root:
            return
        try:
            names = sorted(os.listdir(directory))
        except FileNotFoundError:
            return
        except OSError as error:
            # Continuing would silently lose registered services.
            text = f'failed reading {kind} dir "{directory}": {format_os_error(error)}'
            raise StartError(text) from None
        for name in names:
            path = os.path.join(directory, name)
            if name.endswith(TEMP_SUFFIX):  # left over from an interrupted write
                with contextlib.suppress(OSError):
                    os.unlink(path)
                continue
            if not os.path.isfile(path):
                continue
            try:
                yield _read_record(path, record)
            except (OSError, msgspec.MsgspecError, ChecksumError) as error:
                log.error("Failed reading persisted file: file=%s %s", path, error)


def _text(value: Record) -> bytes:
    """Encode a service, check or check result as JSON with a checksum.

    Null fields are omitted, because Consul rejects some null fields when it reads the
    file.
    """
    if isinstance(value, StoredCheck):
        value = _for_consul(value)
    fields = _without_nulls(msgspec.to_builtins(value))
    if isinstance(value, StoredService) and value.service.ports:
        fields["Service"]["Port"] = 0  # Consul exits at a file with both (observed).
    return add_checksum(msgspec.json.encode(fields))


def _for_consul(stored: StoredCheck) -> StoredCheck:
    """Return a check in the form that Consul can load after a rollback.

    Consul drops a check whose definition is empty or has one of the fields that are
    cleared here (observed). The rest of the record has their values.
    """
    given = stored.chk_type
    if given is None or stored.check.type == "maintenance":
        return structs.replace(stored, chk_type=None)
    known = structs.replace(given, expected_status=None, expected_body="")
    return structs.replace(
        stored,
        chk_type=structs.replace(known, id="", service_id="", token=""),
        expected_status=given.expected_status or stored.expected_status,
        expected_body=given.expected_body or stored.expected_body,
    )


def _without_nulls(value: Any) -> Any:
    if isinstance(value, dict):
        members = cast("dict[str, Any]", value).items()
        return {key: _without_nulls(item) for key, item in members if item is not None}
    if isinstance(value, list):
        return [_without_nulls(item) for item in cast("list[Any]", value)]
    return value


def registered_ids(data_dir: str, kind: str) -> list[str]:
    """Return the IDs of the persisted ``services`` or ``checks``, and change no file.

    A file that cannot be decoded is listed by its name. Raises ``OSError``.
    """
    ids: list[str] = []
    with contextlib.suppress(FileNotFoundError):
        for path in Path(data_dir, kind).iterdir():
            if path.name.endswith(TEMP_SUFFIX) or not file_types.is_file(path):
                continue
            with path.open("rb") as file:
                text = file.read(MAX_FILE)
            try:
                if kind == "services":
                    ids.append(_record(text, StoredService).service.id)
                else:
                    ids.append(_record(text, StoredCheck).check.check_id)
            except msgspec.MsgspecError, ChecksumError:
                ids.append(path.name)
    return ids


def checks_with_expectations(data_dir: str) -> Iterator[str]:
    """Yield the IDs of the readable checks with an expected status or body."""
    for stored in saved_records(data_dir, "checks", StoredCheck):
        if stored.expected_status or stored.expected_body:
            yield stored.check.check_id


def saved_records[T](data_dir: str, kind: str, record: type[T]) -> Iterator[T]:
    """Yield the readable ``services`` or ``checks``, and change no file."""
    if not file_types.is_dir(directory := Path(data_dir, kind)):
        return  # Unlike ``glob``, this check reports an inaccessible ``data_dir``.
    for path in directory.glob("[0-9a-f]" * 64):
        with contextlib.suppress(OSError, msgspec.MsgspecError, ChecksumError):
            yield _read_record(str(path), record)


def has_both_ports(data_dir: str, stored: StoredService) -> bool:
    """Return whether a service's file has both ``Port`` and ``Ports``."""
    if not stored.service.ports:
        return False
    name = sha256(stored.service.id.encode()).hexdigest()
    try:
        saved = msgspec.json.decode(Path(data_dir, "services", name).read_bytes())
        return bool(saved["Service"].get("Port"))
    except OSError, msgspec.MsgspecError:
        return False


def unreadable_files(data_dir: str) -> Iterator[str]:
    """Yield ``path (reason)`` for each file that an agent could not load."""
    kinds = {
        "services": StoredService,
        "checks": StoredCheck,
        "checks/state": StoredState,
    }
    for kind, record in kinds.items():
        try:
            paths = [
                path
                for path in Path(data_dir, kind).iterdir()
                if file_types.is_file(path)
            ]
        except FileNotFoundError:
            continue
        except OSError as error:
            yield f"{Path(data_dir, kind)} ({error.strerror})"
            continue
        for path in paths:
            try:
                if not path.name.endswith(TEMP_SUFFIX):
                    _read_record(str(path), record)
            except FileNotFoundError:
                pass  # The running agent has just deleted it.
            except (OSError, msgspec.MsgspecError, ChecksumError) as error:
                yield f"{path} ({getattr(error, 'strerror', error)})"


def _read_record[T](path: str, kind: type[T]) -> T:
    with open(path, "rb") as file:
        loaded = _record(file.read(MAX_FILE), kind)
    if isinstance(loaded, StoredService):
        if not (loaded.service.id and loaded.service.service):
            raise ChecksumError("the record in services has no ID or name")
    elif isinstance(loaded, StoredCheck) and not loaded.check.check_id:
        raise ChecksumError("the record in checks has no ID or name")
    return loaded


def _record[T](text: bytes, kind: type[T]) -> T:
    return msgspec.json.decode(verify_checksum(text), type=kind)


class _Flush:
    """A waiter for the completion of a set of file writes."""

    def __init__(self, left: set[str], done: Future[None]) -> None:
        self.left = left
        self.done = done

    def ended(self, path: str, error: BaseException | None) -> bool:
        """Record that the write of ``path`` has finished or failed.

        Return whether the flush is over, because all of its writes are done or one has
        failed.
        """
        self.left.discard(path)
        if self.done.done():
            return True
        if error is not None:
            self.done.set_exception(error)
        elif not self.left:
            self.done.set_result(None)
        return self.done.done()


def _stage(path: str, data: bytes) -> StagedFile:
    make_directories(os.path.dirname(path), 0o700)
    descriptor, temp_path = open_temp_file(path)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            sync_file(descriptor)
    except OSError:
        os.unlink(temp_path)
        raise
    return StagedFile(path, temp_path)


def _replace(path: str, data: _Change) -> None:
    if isinstance(data, StagedFile):
        replace(data.temp_path, path)
        return
    if data is None:
        with contextlib.suppress(FileNotFoundError):
            remove(path)
        return
    try:
        replace_file(path, data)
    except FileNotFoundError:
        make_directories(os.path.dirname(path), 0o700)
        replace_file(path, data)
