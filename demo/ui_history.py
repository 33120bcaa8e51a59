"""Sample history for the web UI demo: the shop's last 24 hours.

The servers have only just started, so the demo writes their history files itself.
"""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from pathlib import Path
from random import Random

from ui_data import AMSTERDAM, FLAPS, NODE_FAILURES, SERVICE_FAILURES, instances_of

from pyconsul.agent.cluster.history_file import FILE, write_history
from pyconsul.lib.timeslice import run_to_end
from pyconsul.testing import Cluster
from pyconsul.timeline.archive import Archive, encode_archive
from pyconsul.timeline.gaps import OPEN
from pyconsul.timeline.samples import INTERVAL, MISSING, SAMPLES, Samples
from pyconsul.types.durations import SECOND
from pyconsul.types.timeline.records import Change, Gap

MINUTE = 60 * SECOND
INSTANCES = instances_of(AMSTERDAM)
FAILING_FOR = {
    "payments-2": 95,
    "legacy-soap-1": 410,
    "catalogue-3": 35,
    "search-2": 30,
    "queue-ams-b-02": 190,
    "db-ams-c-03": 280,
}
"""The minutes for which the current failures have lasted."""


def add_history(cluster: Cluster) -> None:
    """Restart the servers with the sample history."""
    leader = cluster.leader
    reports = {
        server: server.request("GET", "/v1/agent/self") for server in cluster.servers
    }
    index = int(reports[leader]["Stats"]["raft"]["last_log_index"])
    now = time.time_ns()
    # The times must be unique.
    changes = [
        Change(at=now - int(minutes * MINUTE) + number, **fields)  # pyright: ignore[reportArgumentType]
        for number, (minutes, fields) in enumerate(_events(leader.name))
    ]
    changes.sort(key=lambda change: change.at)
    archive = Archive(
        gaps=[
            Gap(reason="start", end=now - 1500 * MINUTE),
            Gap(
                reason="restart",
                start=now,
                first_index=index + 1,
                last_index=OPEN,
            ),
        ],
        changes=changes,
        since={f"{c.node}/{c.check_id}": c.at for c in changes if c.kind == "check"},
        last_writes=[change for change in changes if change.kind == "key"],
    )
    pieces = run_to_end(encode_archive(archive))
    for server in cluster.servers:
        server.kill()
    for server, report in reports.items():
        path = Path(report["DebugConfig"]["DataDir"], "raft", FILE)
        write_history(path, pieces, _samples(server.name, server is leader, now))
        server.launch()
    for server in cluster.servers:
        server.ready()


Event = tuple[float, dict[str, object]]
"""The minutes since a change, and its fields."""


def _events(leader: str) -> Iterator[Event]:
    for name, (status, _) in SERVICE_FAILURES.items():
        yield _status(FAILING_FOR[name], name, "passing", status)
    for node, (status, _) in NODE_FAILURES.items():
        check = {"kind": "check", "name": "Disk space", "check_id": "disk"}
        fields = {"node": node, "previous": "passing", "state": status, "run": 1}
        yield FAILING_FOR[node], {**check, **fields}
    for number in (1, 2, 3):
        yield _status(1010 - number, f"payments-{number}", "passing", "critical")
        yield _status(975 - number, f"payments-{number}", "critical", "passing")
    for run in range(1, 19):
        states = ("passing", "critical") if run % 2 else ("critical", "passing")
        yield _status(150 - 8 * run, FLAPS, *states, run=run)
    for minutes, service in ((1250, "web"), (700, "checkout"), (520, "search")):
        for number in (1, 2, 3):
            yield _deployment(minutes - number, f"{service}-{number}")
    yield _deployment(98, "payments-2", "2.9.4", "2.10.1")
    for minutes, key in (
        (1255, "release/web"),
        (1013, "config/prod/payments/provider"),
        (978, "config/prod/payments/provider"),
        (704, "release/checkout"),
        (330, "config/prod/checkout/features.json"),
        (101, "release/payments"),
        (38, "config/prod/checkout/limits/rps"),
    ):
        yield minutes, {"kind": "key", "state": "written", "name": key}
    yield 850, {"kind": "leader", "state": "elected", "name": leader, "node": leader}


def _status(
    minutes: float, name: str, previous: str, state: str, run: int = 1
) -> Event:
    check = {"kind": "check", "check_id": f"service:{name}", "run": run}
    return minutes, {**check, **_instance(name), "previous": previous, "state": state}


def _deployment(minutes: float, name: str, old: str = "", new: str = "") -> Event:
    fields = {"kind": "service", "state": "updated", "previous": old, "version": new}
    return minutes, {**fields, **_instance(name)}


def _instance(name: str) -> dict[str, str]:
    instance = INSTANCES[name]
    return {"name": name, "node": instance.node.name, "service": instance.service}


def _samples(name: str, is_leader: bool, now: int) -> bytes:
    random, samples = Random(name), Samples()
    for age in range(SAMPLES):
        load = 1.2 + math.sin(age / 90) / 3 + math.sin(age / 1400) / 2
        samples.add(
            now - age * INTERVAL,
            load * random.uniform(4, 6) * (3 if is_leader else 1),
            load * random.uniform(2, 4) if is_leader else MISSING,
            (86 - age / 1200 + random.random()) * 1e6,
        )
    return samples.encode()
