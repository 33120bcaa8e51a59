"""Run operations in a mixed cluster, compare the servers, and shrink a failure."""

import json
import re
import time
from collections import Counter
from typing import Any, NamedTuple
from urllib.parse import quote

from differential import answers
from differential.known import is_known
from differential.servers import ROOT, until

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


def perform(server, operation, ids):
    """Send an operation, and add the ID that it defines to ``ids``."""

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
    status, answer = server.request(operation["method"], path, body)
    if "defines" in operation and status == 200:
        ids[operation["defines"]] = answer.get("AccessorID") or answer["ID"]
    return status, answer


class Runner:
    """Runs sequences in one cluster, and empties it between them."""

    def __init__(self, cluster):
        self.cluster, self.counts = cluster, Counter()
        self.ids, self.results, self._used = {}, [], []
        self._empty = cluster.leader.send("GET", "snapshot")[1]

    def run(self, operations, reads=None):
        """Return the first differences, in the given ``reads`` or else in any."""
        self.reset()
        self._used = answers.affected(operations)
        pending = []
        for count, operation in enumerate(operations):
            # Comparing before a write can hide a difference is as exact as comparing
            # after each write.
            touched = [] if reads else answers.touched(operation)
            if set(touched) & set(pending):
                if found := self.compare(count, pending):
                    return found
                pending = []
            self.results.append(perform(self.cluster.leader, operation, self.ids))
            pending += touched
        return self.compare(len(operations), reads or self._used)

    def compare(self, count, reads):
        """Return the differences that last while the leader's own writes go on."""
        for pause in (0, 0.03, 0.1):
            time.sleep(pause)
            self.cluster.sync()
            found = [item for read in reads for item in self._differences(count, read)]
            if not (reads := [*dict.fromkeys(item.read for item in found)]):
                break
        return found

    def _differences(self, count, read):
        servers = self.cluster.servers
        pair = [servers[name].read(read) for name in ("consul", "pyconsul")]
        self.counts["comparisons"] += 1
        if pair[0] != pair[1]:
            reduced = [answers.comparable(*answer) for answer in pair]
            for field, *values in answers.differences(*reduced):
                if not is_known(read, field, *values):
                    yield Difference(count, read, field, *values)

    def reset(self):
        """Delete every generated record, or else restore the initial snapshot."""
        self.ids, self.results = {}, []
        leader = self.cluster.leader
        reads, remaining = (
            [read for read in answers.RECORDS if read in self._used],
            None,
        )
        for _ in range(8):
            found = {read: self._deletions(read) for read in reads}
            reads = [read for read in reads if found[read]]
            deletions = [item for read in reversed(reads) for item in found[read]]
            if not deletions:
                return
            if deletions == remaining:
                time.sleep(0.05)
            for deletion in (remaining := deletions):
                leader.request(*deletion)
            self.cluster.sync()
        self.counts["restores"] += 1
        until(
            lambda: leader.send("PUT", "snapshot", self._empty)[0] == 200, "a restore"
        )
        self.cluster.sync()

    def _deletions(self, read):
        field, path = _DELETIONS.get(read, ("Name", f"{read}/"))
        names = set()
        for server in self.cluster.servers.values():
            status, records = server.read(read)
            for record in (records or ()) if status == 200 else ():
                if record.get("SecretID") != ROOT:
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

        operations = operations[: difference.count]
        # Most differences need only the writes of the same read, or the last write.
        related = [op for op in operations if difference.read in answers.affected([op])]
        operations = next(filter(fails, (related[-1:], related)), operations)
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
        if key != "Kind" and fails(built(rest)):
            items = rest
        else:
            items[key] = _smallest(
                items[key], lambda item, k=key, i=items: fails(built(i | {k: item}))
            )
    return built(items)
