"""Import Consul's Raft data when a server first starts on Consul's ``data_dir``."""

from __future__ import annotations

import collections
import contextlib
import logging
import time
from collections.abc import Generator, Iterator
from pathlib import Path

from pyconsul.agent.cluster.log_rules import mark_rules_unknown
from pyconsul.agent.cluster.way_back import TAKEN_OVER_FILE
from pyconsul.agent.takeover.conversion import (
    LOG,
    SNAPSHOTS,
    Conversion,
    link_or_copy,
)
from pyconsul.agent.takeover.survey import (
    Survey,
    entries_after,
    find_consul_data,
    latest_vote,
    lock_consul,
    survey,
)
from pyconsul.agent.takeover.two_logs import Choice, Newer, compare_logs
from pyconsul.net.consul_store.errors import DamagedError, StoreError, UnsupportedError
from pyconsul.net.consul_store.log import BOLT_FILE, log_path
from pyconsul.net.disk.hard_state import write_hard_state
from pyconsul.net.disk.segments import write_segments
from pyconsul.net.disk.snapshots import write_meta
from pyconsul.raft.messages import Entry
from pyconsul.types.errors import StartError, format_os_error
from pyconsul_support.system import file_types

log = logging.getLogger("server")
PROGRESS_S = 2.0
_USING = "Found two Raft logs, and using %s: %s. The other log is now in %s"
_REMEDIES: dict[type[Exception], str] = {
    DamagedError: (
        "If the other servers have a leader, move the raft directory away, and the "
        "leader sends the data"
    ),
    UnsupportedError: "Keep running Consul, and see 'pyconsul migrate check'",
}


def explain(error: StoreError | OSError) -> str:
    """Return why a server cannot take over Consul's data, and what to do."""
    cause = format_os_error(error) if isinstance(error, OSError) else str(error)
    remedy = _REMEDIES.get(type(error))
    return f"cannot import Consul's Raft data: {cause}" + (
        f". {remedy}" if remedy else ""
    )


class Importer:
    """Takes over a ``raft`` directory. All methods block, and raise ``StartError``.

    Until ``commit``, Consul can still start on the directory.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._conversion = Conversion(directory)
        self._locks = contextlib.ExitStack()
        self._found: Survey | None = None
        self._choice: Choice | None = None
        self._began = self._reported = time.monotonic()
        self._bytes = collections.Counter[str]()

    def prepare(self) -> None:
        """Finish an interrupted conversion, and stage Consul's data if there is any."""
        if self._conversion.is_unfinished:
            log.info("Finishing an interrupted conversion: path=%s", self._directory)
            with _finishing():
                self._conversion.finish()
        try:
            self._choice = compare_logs(self._directory)
            if (path := find_consul_data(self._directory, self._choice)) is None:
                self._conversion.discard()
                return
            lock_consul(self._directory, self._locks)
            log.info("Importing Consul's Raft data: path=%s", path)
            found = survey(self._directory, self._progress)
            with self._conversion.staging():
                self._stage(found)
            self._found = found
        except (StoreError, OSError) as error:
            raise StartError(f"{explain(error)}. Nothing was changed") from None

    def commit(self) -> None:
        """Replace Consul's files with the staged ones, if there are any."""
        if self._choice is not None:
            self._keep_one_log(self._choice)
        if (found := self._found) is None:
            self._conversion.update_guard()
            return
        with _finishing():
            backup = self._conversion.commit_import()
        log.info(
            "Imported Consul's Raft data: snapshot_index=%d entries=%d term=%d "
            "duration=%.1fs backup=%s",
            *(found.base.index, found.entries, found.hard_state.term),
            *(time.monotonic() - self._began, backup),
        )

    def close(self) -> None:
        """Delete the files of an uncommitted import, and release Consul's locks."""
        with self._locks, contextlib.suppress(OSError):
            if self._found is not None:
                self._conversion.discard()

    def _keep_one_log(self, choice: Choice) -> None:
        """Move the outdated one of two logs to a backup, and report the choice."""
        directory, reason = self._directory, choice.reason
        if choice.newer is Newer.CONSUL:
            with _finishing():
                backup = self._conversion.set_own_log_aside()
            log.warning(_USING, "Consul's", reason, backup)
            return
        if choice.newer is Newer.PYCONSUL:
            try:
                lock_consul(directory, self._locks)
                write_hard_state(directory, latest_vote(directory))
                backup = self._conversion.set_consul_log_aside()
            except (StoreError, OSError) as error:
                reason += f", but Consul's log cannot be moved to a backup ({error})"
            else:
                log.warning(_USING, "pyconsul's", reason, backup)
                return
        log.warning(
            "Found two Raft logs, and using pyconsul's: %s. Consul's log stays in %s. "
            "If that log has your data, stop all servers and move %s away on each",
            *(reason, log_path(directory), directory / LOG),
        )

    def _stage(self, found: Survey) -> None:
        new = self._conversion.new
        if (snapshot := found.snapshot) is not None:
            (target := new / SNAPSHOTS / snapshot.path.parent.name).mkdir(mode=0o700)
            link_or_copy(snapshot.path, target / snapshot.path.name)
            write_meta(target, target.name, snapshot.meta, snapshot.size, found.sha256)
        write_segments(new / LOG, found.base.index + 1, self._entries(found))
        write_hard_state(new, found.hard_state)
        mark_rules_unknown(new)
        (new / TAKEN_OVER_FILE).touch(0o600)
        if file_types.exists(database := self._directory / BOLT_FILE):
            link_or_copy(database, self._conversion.old / BOLT_FILE)
        self._conversion.stage_guard()

    def _entries(self, found: Survey) -> Iterator[Entry]:
        count = 0
        for entry in entries_after(self._directory, found.base):
            count += 1
            self._progress("writing the log", len(entry.data))
            yield entry
        if count != found.entries:
            raise StoreError("the log changed during the import")

    def _progress(self, step: str, size: int) -> None:
        self._bytes[step] += size
        if (now := time.monotonic()) - self._reported >= PROGRESS_S:
            self._reported = now
            done = self._bytes[step] >> 20
            log.info('Importing Consul\'s Raft data: step="%s" done=%dMiB', step, done)


@contextlib.contextmanager
def _finishing() -> Generator[None]:
    try:
        yield
    except StoreError as error:
        raise StartError(str(error)) from None
    except OSError as error:
        raise StartError(
            f"cannot convert the Raft data: {format_os_error(error, 'move')}. "
            "The next start continues the conversion"
        ) from None
