"""The small data directories that Consul 1.20 has written, one for each log store.

To write them again, run this file with ``CONSUL_NEW`` set and ``tests`` in
``PYTHONPATH``.
"""

import hashlib
import json
import tarfile
import tempfile
from pathlib import Path

DATA = Path(__file__).parents[1] / "data" / "consul-1.20"
STORES = ("boltdb", "wal")


def unpack(store, directory):
    """Create ``directory/data``, and return it with each key's SHA-256."""
    with tarfile.open(DATA / f"data-dir-{store}.tar.xz") as archive:
        archive.extractall(directory, filter="data")
    return directory / "data", json.loads((directory / "keys.json").read_text())


def _record(store, directory):
    from swapped_servers import NEW, SwappedCluster

    settings = {
        "raft_logstore": {
            "backend": store,
            "wal": {"segment_size_mb": 1},
            "verification": {"enabled": True, "interval": "1s"},
        },
        "raft_trailing_logs": 20,
    }
    keys = {}
    with SwappedCluster(directory, settings) as cluster:
        server = cluster.leader
        cluster.start(NEW)
        for part in range(3):
            cluster.write_history(9 + 10 * part)
            for number, size in enumerate([524_288, 300_000, *range(1, 3000, 100)]):
                key, value = f"load/{part}/{number}", bytes([65 + number]) * size
                server.succeed("PUT", f"kv/{key}", value)
                keys[key] = hashlib.sha256(value).hexdigest()
            if part < 2:
                server.succeed("GET", "snapshot")  # Consul also stores it.
        server.succeed("GET", "kv/sync?index=9999999&wait=2s")  # A checkpoint is due.
    (directory / "keys.json").write_text(json.dumps(keys, indent=1))

    def anonymous(member):
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(DATA / f"data-dir-{store}.tar.xz", "w:xz") as archive:
        archive.add(directory / "keys.json", "keys.json", filter=anonymous)
        for name in ("node-id", "raft"):
            archive.add(server.data_dir / name, f"data/{name}", filter=anonymous)


if __name__ == "__main__":
    for one in STORES:
        with tempfile.TemporaryDirectory() as scratch:
            _record(one, Path(scratch))
