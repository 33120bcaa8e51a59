"""Encryption, verification, retention and the schedule, without a network."""

import asyncio
import io
import os
import threading

import pytest
from memory_archives import write_archive

from pyconsul.backup import archive, encryption, runner
from pyconsul.backup.config import Config
from pyconsul.backup.encryption import SEGMENT_BYTES
from pyconsul.backup.errors import BackupError
from pyconsul.backup.storage import Directory
from pyconsul.state.snapshot_archive import SnapshotMeta
from pyconsul.types.gomsgpack import pack
from pyconsul_client.options import Options
from pyconsul_support.runtime.logger import ToolLogger

KEY = bytes(range(32))
STATE = pack({"LastIndex": 7}) + b"\x02" + pack({"Key": "a", "Value": "b"})


def apply(function, data, key=KEY):
    out = io.BytesIO()
    function(key, io.BytesIO(data), out)
    return out.getvalue()


@pytest.fixture
def serve(monkeypatch):
    def respond_with(data):
        monkeypatch.setattr(
            archive, "_download", lambda _, file, _id: archive.spool([data], file)
        )

    respond_with(write_archive(SnapshotMeta(index=7), STATE))
    return respond_with


@pytest.mark.parametrize("size", [0, 1, SEGMENT_BYTES, 2 * SEGMENT_BYTES + 1])
def test_encryption_round_trip(size):
    data = os.urandom(size)
    assert apply(encryption.decrypt, apply(encryption.encrypt, data)) == data


def test_the_stored_encryption_format_stays_readable():
    stored = bytes.fromhex(
        "7079636f6e73756c2d736e61702d310a7373737373737373737373737373737373737373"
        "737373737373737373737373e01dfb698bc7f4c0ca58545331faae5ff6a2d38ed70c736d"
    )
    assert apply(encryption.decrypt, stored) == b"snapshot"


def test_truncation_reordering_and_plain_archives_are_rejected():
    data = apply(encryption.encrypt, os.urandom(2 * SEGMENT_BYTES))
    head, size = 48, SEGMENT_BYTES + 16
    first, second = data[head : head + size], data[head + size : head + 2 * size]
    swapped = data[:head] + second + first + data[-16:]
    for damaged in (data[:-16], data[:head], data[:20], data + b"x", swapped, b"plain"):
        with pytest.raises(BackupError):
            apply(encryption.decrypt, damaged)


@pytest.mark.parametrize("key", [None, KEY])
@pytest.mark.parametrize("state", [STATE[:-1], STATE + b"\x02\xc1"])
def test_a_bad_record_fails_despite_correct_checksums(serve, state, key):
    serve(write_archive(SnapshotMeta(), state))
    with pytest.raises(BackupError, match="failed verification"):
        archive.create_archive(Options(), key, "")


def test_abandoned_partial_files_are_removed(tmp_path):
    old, recent = (f".consul-{10**18 + number}.snap.ab.tmp" for number in (1, 2))
    manual = ".consul-20260101.snap.ab.tmp"
    for name in (old, recent, manual):
        (tmp_path / name).touch()
    for name in (old, manual):
        os.utime(tmp_path / name, (0, 0))
    Directory(str(tmp_path)).put("consul-3.snap", io.BytesIO(b"x"))
    assert sorted(os.listdir(tmp_path)) == [recent, manual, "consul-3.snap"]


def two_directories(tmp_path):
    directories = [{"path": f"{tmp_path}/{name}"} for name in "ab"]
    config = Config({"backup_destinations": {"local_storage": directories}})
    return runner.Runner(config, Options(), ToolLogger(5))


@pytest.mark.usefixtures("serve")
def test_a_retry_goes_only_to_the_destination_that_failed(tmp_path, monkeypatch):
    (tmp_path / "a").mkdir()
    backups = two_directories(tmp_path)
    monkeypatch.setattr(runner, "now", lambda: 100.0)
    asyncio.run(backups.back_up(backups.claim_due()))
    assert [one.due for one in backups.status.destinations] == [3700, 110]
    assert backups.status.check()[0] == "critical"

    (tmp_path / "b").mkdir()
    monkeypatch.setattr(runner, "now", lambda: 110.0)
    asyncio.run(backups.back_up(backups.claim_due()))
    assert [len([*tmp_path.glob(f"{name}/*.snap")]) for name in "ab"] == [1, 1]
    assert backups.status.check()[0] == "passing"


@pytest.mark.usefixtures("serve")
def test_a_hung_destination_does_not_stop_the_others(tmp_path, monkeypatch):
    for name in "ab":
        (tmp_path / name).mkdir()
    backups, resume, put = two_directories(tmp_path), threading.Event(), Directory.put
    hung, healthy = backups.status.destinations

    def slow_put(self, name, file):
        if self._path.endswith("a"):
            resume.wait(60)
        put(self, name, file)

    async def until(condition):
        while not condition():
            changed = asyncio.Event()
            backups.changed = changed.set
            await changed.wait()

    async def scenario():
        await backups.back_up(backups.claim_due())
        await until(lambda: healthy.successes == 1)
        assert "has not finished after" in hung.error
        hung.due = healthy.due = 0
        await backups.back_up(backups.claim_due())
        await until(lambda: healthy.successes == 2)
        assert hung.error == "the previous upload has not finished"
        resume.set()
        await until(lambda: hung.successes == 1)

    monkeypatch.setattr(Directory, "put", slow_put)
    monkeypatch.setattr(runner, "STORE_TIMEOUT_MIN_S", 0.01)
    backups.status.interval_s = 0.01
    asyncio.run(scenario())
    assert [len([*tmp_path.glob(f"{name}/*.snap")]) for name in "ab"] == [1, 2]
