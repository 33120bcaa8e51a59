"""Builders of the expensive inputs in ``parser_table.py``."""

from __future__ import annotations

import gzip
import tarfile
from random import Random

from gossip_peers import compressed
from memory_archives import write_archive

from pyconsul.gossip import codec, lzw
from pyconsul.gossip.messages import Alive
from pyconsul.gossip.packet import make_compound
from pyconsul.state.snapshot_archive import SnapshotMeta

KIB, MIB = 1 << 10, 1 << 20
MEMBER_PORT = 1
"""The port of announced members. A test with a real agent sets one that it owns."""


def any_of(template: str, count: int) -> bytes:
    """Return a filter of ``count`` numbered comparisons."""
    return " or ".join(map(template.format, range(count))).encode()


def numbered(template: str, count: int) -> bytes:
    """Return ``count`` numbered copies of a text."""
    return "".join(map(template.format, range(count))).encode()


def array_of(item: bytes, count: int) -> bytes:
    """Return a msgpack array of one repeated, encoded item."""
    return b"\xdd" + count.to_bytes(4, "big") + item * count


def compressed_noise(size: int) -> bytes:
    """Return a gossip packet that needs about one LZW code for every two bytes."""
    return compressed(b"\x08" + bytes(Random(0).choices(b"abcdefghijklmnop", k=size)))


def alive_messages(count: int) -> bytes:
    """Return a gossip packet whose nested compounds announce ``count`` members."""
    versions = bytes((1, 5, 2, 2, 5, 4))
    messages = [
        codec.encode_alive(Alive(1, f"n{at}", "127.0.0.1", MEMBER_PORT, b"", versions))
        for at in range(count)
    ]
    groups = [make_compound(messages[at : at + 255]) for at in range(0, count, 255)]
    return compressed(make_compound(groups))


def nested_compression() -> bytes:
    """Return a gossip packet of a few kB that unpacks to 25 MB."""
    return compressed(make_compound([compressed(b"\x08" + bytes(1_000_000))] * 25))


def lzw_zeros(size: int) -> bytes:
    """Return LZW data that unpacks to at least ``size`` zeros, without compressing."""
    codes = [0, *range(lzw.END + 1, lzw.CODE_MAX - 1)]
    bits = position = unpacked = 0
    while unpacked < size:
        for length, code in enumerate((*codes, lzw.CLEAR), 1):
            is_last = unpacked >= size
            bits |= (lzw.END if is_last else code) << position
            position += (lzw.END + length - 1).bit_length()
            if is_last:
                break
            unpacked += length * (code != lzw.CLEAR)
    return bits.to_bytes(position // 8 + 1, "little")


def archive_with_extensions(count: int) -> bytes:
    """Return a snapshot archive that starts with ``count`` headers of 1 MiB each."""
    member = tarfile.TarInfo("x")
    member.size, member.type = MIB, tarfile.XHDTYPE
    extension = gzip.compress(member.tobuf(tarfile.GNU_FORMAT) + bytes(MIB))
    return extension * count + write_archive(SnapshotMeta(), b"")


def yaml_aliases(levels: int) -> bytes:
    """Return YAML whose aliases expand to more than ``10 ** levels`` values."""
    lines = ["a0: &a0 x"] + [
        f"a{at + 1}: &a{at + 1} [{', '.join([f'*a{at}'] * 10)}]" for at in range(levels)
    ]
    return "\n".join(lines).encode()


def http_request(method: str, target: bytes, body: bytes = b"") -> bytes:
    """Return an HTTP/1.1 request without a token."""
    head = b"%s %s HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n"
    return head % (method.encode(), target, len(body)) + body


def dns_query(size: int) -> bytes:
    """Return a DNS query of ``size`` bytes that is padded with empty EDNS options."""
    head = bytes.fromhex("abcd01000001000000000001") + b"\x06consul\0\0\1\0\1"
    head += b"\0\0\x29\x10\0\0\0\0\0"
    length = size - len(head) - 2
    return head + length.to_bytes(2, "big") + bytes(length)
