"""Record the log and Consul's answers of the stored cases, for ordinary tests."""

import base64
import json
import lzma
import re
from pathlib import Path

from differential import answers
from differential.newer_writes import newer_sequence
from differential.servers import data_version, is_consul_1_22
from differential.writes import sequence
from pyconsul.net.disk.records import HEADER_BYTES, parse_record

CASES = Path(__file__).with_name("cases.json")
"""The shrunken sequences of the differences that were fixed, by name."""
_SEEDS = range(10)
"""Whole sequences that are also recorded, one for each theme."""
_COMMAND = 0
_SYNC = re.compile(rb"Key.sync")


def cases():
    """Return the operations of each stored case."""
    return json.loads(CASES.read_text())


def _file(leader, version):
    directory = CASES.parents[1] / "data" / f"consul-{version}"
    return directory / f"differential-{leader}.json.xz"


def load(leader, version="1.20"):
    """Return the log as pairs of index and command, and the result of each case."""
    stored = json.loads(lzma.decompress(_file(leader, version).read_bytes()))
    log = [(index, base64.b64decode(data)) for index, data in stored["log"]]
    return log, stored["cases"]


def record(runner):
    """Run the cases, and store the log and what Consul answered after each."""
    cluster, results = runner.cluster, {}
    consul = cluster.servers["consul"]
    generated = {f"seed {seed}": sequence(seed) for seed in _SEEDS}
    if is_consul_1_22():
        generated |= {f"newer {seed}": newer_sequence(seed) for seed in _SEEDS}
    for name, operations in (cases() | generated).items():
        found = runner.apply(operations)
        assert not found, (name, found)
        assert not runner.counts["restores"], f"a restore before {name} ended the log"
        before, after = None, {}
        while before != after:  # The leader can still be updating a gateway's status.
            cluster.sync()
            index = consul.read("kv/sync")[1][0]["ModifyIndex"]
            before, after = (
                after,
                {read: consul.read(read) for read in answers.affected(operations)},
            )
        statuses = [status for status, _ in runner.results]
        results[name] = {"index": index, "statuses": statuses, "answers": after}
    log = [
        (entry.index, base64.b64encode(entry.data).decode())
        for entry in _entries(cluster.servers["pyconsul"].data_dir)
        if entry.type == _COMMAND and not _SYNC.search(entry.data)
    ]
    content = json.dumps({"log": log, "cases": results}).encode()
    _file(cluster.leader.program, data_version()).write_bytes(lzma.compress(content))


def _entries(data_dir):
    for path in sorted(data_dir.rglob("*.seg")):
        data, at = path.read_bytes(), HEADER_BYTES
        while parsed := parse_record(data, at):
            yield parsed[0]
            at += parsed[2]
