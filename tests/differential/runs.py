"""Run operations in a mixed cluster, compare the servers, and shrink a failure."""

import io
import json
import re
import time
from collections import Counter
from typing import Any, NamedTuple
from urllib.parse import quote

from differential import answers
from differential.known import can_keep_virtual_ips, is_changed_by_a_restore, is_known
from differential.servers import ROOT, until
from differential.values import SERVICES
from pyconsul.cli.commands.migrate.comparison import compare, hash_records
from pyconsul.state.snapshot_archive import read_archive_file

RELOAD = {"method": "PUT", "path": "snapshot"}
"""The operation that makes both servers load the leader's snapshot."""
_SNAPSHOT = "snapshot"
_MISSING_ID = "99999999-9999-4999-8999-999999999999"
_REFERENCE = re.compile(r'"@index@"|@(\w+)@')
_BUILT_IN = "00000000-0000-0000-0000-"
_DELETIONS = {
    "internal/ui/nodes": ("Node", "catalog/deregister"),
    "session/list": ("ID", "session/destroy/"),
    "kv/k?recurse": ("Key", "kv/"),
    "query": ("ID", "query/"),
    "acl/tokens": ("AccessorID", "acl/token/"),
    "acl/policies": ("ID", "acl/policy/"),
    "acl/roles": ("ID", "acl/role/"),
    "acl/auth-methods": ("Name", "acl/auth-method/"),
    "acl/binding-rules": ("ID", "acl/binding-rule/"),
    "peerings": ("Name", "peering/"),
}


class Difference(NamedTuple):
    """A field that differs after ``count`` operations."""

    count: int
    read: str
    field: str
    consul: Any
    pyconsul: Any

    @property
    def kind(self):
        """A name that the differences with the same cause probably share."""
        read = re.sub(r"/(web|api|db|admin|edge|gate|n\d|one|two)$", "", self.read)
        field = re.sub(r"(Nodes|Targets|Services)\.(\S*dc\d|[^.]+)", r"\1", self.field)
        has_more = len(str(self.consul or "")) > len(str(self.pyconsul or ""))
        side = "" if field else "(consul)" if has_more else "(pyconsul)"
        return f"{read} {field}{side}"


def _is_hidden(difference):
    """Return whether a difference can outlast the deletion of all records."""
    return difference.read == _SNAPSHOT or "virtual" in difference.field.lower()


def restore(server, archive):
    """Restore a snapshot, which the follower then installs."""

    def is_restored():
        status, answer = server.send("PUT", "snapshot", archive)
        assert status == 200 or b"leader" in answer, answer
        return status == 200

    until(is_restored, "a restore")


def perform(cluster, operation, ids):
    """Send an operation, and add the ID that it defines to ``ids``."""
    server = cluster.remote if operation.get("remote") else cluster.leader
    if operation["path"] == "peering/establish":
        ids["peering_token"] = cluster.peering_token(operation["body"].get("PeerName"))
    if operation == RELOAD:
        for name in SERVICES:  # Consul loses manual virtual IPs when it restores.
            server.request("PUT", "internal/service-virtual-ip", {"Service": name})
        restore(server, server.send("GET", "snapshot")[1])
        return 200, None

    def value(match):
        if match[1] not in (None, "index"):
            return ids.get(match[1], _MISSING_ID)
        record = server.request("GET", operation["index_of"])[1]
        record = record[0] if isinstance(record, list) and record else record
        if not isinstance(record, dict):
            return "0"
        return str(record.get("ModifyIndex") or record["Node"]["ModifyIndex"])

    path = _REFERENCE.sub(value, operation["path"])
    body = json.loads(_REFERENCE.sub(value, json.dumps(operation.get("body"))))
    try:
        status, answer = server.request(operation["method"], path, body)
    except ConnectionError as error:  # A handler of Consul has panicked.
        return 500, str(error)
    if "defines" in operation and status == 200:
        ids[operation["defines"]] = answer.get("AccessorID") or answer["ID"]
    return status, answer


class Runner:
    """Runs sequences in one cluster, and empties it between them."""

    def __init__(self, cluster):
        self.cluster, self.counts = cluster, Counter()
        self.ids, self.results, self._used = {}, [], []
        self.has_diverged = False
        # The servers' own nodes are complete only after their first anti-entropy sync.
        until(lambda: not self.compare(0, ["internal/ui/nodes"]), "the servers' nodes")
        self._empty = cluster.leader.send("GET", "snapshot")[1]

    def run(self, operations, reads=None):
        """Return the first differences, in the given ``reads`` or else in any."""
        found = self.apply(operations, reads)
        if RELOAD in operations:
            found = [item for item in found if not is_changed_by_a_restore(item.field)]
        if not found and (not reads or _SNAPSHOT in reads):
            found = self._compare_snapshots(len(operations))
            # Deletions free virtual IPs, which would only show in a later sequence.
            if not found and any(read.startswith("health/c") for read in self._used):
                self.reset()
                found = self._compare_snapshots(len(operations))
        # A difference can leave virtual IPs behind that no deletion repairs.
        self.has_diverged = any(not reads or _is_hidden(item) for item in found)
        is_virtual = found and all("virtual" in item.field.lower() for item in found)
        if is_virtual and can_keep_virtual_ips(operations):
            self.counts["known differences of virtual IPs"] += 1
            return []
        return found

    def apply(self, operations, reads=None):
        """Like ``run``, but compare only reads, and leave the records in place."""
        self.reset()
        self.ids, self.results = {}, []
        self._used = answers.affected(operations)
        pending = {}
        for count, operation in enumerate(operations):
            # Compare only before a second write of a record can hide a difference.
            record = answers.record_of(operation)
            if record in pending and not reads:
                touched = {read: None for some in pending.values() for read in some}
                if found := self.compare(count, [*touched]):
                    return found
                pending = {}
            self.results.append(perform(self.cluster, operation, self.ids))
            pending[record] = answers.touched(operation)
        last = [read for read in reads or self._used if read != _SNAPSHOT]
        return self.compare(len(operations), last)

    def _compare_snapshots(self, count):
        """Compare what no read shows, in the way that ``migrate status`` does."""

        def records(program):
            self.cluster.sync()
            archive = self.cluster.servers[program].send("GET", "snapshot?stale")[1]
            read_archive_file(io.BytesIO(archive), state := io.BytesIO())
            return hash_records(0, [state.getvalue()])

        found = compare(lambda: records("consul"), lambda: records("pyconsul"))
        return [
            Difference(count, _SNAPSHOT, item.kind, item, None)
            for item in found.differences
        ]

    def compare(self, count, reads):
        """Return the differences that last while the leader's own writes go on."""
        is_reconciled = any(map(answers.RECONCILED.search, self._used))
        for pause in (0, 0.02, 0.2) if is_reconciled else (0,):
            time.sleep(pause)
            self.cluster.sync()
            found = [item for read in reads for item in self._differences(count, read)]
            if not (reads := [*dict.fromkeys(item.read for item in found)]):
                break
        return found

    def _differences(self, count, read):
        consul, pyconsul = map(self.cluster.servers.get, ("consul", "pyconsul"))
        pair = consul.read(read), pyconsul.read(read)
        self.counts["comparisons"] += 1
        if pair[0] != pair[1]:
            reduced = [answers.comparable(*answer) for answer in pair]
            for field, *values in answers.differences(*reduced):
                if not is_known(read, field, lambda path: consul.read(path)[1]):
                    yield Difference(count, read, field, *values)

    def reset(self):
        """Delete every generated record, or else restore the initial snapshot."""
        leader = self.cluster.leader
        reads, remaining = (
            [read for read in answers.RECORDS if read in self._used],
            None,
        )
        for _ in range(0 if self.has_diverged else 8):
            found = {read: self._deletions(read) for read in reads}
            reads = [read for read in reads if found[read]]
            deletions = [item for read in reversed(reads) for item in found[read]]
            if not deletions:
                self._used = []
                return
            if deletions == remaining:
                time.sleep(0.05)
            for deletion in (remaining := deletions):
                leader.request(*deletion)
            self.cluster.sync()
        self.counts["restores"] += 1
        self.has_diverged, self._used = False, []
        restore(leader, self._empty)
        self.cluster.sync()

    def _deletions(self, read):
        field, path = _DELETIONS.get(read, ("Name", f"{read}/"))
        names = set()
        for server in self.cluster.servers.values():
            status, records = server.read(read)
            for record in (records or ()) if status == 200 else ():
                if record.get("SecretID") != ROOT and not record.get("PeerName"):
                    names.add(record.get(field, "mesh"))
        names = sorted(name for name in names if not name.startswith(_BUILT_IN))
        if field == "Node":
            nodes = (name for name in names if name not in self.cluster.servers)
            return [("PUT", path, {"Node": name}) for name in nodes]
        method = "PUT" if "destroy" in path else "DELETE"
        return [(method, path + quote(name)) for name in names]

    def shrink(self, operations, difference, seconds=60):
        """Return the shortest variant with the same kind of difference, and that."""
        deadline = time.monotonic() + seconds

        def fails(variant):
            nonlocal difference
            if time.monotonic() < deadline:
                for found in self.run(variant, [difference.read]):
                    if found.kind == difference.kind:
                        difference = found
                        return True
            return False

        # The results are those of the last run, and most rejected writes do nothing.
        operations = operations[: difference.count]
        outcomes = zip(operations, self.results, strict=True)
        accepted = [operation for operation, (status, _) in outcomes if status == 200]
        for variant in (operations[-1:], accepted, accepted + operations[-1:]):
            if fails(variant):
                operations = variant
                break
        size = len(operations) // 2
        while size:
            for start in reversed(range(0, len(operations), size)):
                if fails(variant := operations[:start] + operations[start + size :]):
                    operations = variant
            size //= 2

        def with_body(at, body):
            changed = operations[at] | {"body": body}
            return [*operations[:at], changed, *operations[at + 1 :]]

        for at in range(len(operations)):
            if body := operations[at].get("body"):
                body = _smallest(body, lambda part, at=at: fails(with_body(at, part)))
                operations = with_body(at, body)
        return operations, difference


def _smallest(value, fails):
    """Remove the items and fields of a JSON value that ``fails`` does not need."""
    if not isinstance(value, dict | list):
        return value
    is_list = isinstance(value, list)
    items = dict(enumerate(value)) if is_list else dict(value)

    def built(parts):
        return [*parts.values()] if is_list else parts

    for key in [*items]:
        rest = {other: item for other, item in items.items() if other != key}
        if key not in ("Kind", "Name") and fails(built(rest)):
            items = rest
        else:
            items[key] = _smallest(
                items[key], lambda item, k=key, i=items: fails(built(i | {k: item}))
            )
    return built(items)
