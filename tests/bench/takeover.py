"""Measure the import of a 1 GB data directory of Consul, with each log store.

The Consul in ``CONSUL_NEW`` writes keys until its ``raft`` directory has the size. With
``snapshots``, most data is in two snapshots; with ``log``, Consul takes none. The
import then runs in a new process. Its time includes all syncs, and its memory is the
growth of the peak resident size. The ordinary start, which loads the data, is excluded.
"""

import argparse
import contextlib
import json
import logging
import os
import re
import subprocess
import sys
import tempfile
import time
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

_KEYS_PER_WRITE = 64


def _memory_mb(field):
    status = Path("/proc/self/status").read_text()
    return int(re.search(rf"{field}:\s*(\d+)", status)[1]) * 1024 / 1e6


def measure(raft):
    from pyconsul.agent.takeover.importer import Importer

    logging.basicConfig(level=logging.INFO, format="  %(message)s")
    before, began = _memory_mb("VmRSS"), time.monotonic()
    cpu_began = time.process_time()
    with contextlib.closing(Importer(raft)) as importer:
        importer.prepare()
        importer.commit()
    seconds, memory = time.monotonic() - began, _memory_mb("VmHWM") - before
    cpu = time.process_time() - cpu_began
    print(f"  {seconds:.1f} s, {cpu:.1f} s of CPU, {memory:.0f} MB of extra memory")


def fill(directory, store, shape, size, value_bytes):
    from swapped_servers import NEW, SwappedCluster

    settings = {
        "raft_logstore": {"backend": store},
        "raft_snapshot_threshold": 10**9,
        "raft_trailing_logs": 1000,
    }
    with SwappedCluster(directory, settings) as cluster:
        cluster.start(NEW)
        server = cluster.leader

        def write(number):
            operations = [
                {"Verb": "set", "Key": f"k/{number}/{n}", "Value": value}
                for n in range(_KEYS_PER_WRITE)
            ]
            server.succeed("PUT", "txn", json.dumps([{"KV": op} for op in operations]))

        value = b64encode(os.urandom(value_bytes)).decode()
        total = size if shape == "log" else size // 2
        write_bytes = _KEYS_PER_WRITE * (value_bytes + 100)
        with ThreadPoolExecutor(8) as pool:
            [*pool.map(write, range(total // write_bytes))]
        for number in range(2 if shape == "snapshots" else 0):
            server.send("GET", "snapshot", timeout=300)
            write(f"later{number}")
    return server.data_dir / "raft"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stores", nargs="+", default=["boltdb", "wal"])
    parser.add_argument("--shapes", nargs="+", default=["snapshots", "log"])
    parser.add_argument("--bytes", type=int, default=10**9)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--measure", type=Path, help="only import this raft directory")
    options = parser.parse_args()
    if options.measure:
        measure(options.measure)
        return
    for store in options.stores:
        for shape in options.shapes:
            with tempfile.TemporaryDirectory() as scratch:
                raft = fill(
                    Path(scratch), store, shape, options.bytes, options.value_bytes
                )
                size = sum(path.stat().st_size for path in raft.rglob("*"))
                print(f"{store}, {shape}: {size / 1e6:.0f} MB", flush=True)
                subprocess.run(
                    [sys.executable, __file__, f"--measure={raft}"], check=True
                )


if __name__ == "__main__":
    main()
