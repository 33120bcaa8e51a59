"""Which archives count as the snapshot agent's own, and which of them expire."""

import gzip
import struct
from random import Random

import pytest
from memory_archives import write_archive

from pyconsul.backup.errors import BackupError
from pyconsul.backup.inventory import StoredArchive, expired, inventory, marked
from pyconsul.state.snapshot_archive import SnapshotMeta

FIRST, LAST = 10**18, 10**19 - 1
META = SnapshotMeta(index=7, configuration={"Servers": [{"ID": "s1"}]})
ARCHIVE = write_archive(META, b"state")


def name(number):
    return f"consul-{number}.snap"


def stored(number, index=0, origin="agent", server="s1"):
    return StoredArchive(name(FIRST + number), origin, index, frozenset([server]))


class OneFile:
    def __init__(self, number, content):
        self.number, self.content = number, content

    def names(self):
        return [name(self.number)]

    def get(self, _, size):
        if self.content is None:
            raise BackupError("denied")
        yield self.content[:size]


@pytest.mark.parametrize(
    ("number", "content", "origin", "index"),
    [
        (FIRST, marked(ARCHIVE, FIRST), "agent", 7),
        (LAST, marked(ARCHIVE, LAST), "agent", 7),
        (FIRST - 1, marked(ARCHIVE, FIRST - 1), "foreign", 0),
        (LAST + 1, marked(ARCHIVE, LAST + 1), "foreign", 0),
        (FIRST + 1, marked(ARCHIVE, FIRST), "foreign", 7),
        (FIRST, ARCHIVE, "unmarked", 7),
        (FIRST, ARCHIVE[:10], "foreign", 0),
        (FIRST, ARCHIVE[:11], "unmarked", 0),
        (FIRST, gzip.compress(bytes(600), mtime=0), "unmarked", 0),
        (FIRST, b"these are only some notes", "foreign", 0),
        (FIRST, None, "unreadable", 0),
    ],
    ids=range(11),
)
def test_the_origin_comes_from_the_first_bytes(number, content, origin, index):
    [archive] = inventory(OneFile(number, content), None)
    assert (archive.origin, archive.index) == (origin, index)
    assert archive.servers == ({"s1"} if index else set())
    assert archive.taken_at == (number / 1e9 if FIRST <= number <= LAST else None)


def test_the_mark_is_a_gzip_extra_field_that_never_changes():
    field = b"\x0c\x00PC\x08\x00" + struct.pack("<Q", FIRST)
    assert marked(ARCHIVE, FIRST)[10:24] == field
    assert gzip.decompress(marked(ARCHIVE, FIRST)) == gzip.decompress(ARCHIVE)


@pytest.mark.parametrize("flags", range(32))
def test_a_header_with_an_extra_field_or_a_checksum_is_not_marked(flags):
    chunk = b"\x1f\x8b\x08" + bytes([flags]) + bytes(6) + b"rest"
    field, added = marked(ARCHIVE, FIRST)[10:24], 4
    if not flags & 24:  # A name or a comment leaves no place for the lineage.
        field, added = field + b" " * 320 + b"\0", 20
    with_mark = chunk[:3] + bytes([flags | added]) + chunk[4:10] + field + b"rest"
    assert marked(chunk, FIRST) == (chunk if flags & 6 else with_mark)
    assert marked(chunk[:10], FIRST) == chunk[:10]
    assert marked(b"x" + chunk[1:], FIRST) == b"x" + chunk[1:]


def test_an_archive_follows_only_a_lower_index_of_the_same_cluster():
    assert stored(1, 2).follows(stored(2, 1))
    assert not stored(2, 1).follows(stored(1, 1))
    assert not stored(2, 2).follows(stored(1, 1, server="s2"))


def test_retention_keeps_the_newest_states_whatever_the_clock_said():
    for seed in range(500):
        random = Random(seed)
        count, retain = random.randrange(8), random.randint(1, 5)
        # The position in this list is the Raft index. A fast clock adds 100 to an ID.
        own = [stored(20 + at + random.choice([0, 0, 100]), at) for at in range(count)]
        origins = random.choices(["unmarked", "foreign", "unreadable"], k=3)
        numbers = random.sample([*range(10), *range(40, 50)], 3)
        others = [stored(n, origin=o) for n, o in zip(numbers, origins, strict=True)]
        uncertain = own + [a for a in others if a.origin == "unreadable"]
        first = min((archive.id for archive in uncertain), default=FIRST + 45)
        inherited = sorted(
            (a for a in others if a.origin == "unmarked" and a.id < first),
            key=lambda archive: archive.id,
        )
        ordered = (inherited if len(uncertain) < retain else []) + own
        everything = sorted(own + others, key=lambda archive: archive.id)
        deleted = set(expired(everything, retain, stored(45, 100)))
        assert len(deleted) == max(0, len(ordered) - retain + 1), seed
        assert deleted <= {archive.name for archive in ordered}, seed
        if ordered == own or all(archive.id < FIRST + 45 for archive in ordered):
            assert deleted == {a.name for a in ordered[: len(deleted)]}, seed
