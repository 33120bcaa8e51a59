"""Commands of a Consul 1.20 leader have the effect that they have in Consul."""

import pytest
from captured_consul import log_commands, snapshot_state
from msgspec.structs import replace
from restored_stores import restored
from state_help import Log, image

from pyconsul.lib.protobuf import message, number, text
from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import (
    BOOTSTRAP,
    acl_delete_command,
    acl_write_command,
)
from pyconsul.state.consul_commands import marked
from pyconsul.state.consul_limits import unacceptable_records
from pyconsul.state.rules.consul.catalog import with_ignored_ports
from pyconsul.state.rules.versions import DEFAULT
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.store import StateStore
from pyconsul.state.tables.declared import (
    AUTH_METHODS,
    CA_CONFIG,
    FEDERATION_STATES,
    POLICIES,
    SYSTEM_METADATA,
    TOKENS,
)
from pyconsul.state.tables.peerings import PEERING_SECRETS, PEERINGS, TRUST_BUNDLES
from pyconsul.state.tables.resources import RESOURCES
from pyconsul.state.tables.virtual_ips import ENABLED_KEY, GATEWAYS_KEY
from pyconsul.types.acl import ACLAuthMethod, ACLPolicy, ACLToken, ACLTokenPolicyLink
from pyconsul.types.catalog_keys import LOCAL, Scope
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import pack, to_plain, unpack
from pyconsul.types.records import NodeService, Weights


def replay(last):
    store = StateStore()
    for index, command in log_commands().items():
        if index <= last:
            assert not isinstance(store.apply(index, command), CommandError), index
    return store


def contents(store):
    # Consul's snapshots lack a node's locality and the sidecar flag; nil equals empty.
    instances = [
        (
            replace(row.record.node, locality=None),
            replace(
                row.record.service,
                locally_registered_as_sidecar=False,
                tags=None,
                meta=None,
            ),
            (row.record.service.tags or [], row.record.service.meta or {}),
            [(check.check_id, check.status) for check in row.record.checks],
        )
        for scope in (LOCAL, Scope("other"))
        for row in store.service_dump(scope).value
    ]
    tables = (PEERINGS, TRUST_BUNDLES, PEERING_SECRETS, SYSTEM_METADATA)
    return {
        "instances": instances,
        "entries": [
            (row.record.kind, row.record.name, row.record.modify_index)
            for row in store.config_entries().value
        ],
        "keys": [row.record for row in store.kv_list("").value],
        "sessions": store.all_sessions(),
        **{kind.name: store.table(kind).all() for kind in tables},
    }


def test_the_captured_log_gives_the_state_of_consuls_snapshot():
    expected = contents(restored(snapshot_state("log-96.snap")))
    assert all(expected.values())
    assert contents(replay(96)) == expected


def test_a_server_that_joins_by_snapshot_applies_the_rest_of_the_log():
    store = restored(snapshot_state("log-96.snap"))
    for index, command in log_commands().items():
        if index > 96:
            store.apply(index, command)
    assert contents(store) == contents(replay(104))
    assert not {35, 38, 40} & {kind for kind, _ in split_state([image(store)])[2]}


def test_zero_weights_that_an_earlier_release_logged_stay():
    log = Log()
    log.service("n1", "web", weights=Weights(passing=0, warning=0))
    assert log.store.get_service("n1", "web").weights.passing == 0


@pytest.mark.parametrize("field", ["Check", "Checks"])
@pytest.mark.parametrize(
    ("fields", "is_accepted"),
    [
        ({"Node": "N1", "PeerName": ""}, True),
        ({"Node": "n2", "PeerName": ""}, False),
        ({"Node": "N1"}, False),
    ],
)
def test_only_consuls_checks_can_name_their_node_in_another_case(
    field, fields, is_accepted
):
    store, check = StateStore(), {"CheckID": "up", **fields}
    body = {"Node": "n1", field: [check] if field == "Checks" else check}
    result = store.apply(1, commands.encode_plain(commands.REGISTER, body))
    assert (result is True) is is_accepted
    assert (store.get_check("n1", "up") is not None) is is_accepted


@pytest.mark.parametrize(
    ("is_old_log", "logged", "stored"), [(False, 0, 8), (False, 3, 3), (True, 0, 0)]
)
def test_a_federation_state_gets_its_primary_index_except_in_an_old_log(
    is_old_log, logged, stored
):
    store = StateStore()
    store.start_with(DEFAULT, is_old_log=is_old_log)
    state = {"Datacenter": "dc1", "PrimaryModifyIndex": logged}
    store.apply(8, commands.encode_plain(30, {"Op": "upsert", "State": state}))
    assert store.table(FEDERATION_STATES).find("dc1").primary_modify_index == stored


@pytest.mark.parametrize(("known", "is_set"), [(10, False), (14, True), (15, True)])
def test_the_ca_configuration_accepts_the_index_of_either_consul_version(known, is_set):
    store = restored(image(replay(58)))
    config = to_plain(store.table(CA_CONFIG).find("")) | {"ModifyIndex": known}
    command = commands.encode_plain(13, {"Op": "set-config", "Config": config})
    assert store.apply(60, command) is is_set
    assert store.apply(61, command) is False


def entry(kind, name, op="upsert", **fields):
    return kind, {"Entry": {"Kind": kind, "Name": name, **fields}, "Op": op}


def resolver(name, **fields):
    return entry("service-resolver", name, **fields)


HTTP = entry("service-defaults", "web", Protocol="http")
L7 = {"Name": "ui", "Permissions": [{"Action": "allow", "HTTP": {"PathPrefix": "/"}}]}
JWT = entry("service-intentions", "web", JWT={"Providers": [{"Name": "idp"}]})
PROVIDER = entry("jwt-provider", "idp")
EXPORTED = {"Name": "web", "Consumers": [{"Peer": "east"}]}
EXPORT = entry("exported-services", "default", Services=[EXPORTED])
TO_DB = resolver("web", Failover={"*": {"Targets": [{"Service": "db"}]}})
LISTENER = {"Port": 1, "Protocol": "tcp", "Services": [{"Name": "web"}]}
INGRESS = entry("ingress-gateway", "edge", Listeners=[LISTENER])


@pytest.mark.parametrize(
    ("is_accepted", "requests"),
    [
        (True, [HTTP, resolver("web", Redirect={"Service": "db", "Peer": "east"})]),
        (True, [INGRESS, HTTP]),
        (True, [PROVIDER, JWT]),
        (False, [HTTP, INGRESS]),
        (False, [HTTP, TO_DB]),
        (False, [TO_DB, entry("service-defaults", "db", Protocol="http")]),
        (False, [JWT]),
        (False, [PROVIDER, JWT, entry("jwt-provider", "idp", "delete")]),
        (False, [EXPORT, resolver("web", Redirect={"Datacenter": "dc2"})]),
        (False, [resolver("web", Redirect={"Datacenter": "dc2"}), EXPORT]),
        (False, [entry("service-defaults", "web", MutualTLSMode="permissive")]),
        (False, [resolver(a, Redirect={"Service": b}) for a, b in ("ab", "ba")]),
        (
            False,
            [
                HTTP,
                entry("service-intentions", "web", Sources=[L7]),
                entry("service-defaults", "web", "delete"),
            ],
        ),
    ],
)
def test_the_last_entry_is_rejected_only_if_consul_wrote_and_rejects_it(
    is_accepted, requests
):
    for datacenter in ("dc1", ""):  # pyconsul 0.2 replicated without a datacenter.
        log = Log()
        sent = (command_of(request, datacenter, Hash=7) for request in requests)
        results = [log.apply(command) is True for command in sent]
        assert results == [True] * (len(requests) - 1) + [is_accepted or not datacenter]


def command_of(request, datacenter="dc1", **fields):
    kind, body = request
    sent = {"Entry": body["Entry"] | fields, "Datacenter": datacenter}
    return b"\x16" + pack(pack(kind) + pack(body | sent))


SPLITS = [{"Weight": 50, "Service": name} for name in ("Web", "edge")]


@pytest.mark.parametrize(
    "kind",
    [
        *("terminating-gateway", "api-gateway", "http-route", "tcp-route"),
        *("jwt-provider", "inline-certificate", "file-system-certificate"),
        "bound-api-gateway",
    ],
)
@pytest.mark.parametrize(
    ("dependent", "is_checked"),
    [
        (entry("service-intentions", "Web", Sources=[L7]), True),
        (resolver("edge", Redirect={"Service": "Web"}), True),
        (entry("service-splitter", "up", Splits=SPLITS), True),
        (resolver("up", Redirect={"Service": "Web"}), False),
    ],
)
def test_an_invalid_chain_blocks_other_kinds_only_in_consuls_new_commands(
    kind, dependent, is_checked
):
    requests = [
        *(entry("service-defaults", name, Protocol="http") for name in ("edge", "up")),
        *(HTTP, dependent, entry(kind, "edge")),
        entry("service-defaults", "web", Protocol="tcp"),
    ]
    for since, fields, is_rejected in (
        (1, {"Hash": 7}, is_checked),
        (1000, {"Hash": 7}, False),
        (1, {}, False),
    ):
        log = Log()
        log.store.consul_entries_since = since
        for request in requests:
            assert log.apply(command_of(request, Hash=7)) is True
        for op in ("upsert", "delete"):
            result = log.apply(marked(command_of(entry(kind, "edge", op), **fields)))
            assert isinstance(result, CommandError) is is_rejected


@pytest.mark.parametrize("since", [1, 1000])
def test_a_default_subset_makes_a_redirect_to_a_peer_circular(since):
    log = Log()
    log.store.consul_entries_since = since
    subsets = {"Subsets": {"v1": {}}, "DefaultSubset": "v1"}
    request = resolver("db", Redirect={"Service": "db", "Peer": "east"}, **subsets)
    assert (log.apply(command_of(request, Hash=7)) is True) is (since > 1)


@pytest.mark.parametrize("since", [1, 1000])
@pytest.mark.parametrize("service", ["web", "Web", ""])
def test_a_splitter_in_another_case_lacks_the_subsets_of_its_own_name(since, service):
    log = Log()
    log.store.consul_entries_since = since
    split = {"Weight": 100, "Service": service, "ServiceSubset": "v2"}
    listener = LISTENER | {"Protocol": "http", "Services": [{"Name": "Web"}]}
    requests = (
        entry("proxy-defaults", "global", Config={"protocol": "http"}),
        resolver("web", Subsets={"v2": {}}),
        entry("service-splitter", "web", Splits=[split]),
        entry("ingress-gateway", "edge", Listeners=[listener]),
    )
    results = [log.apply(command_of(one, Hash=7)) is True for one in requests]
    assert results == [True, True, True, since > 1 or service != "web"]


@pytest.mark.parametrize(("since", "address"), [(1, None), (1000, "240.0.0.1")])
def test_a_gateway_that_consul_replicates_again_gets_no_virtual_ip(since, address):
    """A secondary can store the entry before its leader enables virtual IPs."""
    log = Log()
    log.store.consul_entries_since = since
    gateway = entry("terminating-gateway", "out", Services=[{"Name": "legacy"}])
    log.apply(command_of(gateway, "dc2", Hash=7))
    for key in (ENABLED_KEY, GATEWAYS_KEY):
        body = {"Op": "upsert", "Entry": {"Key": key, "Value": "true"}}
        log.apply(commands.encode_plain(SYSTEM_METADATA.number, body))
    assert log.apply(command_of(gateway, "dc2", Hash=0)) is True
    assigned = log.store.virtual_ips.find("legacy")
    addresses = log.store.virtual_ips.range
    assert (assigned and addresses.address(assigned.offset)) == address


@pytest.mark.parametrize(("last", "count"), [("db", 2), ("api", 0)])
def test_a_splitter_cycle_that_consul_stored_is_named(last, count):
    log = Log()
    requests = [entry("proxy-defaults", "global", Config={"protocol": "http"})]
    for name, service in (("db", "Web"), ("web", "Web"), ("web", last)):
        splits = [{"Weight": 100, "Service": service}]
        requests.append(entry("service-splitter", name, Splits=splits))
    for request in requests:
        assert log.apply(command_of(request, Hash=7)) is True
    assert len([*unacceptable_records(log.store, "dc1")]) == count


def test_resources_follow_their_check_and_set_commands():
    def identifier(uid):
        return message(1, text(1, uid) + text(2, "a") + message(3, text(1, "demo")))

    def resource(uid, version):
        return identifier(uid) + text(3, version) + text(4, "generation")

    def write(uid, version):
        return b"\x2a" + number(1, 1) + message(2, message(1, resource(uid, version)))

    store = StateStore()
    assert store.apply(5, write("u1", "")) is True
    store = restored(image(store))
    for stale in (write("u1", ""), write("u1", "4"), write("u2", "5")):
        assert isinstance(store.apply(6, stale), CommandError)
    assert store.apply(7, write("u1", "5")) is True
    [record] = [body for kind, body in split_state([image(store)])[2] if kind == 42]
    assert unpack(record).encode() == resource("u1", "7")
    delete = b"\x2a" + number(1, 2) + message(3, identifier("u1") + text(2, "7"))
    assert store.apply(8, delete) is True
    assert store.table(RESOURCES).all() == []
    with pytest.raises(UnknownCommandError, match="resource operation 3"):
        store.apply(9, b"\x2a" + number(1, 3))


@pytest.mark.parametrize(
    ("kind", "record", "key"),
    [
        (TOKENS, ACLToken(accessor_id="0A-B", secret_id="s"), "0a-b"),
        (TOKENS, ACLToken(accessor_id="0a-b", secret_id="s"), "0A-b"),
        (AUTH_METHODS, ACLAuthMethod(name="Corp"), "cORP"),
    ],
)
@pytest.mark.parametrize("is_old_log", [False, True])
def test_the_deletion_of_an_acl_record_ignores_case(kind, record, key, is_old_log):
    store = StateStore()
    store.consul_rules_since = 3 if is_old_log else 1
    store.apply(1, acl_write_command(kind, [record]))
    store.apply(2, acl_delete_command(kind, [key]))
    assert len(store.table(kind).rows) == is_old_log


def bootstrap_command(name, token_type):
    links = [ACLTokenPolicyLink(id="management")]
    token = to_plain(ACLToken(accessor_id=name, secret_id=name, policies=links))
    if token_type is None:
        del token["Type"]
    elif token_type:
        token["Type"] = token_type
    body = {"ResetIndex": 0, "Token": token}
    return commands.encode_plain(commands.ACL_BOOTSTRAP, body)


@pytest.mark.parametrize(
    ("token_type", "since", "stored", "index"),
    [
        pytest.param(None, 1, "retried", 3, id="Consul 1.22"),
        pytest.param("management", 1, "retried", 3, id="Consul 1.7"),
        pytest.param(None, 4, "early", 1, id="applied by 0.12"),
        pytest.param("", 1, "early", 1, id="pyconsul"),
    ],
)
def test_consul_rejects_a_bootstrap_before_its_policy(token_type, since, stored, index):
    store = StateStore()
    store.consul_bootstrap_since = since
    store.apply(1, bootstrap_command("early", token_type))
    store.apply(2, acl_write_command(POLICIES, [ACLPolicy(id="management", name="m")]))
    store.apply(3, bootstrap_command("retried", token_type))
    assert [token.secret_id for token in store.table(TOKENS).all()] == [stored]
    assert store.table_index(BOOTSTRAP) == index
    assert store.session_check_rules.has_used_consul_rules == (stored == "retried")


@pytest.mark.parametrize(("before", "after"), [([], None), (None, [])])
def test_empty_ports_equal_missing_ports(before, after):
    old, new = (NodeService(service="a", port=80, ports=one) for one in (before, after))
    assert with_ignored_ports(new, old, is_marked=False) == old
