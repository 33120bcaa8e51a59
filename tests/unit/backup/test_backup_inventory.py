"""Retention and ``-latest`` rely on contents, not on names and clocks."""

import asyncio
import base64
import os
import time
from types import SimpleNamespace

import pytest
from memory_archives import write_archive

from pyconsul.backup import archive
from pyconsul.backup.config import load
from pyconsul.backup.errors import BackupError
from pyconsul.backup.runner import Runner
from pyconsul.backup.sources import open_archive
from pyconsul.state import identity
from pyconsul.state.snapshot import with_restore_id, with_undone_period
from pyconsul.state.snapshot_archive import (
    ArchiveError,
    SnapshotMeta,
    read_archive_file,
)
from pyconsul.state.store import StateStore
from pyconsul.types.gomsgpack import pack
from pyconsul.types.kv.history import UndonePeriod
from pyconsul_client.options import Options
from pyconsul_support.runtime.logger import ToolLogger

HOUR, YEAR = 3600, 365 * 86400


def cluster(datacenter_id, restored=None, at=0):
    """Return a ``state.bin``. ``restored`` is a snapshot's index and its new index."""
    state = StateStore()
    state.apply(1, identity.set_command(identity.DATACENTER_ID, datacenter_id))
    chunks = state.snapshot().chunks()
    if restored:
        saved, index = restored
        period = UndonePeriod(saved, 0, time.time_ns() + at * 10**9, index)
        chunks = with_undone_period(with_restore_id(chunks, "r", index), period)
    return b"".join(chunks)


def snapshot(index, server="s1", state=None):
    meta = SnapshotMeta(index=index, configuration={"Servers": [{"ID": server}]})
    return write_archive(meta, state or pack({"LastIndex": index}))


class Backups:
    """A directory. ``clock`` is the writer's offset from the real time in seconds."""

    def __init__(self, path, monkeypatch):
        self.path, self.patch = path, monkeypatch.setattr
        self.settings = {}

    def encrypt(self):
        key = self.path / "key"
        key.write_bytes(base64.b64encode(os.urandom(32)))
        self.settings = {"snapshot.encryption_key_file": str(key)}

    def take(self, index, clock=0, retain=2, server="s1", state=None):
        at = time.time_ns() + clock * 10**9
        self.patch(archive, "time", SimpleNamespace(time_ns=lambda: at))
        data = snapshot(index, server, state)
        pieces = (data[start : start + 7] for start in range(0, len(data), 7))
        self.patch(archive.oneshot, "stream", lambda *_, **__: (200, {}, pieces))
        settings = {"local_storage.path": str(self.path), "snapshot.retain": retain}
        runner = Runner(load([], settings | self.settings), Options(), ToolLogger(5))
        asyncio.run(runner.back_up(runner.claim_due()))
        assert runner.status.check()[0] == "passing"
        return next(self.path.glob(f"consul-{at}.snap*"))

    def unmarked(self, index, clock=0):
        """Write an archive as release 0.2 or ``snapshot save`` does."""
        path = self.path / f"consul-{time.time_ns() + clock * 10**9}.snap"
        path.write_bytes(snapshot(index))
        return path

    def stored(self):
        return set(self.path.glob("*.snap*"))

    def latest(self):
        config = load([], self.settings)
        with open_archive(str(self.path), config, latest=True) as (label, file):
            return read_archive_file(file, None).index, label


@pytest.fixture
def backups(tmp_path, monkeypatch):
    return Backups(tmp_path, monkeypatch)


def test_retention_deletes_only_what_the_snapshot_agent_wrote(backups):
    dated = backups.path / "consul-20260101.snap"
    dated.write_bytes(snapshot(1))
    (backups.path / "loop").symlink_to("loop")
    first = backups.take(2)
    copied = backups.path / f"consul-{time.time_ns()}.snap"
    copied.write_bytes(first.read_bytes())
    manual = backups.unmarked(2)
    replaced = backups.take(3)
    replaced.write_bytes(b"notes")
    taken = [backups.take(index) for index in (4, 5, 6, 7)]
    assert backups.stored() == {dated, copied, manual, replaced, *taken[2:]}


def test_retention_continues_with_the_archives_of_an_earlier_release(backups):
    _, second = backups.unmarked(1, -2 * HOUR), backups.unmarked(2, -HOUR)
    third = backups.take(3)
    assert set(backups.path.iterdir()) == {second, third}
    assert {third, backups.take(4)} == backups.stored()


def test_retain_zero_keeps_everything(backups):
    assert {backups.take(index, retain=0) for index in (1, 2, 3)} == backups.stored()


def test_an_archive_that_was_removed_does_not_count(backups):
    first = backups.take(1)
    backups.take(2).unlink()
    assert backups.latest()[0] == 1
    assert {first, backups.take(3)} == backups.stored()


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_fast_clock_does_not_change_the_order(backups, is_encrypted):
    if is_encrypted:
        backups.encrypt()
    backups.take(1)
    wrong = backups.take(2, YEAR)
    index, label = backups.latest()
    assert (index, "in the future" in label) == (2, True)
    third = backups.take(3)
    assert backups.latest()[0] == 3
    assert backups.stored() == {wrong, third}
    assert {third, backups.take(4)} == backups.stored()


def test_a_slow_clock_is_an_error_until_the_next_backup(backups):
    for index, clock in ((1, 0), (2, 0), (3, -YEAR)):
        backups.take(index, clock, retain=5)
    with pytest.raises(BackupError, match=r"lower Raft index \(2\)"):
        backups.latest()
    backups.take(4, retain=5)
    assert backups.latest()[0] == 4


@pytest.mark.parametrize("kept", [0, 30, -10])
def test_a_damaged_archive_is_not_replaced_by_an_older_one(backups, kept):
    backups.take(1)
    newest = backups.take(2)
    newest.write_bytes(newest.read_bytes()[:kept])
    with pytest.raises((ArchiveError, BackupError)):
        backups.latest()


def test_the_age_of_the_chosen_archive_is_reported(backups):
    backups.unmarked(1, -3 * HOUR)
    path = backups.unmarked(2, -2 * HOUR)
    index, label = backups.latest()
    assert (index, label.partition(" (taken at ")[0]) == (2, str(path))
    assert label.endswith(", 2h 0m ago)")


@pytest.mark.parametrize("server", ["s1", "rebuilt"])
def test_a_higher_index_is_kept_and_fails_latest_whatever_its_servers(backups, server):
    lost = backups.take(900)
    taken = [backups.take(index, server=server) for index in (5, 6, 7)]
    assert backups.stored() == {lost, *taken[1:]}
    with pytest.raises(BackupError, match=rf"lower Raft index \(7\) than {lost.name}"):
        backups.latest()


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize("server", ["s1", "rebuilt"])
def test_another_datacenter_id_is_kept_at_any_index(backups, server, is_encrypted):
    if is_encrypted:
        backups.encrypt()
    lost = backups.take(9, state=cluster("lost"))
    taken = [backups.take(n, server=server, state=cluster("new")) for n in (10, 11, 12)]
    assert backups.stored() == {lost, *taken[1:]}
    with pytest.raises(BackupError, match=f"{lost.name} has another datacenter ID"):
        backups.latest()


def test_retention_continues_after_an_upgrade_that_replaces_every_server(backups):
    state = cluster("dc", restored=(1, 2), at=-YEAR)
    backups.take(10)
    backups.take(11, server="s2", state=state)
    assert backups.latest()[0] == 11
    assert {backups.take(n, server="s3", state=state) for n in (12, 13)} == (
        backups.stored()
    )


def test_retention_continues_after_a_restore_on_the_same_servers(backups):
    for index in (10, 20):
        backups.take(index, state=cluster("dc"))
    state = cluster("dc", restored=(10, 25))
    first = backups.take(30, state=state)
    assert backups.latest()[0] == 30
    assert {first, backups.take(31, state=state)} == backups.stored()


def test_the_archives_from_before_a_recovery_do_not_displace_the_real_ones(backups):
    real = backups.take(10, state=cluster("dc"))
    empty = {backups.take(n, server="new", state=cluster("empty")) for n in (4, 5)}
    first = backups.take(30, server="new", state=cluster("dc", restored=(10, 25)))
    assert backups.stored() == {real, first, *empty}
    assert backups.latest()[0] == 30


@pytest.mark.parametrize("index", [11, 5000], ids=["new", "long-running"])
def test_a_restored_copy_expires_none_of_the_newer_backups(backups, index):
    backups.take(10, state=cluster("dc"))
    newer = backups.take(20, state=cluster("dc"))
    copy = {"server": "staging", "state": cluster("dc", restored=(10, index))}
    backups.take(index + 1, **copy)
    assert backups.latest()[0] == index + 1  # So far, it can be a recovery.
    newest = backups.take(30, state=cluster("dc"))
    with pytest.raises(BackupError, match="two clusters share the destination"):
        backups.latest()
    last = backups.take(index + 2, retain=1, **copy)
    assert backups.stored() == {newer, newest, last}
    with pytest.raises(BackupError, match=f"{newest.name}.* two clusters share"):
        backups.latest()


def test_an_archive_from_the_future_needs_another_to_compare_with(backups):
    path = backups.unmarked(1, YEAR)
    with pytest.raises(BackupError, match=f"{path.name} is dated 364d 23h in the"):
        backups.latest()
    backups.take(2)
    assert backups.latest()[0] == 2
