"""Entry points and inputs of the readers of Consul's files, for ``parser_table.py``."""

import io
import json
from pathlib import Path

from pyconsul.net.consul_store import bolt, log, snapshots, wal
from pyconsul.net.consul_store.bolt_writer import write_bolt
from pyconsul.raft.messages import Entry

_SEGMENT = wal.Segment(0, 1, 1, 0, wal.CODEC)
_HEADER = wal.HEADER.pack(wal.MAGIC, 1, 0, wal.CODEC)
WAL = bytes.fromhex(
    "0d6beb58000000000100000000000000000000000000000001000000000000000100000015000000"
    "010100016100747474747474747474747474747474000000030000002c9968200100000016000000"
    "02010001620163747474747474747474747474747474000003000000adba554a"
)
"""A segment with two batches."""
SEGMENTS = b'{"Segments":[{"ID":1,"BaseIndex":1,"MinIndex":1,"MaxIndex":0,"Codec":1}]}'
META = json.dumps(
    {
        "Version": 1,
        "ID": "2-9-1",
        "Index": 9,
        "Term": 2,
        "Size": 1,
        "CRC": "AAAAAAAAAAA=",
    }
    | {"Configuration": {"Servers": [{"Suffrage": 0, "ID": "a", "Address": "b"}]}}
).encode()


def read_bolt(data):
    for _ in log.bolt_entries(io.BytesIO(data), 0):
        pass


def read_wal(data):
    for _ in wal.read_segment(io.BytesIO(data), _SEGMENT):
        pass


def read_meta(data):
    snapshots.decode_meta(Path("2-9-1"), data)


def bolt_of(count, size=1):
    entries = (Entry(n, 1, 0, bytes(size)) for n in range(1, count + 1))
    log.write_log(file := io.BytesIO(), log.Vote(1, "a"), entries)
    return file.getvalue()


def bolt_with_value(value):
    write_bolt(file := io.BytesIO(), {b"logs": [((1).to_bytes(8), value)]})
    return file.getvalue()


def bolt_with_nested_maps():
    value = b"\x80"
    for _ in range(5):
        value = b"\x8f" + b"".join(b"\xa1%c%b" % (97 + n, value) for n in range(15))
    return bolt_with_value(value)


def bolt_with_oversized_page():
    return bolt_with_value(bytes(bolt.PAGE_BYTES_MAX))


def wal_with_frames(count):
    """Return one batch of tiny entries without a commit."""
    return _HEADER + (wal.FRAME.pack(wal.ENTRY, 8) + b"\2" + bytes(7)) * count


def wal_with_false_batches():
    """Return a torn batch in which every third word looks like the start of a batch."""
    return _HEADER + (wal.FRAME.pack(wal.ENTRY, 8) + b"\2" + bytes(15)) * 100_000


def repeated(document, item, size):
    """Repeat an item of a JSON list until the document has about ``size`` bytes."""
    start = document.index(item)
    one = document[start : document.index(b"}", start) + 1] + b","
    return document[:start] + one * (size // len(one)) + document[start:]
