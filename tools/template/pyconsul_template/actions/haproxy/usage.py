"""Find the servers of a running HAProxy that have connections."""

from __future__ import annotations

import re

from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.plan import ServerKey

_STREAM = re.compile(r" be=(\S+) srv=(\S+)")


async def connected(worker: Worker, servers: set[ServerKey]) -> set[ServerKey]:
    """Return the servers with requests in flight, without listing all streams."""
    text = await worker.send({f"show stat {backend} 4 -1" for backend, _ in servers})
    rows = (line.split(",", 5) for line in text.split("\n"))
    return servers & {(row[0], row[1]) for row in rows if row[5:] and row[4] != "0"}


async def referenced(worker: Worker, servers: set[ServerKey]) -> set[ServerKey]:
    """Return the servers that any request refers to, for example between retries."""
    if not servers:
        return set()
    return servers & set(_STREAM.findall(await worker.send(["show sess"])))


async def pooled(worker: Worker, servers: set[ServerKey]) -> set[ServerKey]:
    """Return the servers with any connection, including an idle one."""
    text = await worker.send({f"show servers conn {name}" for name, _ in servers})
    columns: list[str] = []
    found: set[ServerKey] = set()
    for line in text.split("\n"):
        if line.startswith("# "):
            columns = line[2:].split()
        elif words := line.split():
            row = dict(zip(columns, words, strict=False))
            if (row.get("used_cur"), row.get("idle_cur")) != ("0", "0"):
                backend, _, name = words[0].partition("/")
                found.add((backend, name))
    return servers & found
