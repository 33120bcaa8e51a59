"""The small data directories of Consul 1.20 and 1.22, one for each log store.

To write them again, run this file with ``CONSUL_NEW`` set and ``tests`` in
``PYTHONPATH``.
"""

import hashlib
import json
import shutil
import tarfile
import tempfile
from pathlib import Path

from stored_archives import extract

DATA = Path(__file__).parents[1] / "data" / "consul-1.20"
STORES = ("boltdb", "wal")


def _archive(store, version):
    return DATA.with_name(f"consul-{version}") / f"data-dir-{store}.tar.xz"


def unpack(store, directory, version="1.20"):
    """Create ``directory/data``, and return it with each key's SHA-256."""
    extract(_archive(store, version), directory)
    return directory / "data", json.loads((directory / "keys.json").read_text())


def _write_newer_fields(server, node):
    """Register a service with ports, and a check of which one of two sessions ends."""

    def put(path, body=None):
        return json.loads(server.succeed("PUT", path, body and json.dumps(body)))

    ports = [{"Name": "http", "Port": 80, "Default": True}, {"Name": "a", "Port": 81}]
    check = {"Name": "held", "Type": "session", "Definition": {"SessionName": "lock"}}
    parts = {"Service": {"Service": "ports", "Ports": ports}, "Check": check}
    put("catalog/register", {"Node": node, "Address": "127.0.0.2", **parts})
    session = {"Node": node, "Name": "lock", "NodeChecks": []}
    first, _ = (put("session/create", session) for _ in range(2))
    put(f"session/destroy/{first['ID']}")
    limit = {"Kind": "service-defaults", "Name": node, "MaxRequestHeadersKB": 96}
    put("config", limit)


def _record(store, directory):
    from differential.servers import data_version, is_consul_1_22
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
            if is_consul_1_22():
                _write_newer_fields(server, f"newer{part}")
            if part < 2:
                server.succeed("GET", "snapshot")  # Consul also stores it.
        server.succeed("GET", "kv/sync?index=9999999&wait=2s")  # A checkpoint is due.
    if is_consul_1_22():
        # A snapshot empties the log, so Consul takes it from a copy of the directory.
        shutil.copytree(server.data_dir, kept := directory / "kept")
        with cluster:
            cluster.callback(server.stop)
            cluster.start(NEW)
            (directory / "final.snap").write_bytes(server.succeed("GET", "snapshot"))
        shutil.rmtree(server.data_dir)
        kept.rename(server.data_dir)
    (directory / "keys.json").write_text(json.dumps(keys, indent=1))

    def anonymous(member):
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(_archive(store, data_version()), "w:xz") as archive:
        archive.add(directory / "keys.json", "keys.json", filter=anonymous)
        if is_consul_1_22():
            archive.add(directory / "final.snap", "final.snap", filter=anonymous)
        for name in ("node-id", "raft"):
            archive.add(server.data_dir / name, f"data/{name}", filter=anonymous)


if __name__ == "__main__":
    for one in STORES:
        with tempfile.TemporaryDirectory() as scratch:
            _record(one, Path(scratch))
