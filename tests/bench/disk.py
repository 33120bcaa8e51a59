"""Measures the disk space that a server needs.

    python tests/bench/disk.py [KEYS]

A durable server gets 100,000 keys of 1,000 bytes, in transactions of 64 keys, and each
key is then overwritten three times. The size of the data directory is sampled every
20 ms, so the peak includes a snapshot that is being written.
"""

from __future__ import annotations

import base64
import contextlib
import os
import sys
import tempfile
import threading
from pathlib import Path

from harness import agent

KEYS, VALUE_BYTES, PASSES, BATCH = 100_000, 1000, 4, 64
MIB = 1 << 20


def sizes(directory: str) -> list[int]:
    """Return the size of each file. The server can delete one at any time."""
    found: list[int] = []
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                found.append(Path(parent, name).stat().st_size)
    return found


def main() -> None:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else KEYS
    samples, is_done = [0], threading.Event()
    with (
        tempfile.TemporaryDirectory() as directory,
        agent(data_dir=directory, pin=False) as server,
    ):

        def sample() -> None:
            while not is_done.wait(0.02):
                samples.append(sum(sizes(directory)))

        threading.Thread(target=sample, daemon=True).start()
        for start in [*range(0, count, BATCH)] * PASSES:
            value = base64.b64encode(os.urandom(VALUE_BYTES)).decode()
            writes = [
                {"KV": {"Verb": "set", "Key": f"bench/{number}", "Value": value}}
                for number in range(start, min(start + BATCH, count))
            ]
            server.http("PUT", "/v1/txn", writes)
        is_done.set()
        snapshot = max(sizes(directory))
    print("| Keys | One snapshot | Peak of the data directory |\n|--:|--:|--:|")
    print(f"| {count:,} | {snapshot / MIB:.0f} MiB | {max(samples) / MIB:.0f} MiB |")


if __name__ == "__main__":
    main()
