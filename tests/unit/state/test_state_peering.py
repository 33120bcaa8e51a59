"""Peering commands and imported catalog data, compared with Consul 1.20."""

import pytest
from captured_consul import log_commands, snapshot_state
from msgspec.structs import replace
from restored_stores import restored
from state_help import Counter, image

from pyconsul.lib.protobuf_structs import decode_struct
from pyconsul.state import commands
from pyconsul.state.service_tracker import ServiceTracker
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.store import StateStore
from pyconsul.state.tables.peerings import (
    COMMANDS,
    PEERING_SECRETS,
    PEERINGS,
    TRUST_BUNDLES,
    encode_command,
)
from pyconsul.types.catalog_keys import LOCAL, Scope
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.messages import DeregisterRequest, RegisterRequest
from pyconsul.types.peering.commands import (
    PeeringDelete,
    PeeringWrite,
    SecretExchange,
    SecretsWrite,
    TrustBundleWrite,
)
from pyconsul.types.peering.records import Peering, PeeringState, Secret, TrustBundle
from pyconsul.types.records import NodeService

EAST, WEST = Scope("east"), Scope("west")
SIDES = [("acceptor", WEST), ("dialer", EAST)]
ACCEPTED = Peering(id="1", name="east")


def replay(side, last=1000):
    store = StateStore()
    for index, command in log_commands(f"peering-{side}-log.json").items():
        if index <= last:
            assert not isinstance(store.apply(index, command), CommandError), index
    return store


def peering_data(store, scope):
    instances = [row.record for row in store.service_dump(scope).value]
    return (
        [
            store.table(kind).all()
            for kind in (PEERINGS, TRUST_BUNDLES, PEERING_SECRETS)
        ],
        [row.record for row in store.nodes(scope=scope).value],
        # Virtual IPs depend on commands that these logs omit.
        [(replace(i.service, tagged_addresses=None), i.checks) for i in instances],
    )


@pytest.mark.parametrize(("side", "scope"), SIDES)
def test_the_log_and_the_snapshot_of_consul_give_the_same_records(side, scope):
    state = snapshot_state(f"peering-{side}.snap")
    expected = peering_data(restored(state), scope)
    assert all((*expected, *expected[0]))
    store = replay(side, split_state([state])[0]["LastIndex"])
    assert peering_data(store, scope) == expected
    assert store.nodes().value == []
    assert (store.importing_scopes(), store.readable_since) == ([scope], (1, 13))
    again = restored(image(store))
    assert peering_data(again, scope) == expected
    assert again.service_dump(scope).index == store.service_dump(scope).index
    assert f"peer.{scope.peer}:services".encode() in image(again)
    assert b"PEER" not in image(again)


@pytest.mark.parametrize(("side", "scope"), SIDES)
def test_the_end_of_a_peering_removes_its_data(side, scope):
    store = replay(side)
    assert store.importing_scopes() == store.table(TRUST_BUNDLES).all() == []
    peering = store.table(PEERINGS).find(scope.peer)
    if side == "dialer":
        assert peering.state == PeeringState.TERMINATED
    else:
        assert peering is None
        assert len(store.table(PEERING_SECRETS)) == len(store.table(PEERINGS)) == 2


@pytest.mark.parametrize("side", ["acceptor", "dialer"])
def test_commands_are_encoded_as_consul_encodes_them(side):
    for command in log_commands(f"peering-{side}-log.json").values():
        if command[0] in COMMANDS:
            decoded = decode_struct(command[1:], COMMANDS[command[0]][0])
            assert encode_command(decoded) == command


@pytest.mark.parametrize(
    "command",
    [
        PeeringWrite(peering=replace(ACCEPTED, id="2")),
        PeeringWrite(peering=replace(ACCEPTED, name="west")),
        PeeringWrite(peering=replace(ACCEPTED, peer_server_addresses=["127.0.0.1:1"])),
        PeeringWrite(peering=replace(ACCEPTED, state=PeeringState.DELETING)),
        PeeringWrite(
            peering=replace(ACCEPTED, meta={"a": "b"}),
            secrets=SecretsWrite(peering_id="1", promote=Secret(secret="guess")),
        ),
        PeeringDelete(name="east"),
        SecretsWrite(peering_id="1", exchange=SecretExchange(establishment="guess")),
        SecretsWrite(peering_id="2", generate=Secret(secret="guess")),
        TrustBundleWrite(bundle=TrustBundle(peer_name="west")),
    ],
)
def test_a_rejected_command_changes_nothing(command):
    store = StateStore()
    secrets = SecretsWrite(peering_id="1", generate=Secret(secret="token"))
    store.apply(5, encode_command(PeeringWrite(peering=ACCEPTED, secrets=secrets)))
    before, waiter = image(store), Counter(store.table(PEERINGS).list())
    error = store.apply(6, encode_command(command))
    assert isinstance(error, CommandError)
    assert (image(store), waiter.fired) == (before, 0)
    store.apply(7, encode_command(PeeringWrite(peering=ACCEPTED)))
    assert waiter.fired == 1


def test_a_malformed_command_stops_the_server():
    with pytest.raises(UnknownCommandError, match="malformed PeeringWrite"):
        StateStore().apply(5, b"\x23\x08\x01")


def test_a_peers_node_is_separate_from_the_local_node_of_that_name():
    store, history = StateStore(), []
    store.on_changes = lambda index, changes: history.append(index)
    trackers = {
        scope: ServiceTracker(store, scope.service_key("web"), False, lambda: None)
        for scope in (LOCAL, EAST)
    }
    for tracker in trackers.values():
        tracker.changes()
    for index, scope in enumerate(trackers, 5):
        request = RegisterRequest(
            node="far", service=NodeService(service="web"), peer_name=scope.peer
        )
        store.apply(index, commands.encode_register(request))
    for scope, tracker in trackers.items():
        [instance] = tracker.changes().instances.values()
        assert instance.node.peer_name == instance.service.peer_name == scope.peer
    request = DeregisterRequest(node="far", peer_name="east")
    store.apply(7, commands.encode_deregister(request))
    assert [*trackers[EAST].changes().instances.values()] == [None]
    assert not trackers[LOCAL].changes().instances
    assert store.get_node(LOCAL.node_key("far")) is not None
    assert history == [5]
