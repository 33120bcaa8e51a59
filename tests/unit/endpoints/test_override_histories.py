"""Generated histories with overrides, next to a store that never gets a rule."""

from collections import Counter

import pytest
from msgspec.structs import replace
from random_writes import SERVICES, RandomWrites
from scale import scaled

from pyconsul.state import commands
from pyconsul.state.service_tracker import ServiceTracker
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.store import StateStore
from pyconsul.types.gomsgpack import decode
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.overrides.records import Override, OverrideCommand
from pyconsul.types.records import NodeService
from pyconsul_client.override_names import draining_rules

NODES = ("n1", "n2", "n3")
_INDEX_RECORD = 16


class Writes(RandomWrites):
    """Also writes checks with the ID of a drain, and sidecars with a destination ID."""

    def __init__(self, seed, state):
        super().__init__(seed, state)
        self.topic = [self.register] * 6 + [self.override] * 4 + [self.deregister]
        self.topic += self.txn, self.session, self.gateway, self.imported, self.sidecar
        self.store = state

    def check(self, node):
        check = super().check(node)
        maintenance = f"_service_maintenance:{self.pick('s1', 's2')}"
        own = maintenance if check.service_id else "_node_maintenance"
        return replace(check, check_id=self.pick(check.check_id, maintenance, own))

    def service(self):
        service = super().service()
        if service.proxy:
            service.proxy["DestinationServiceID"] = self.pick("", "s1", "S2")
        return service

    def sidecar(self):
        """Register a sidecar with its own tags next to an existing instance."""
        entry = self.pick(*records(self.store.service_dump()) or [None])
        if entry is None:
            return self.register()
        proxy = {
            "DestinationServiceName": entry.service.service,
            "DestinationServiceID": entry.service.id,
        }
        service = NodeService(
            kind="connect-proxy", id="side", service="side", port=1, proxy=proxy
        )
        request = RegisterRequest(
            node=entry.node.node, skip_node_update=True, service=service
        )
        return commands.encode_register(request)


def records(read):
    return [row.record for row in read.value]


def lower(tags):
    return {tag.lower() for tag in tags or ()}


def matches(rule, entry):
    service, proxy = entry.service, entry.service.proxy or {}
    name = proxy.get("DestinationServiceName", service.service)
    instance = proxy.get("DestinationServiceID") if proxy else service.id
    values = {
        "service": [name],
        "node": [entry.node.node],
        "service_id": [instance or rule.service_id],
        "tag": service.tags,
    }
    return all(getattr(rule, f).lower() in {"", *lower(v)} for f, v in values.items())


def leads_to(sidecar, entry):
    proxy, service = sidecar.service.proxy, entry.service
    return (
        proxy
        and not service.proxy
        and sidecar.node == entry.node
        and proxy["DestinationServiceName"].lower() == service.service.lower()
        and proxy.get("DestinationServiceID", "").lower() in ("", service.id.lower())
    )


def check_instance(shown, registered, catalog, rules, seen):
    targets = [registered, *(one for one in catalog if leads_to(registered, one))]
    names = [r.name for r in rules if r.drain and any(matches(r, t) for t in targets)]
    service = registered.service
    if not (service.proxy or {}).get("DestinationServiceID"):
        targets = [registered]
    weighting = [r for r in rules if r.weight and any(matches(r, t) for t in targets)]
    rules = [rule for rule in rules if matches(rule, registered)]
    tags = lower(service.tags).difference(*(lower(r.remove_tags) for r in rules))
    assert lower(shown.service.tags) == tags.union(*(lower(r.add_tags) for r in rules))
    ranked = sorted(
        (-sum(map(bool, (r.node, r.service_id, r.tag))), r.weight) for r in weighting
    )
    assert shown.service.weights.passing == (ranked[0][1] if ranked else 1)
    assert replace(shown.service, tags=service.tags, weights=service.weights) == service
    is_retagged = (shown.service.tags or []) != (service.tags or [])
    expected = [
        replace(check, service_tags=shown.service.tags)
        if check.service_id and is_retagged
        else check
        for check in registered.checks
    ]
    assert [check for check in shown.checks if check in expected] == expected
    added = [c for c in shown.checks if c not in expected and c.service_id]
    wanted = f"_service_maintenance:{service.id}".lower(), "critical"
    own = [(c.check_id.lower(), c.status) for c in registered.checks if c.service_id]
    if names and wanted not in own:
        [drain] = added
        assert (drain.check_id.lower(), drain.status) == wanted
        assert draining_rules(drain.check_id, drain.output) == names
        assert (drain.node, drain.service_tags) == (shown.node.node, shown.service.tags)
    else:
        assert not added
    seen.update(drained=bool(names), weighted=bool(ranked))
    return names


def check_node(store, plain, info, rules, instances):
    """Compare the readers of a node's checks, and return those checks."""
    node = info.node.lower()
    names = [
        r.name for r in rules if r.node.lower() == node and not (r.service or r.tag)
    ]
    stored = [c for c in records(plain.node_checks(node)) if not c.service_id]
    is_hidden = ("_node_maintenance", "critical") in [
        (check.check_id, check.status) for check in stored
    ]
    own = [check for check in info.checks if not check.service_id]
    added = [check for check in own if check not in stored]
    assert [
        (c.node, c.status, draining_rules(c.check_id, c.output)) for c in added
    ] == [(info.node, "critical", names)] * bool(names and not is_hidden)
    assert len(own) == len(stored) + len(added)
    drains = {"": names}
    for entry, draining in instances:
        if entry.node.node == info.node:
            service_id = entry.service.id.lower()
            drains[service_id] = draining
            listed = [
                c for c in info.checks if c.service_id.lower() in ("", service_id)
            ]
            assert sorted(map(repr, entry.checks)) == sorted(map(repr, listed))
    assert records(store.node_checks(node, True, True)) == info.checks
    for_aliases = [check for check in info.checks if check not in added]
    assert records(store.node_checks(node, True)) == for_aliases
    assert {
        check.service_id.lower(): draining_rules(check.check_id, check.output)
        for check in records(store.node_drains(node))
    } == {owner: draining for owner, draining in drains.items() if draining}
    return info.checks


def check_reads(store):
    """Return the queries that only the index of the checks can wake."""
    reads = [store.checks_in_state("any"), *map(store.node_drains, NODES)]
    return [(read.index, records(read)) for read in reads]


def views(store):
    """Return every result that rules can change."""
    found = [records(store.service_dump()), store.node_dump().value]
    found += records(store.checks_in_state("any")), dict(store.services().value)
    for name in SERVICES:
        found += records(store.service_checks(name)), records(store.service_nodes(name))
        found.append(records(store.downstream_proxies(name)))
        found.append(records(store.check_service_nodes(name, ["v1"], None, True, True)))
    for node in NODES:
        found.append(store.node_services(node, True).value)
        found.append(records(store.node_checks(node, True, True)))
        found.append(records(store.node_drains(node)))
    return found


def stored(store):
    _, _, packed = split_state(store.snapshot().chunks())
    return [record for record in packed if record[0] != _INDEX_RECORD]


class Stream:
    """A subscriber that applies only the reported changes of a service."""

    def __init__(self, store, service, connect):
        self.read = lambda: store.check_service_nodes(service, connect=connect)
        self.tracker = ServiceTracker(store, service, connect, lambda: None)
        self.instances = {}

    def check(self):
        changes = self.tracker.changes()
        known = {} if changes.is_complete else self.instances
        self.instances = {k: v for k, v in (known | changes.instances).items() if v}
        assert self.instances == {
            (entry.node.node.lower(), entry.service.id.lower()): entry
            for entry in records(self.read())
        }


@pytest.mark.parametrize("seed", range(scaled(20, 500, quick=5)))
def test_readers_see_the_rules_and_the_registered_records_never_change(seed):
    store, plain, rules, seen = StateStore(), StateStore(), {}, Counter()
    writes = Writes(seed, store)
    streams = [Stream(store, name, mesh) for name in SERVICES for mesh in (False, True)]
    for index in range(2, 300):  # An empty store reports the index 1.
        command = writes.next(index)
        earlier = check_reads(store)
        result = store.apply(index, command)
        for old, new in zip(earlier, check_reads(store), strict=True):
            assert new[1] == old[1] or new[0] > old[0]
        if command[0] == commands.OVERRIDE | commands.IGNORE_UNKNOWN:
            change = decode(command[1:], OverrideCommand)
            rules[change.rule.name.lower()] = None if change.delete else change.rule
        else:
            assert repr(result) == repr(plain.apply(index, command))
        current = [rules[name] for name in sorted(rules) if rules[name]]
        shown, registered = (records(one.service_dump()) for one in (store, plain))
        instances = [
            (pair[0], check_instance(*pair, registered, current, seen))
            for pair in zip(shown, registered, strict=True)
        ]
        assert records(store.checks_in_state("any")) == [
            check
            for info in store.node_dump().value
            for check in check_node(store, plain, info, current, instances)
        ]
        for node in NODES:  # Anti-entropy makes these reads.
            assert store.node_services(node).value == plain.node_services(node).value
            assert records(store.node_checks(node)) == records(plain.node_checks(node))
        for stream in streams:
            stream.check()
        before = views(store)
        if index % 25 == 0:
            assert stored(store) == stored(plain)
            for one in (store, plain):
                one.restore(list(one.snapshot().chunks()))
            assert views(store) == before
    for index, name in enumerate(rules, 300):
        deletion = OverrideCommand(rule=Override(name=name), delete=True)
        store.apply(index, commands.encode_override(deletion))
    assert views(store) == views(plain)
    assert "Overrides" not in split_state(store.snapshot().chunks())[0]
    assert min(seen["drained"], seen["weighted"]) > 0
