from __future__ import annotations

import json
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from state_help import Counter, Log, image

from pyconsul.mesh.chain import CompileRequest
from pyconsul.state.snapshot_inspect import plain, records
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import (
    decode_record,
    encode_config_entry,
    entry_from_wire,
    record_body,
)
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import pack, unpack

DATA = Path(__file__).parents[2] / "data" / "state" / "snapshot.json"
RECORDS: list[dict[str, Any]] = json.loads(DATA.read_text())["records"]


def write(log: Log, kind: str, name: str, op: str = "upsert", **fields: Any) -> Any:
    modify_index = fields.pop("cas", 0)
    entry = ConfigEntry(
        kind=kind,
        name=name,
        fields=entry_from_wire(kind, {"Kind": kind, "Name": name, **fields}).fields,
        modify_index=modify_index,
    )
    return log.apply(encode_config_entry(ConfigEntryRequest(op=op, entry=entry)))


def delete(log: Log, kind: str, name: str) -> Any:
    entry = ConfigEntry(kind=kind, name=name)
    return log.apply(encode_config_entry(ConfigEntryRequest(op="delete", entry=entry)))


def http(log: Log, *names: str) -> None:
    for name in names:
        assert write(log, "service-defaults", name, Protocol="http") is True


def served(log: Log, gateway: str) -> list[tuple[str, int, bool]]:
    services = log.store.gateway_services(gateway).value
    return [(s.service, s.modify_index, s.from_wildcard) for s in services]


def test_captured_records_decode_and_encode_to_the_same_bytes():
    bodies = [bytes.fromhex(r["hex"])[1:] for r in RECORDS if r["type"] == 22]
    assert len(bodies) == 2
    for body in bodies:
        request = decode_record(unpack(body))
        assert request.entry.modify_index > 0
        assert record_body(request) == body


def test_an_entry_keeps_its_creation_and_answers_by_kind_and_name():
    log = Log()
    assert write(log, "service-defaults", "web", Protocol="http") is True
    assert write(log, "service-defaults", "web", Protocol="grpc") is True
    assert write(log, "proxy-defaults", "global", Config={"a": 1}) is True
    entry = log.store.config_entry("service-defaults", "web").value.record
    assert (entry.create_index, entry.modify_index) == (1, 2)
    assert entry.fields["Protocol"] == "grpc"
    rows = log.store.config_entries().value
    assert [row.record.name for row in rows] == ["global", "web"]
    read = log.store.config_entries("service-defaults")
    assert [row.record.name for row in read.value] == ["web"]
    assert read.index == 3


def test_names_that_differ_by_case_alone_are_one_entry():
    log = Log()
    write(log, "service-defaults", "Web", Protocol="http")
    write(log, "service-defaults", "web", Protocol="grpc")
    rows = log.store.config_entries("service-defaults").value
    assert [row.record.name for row in rows] == ["web"]
    resolver = {"Subsets": {"v1": {}}, "DefaultSubset": "v1"}
    write(log, "service-resolver", "WEB", **resolver)
    question = CompileRequest(service="wEb", datacenter="dc1")
    chain = log.store.discovery_chain(question).value.compiled
    assert (chain.protocol, chain.start_node) == ("grpc", "resolver:v1.wEb.default.dc1")
    delete(log, "service-defaults", "WEB")
    assert log.store.config_entry("service-defaults", "web").value is None


def test_of_two_kept_by_an_earlier_version_the_newer_counts():
    records = [
        ConfigEntry(kind="service-splitter", name=name, fields=fields, modify_index=at)
        for name, at, fields in (
            ("Web", 9, {"Splits": [{"Weight": 100, "Service": "new"}]}),
            ("web", 7, {"Splits": [{"Weight": 100, "Service": "old"}]}),
        )
    ]
    for order in (records, records[::-1]):
        log = Log()
        requests = [ConfigEntryRequest(op="", entry=one) for one in order]
        log.store.restore([pack({"LastIndex": 9}), *map(encode_config_entry, requests)])
        kept = log.store.config_entry("service-splitter", "web").value.record
        assert kept.name == "Web"
        assert log.store.services_routing_to("old").value == []
        assert log.store.services_routing_to("new").value == ["Web"]


def test_cas_wants_the_index_and_zero_means_absent():
    log = Log()
    assert write(log, "service-defaults", "a", "upsert-cas", cas=7) is False
    assert write(log, "service-defaults", "a", "upsert-cas", cas=0) is True
    assert write(log, "service-defaults", "a", "upsert-cas", cas=0) is False
    assert write(log, "service-defaults", "a", "upsert-cas", cas=2) is True


def test_deleting_wakes_readers_once_and_only_when_something_was_there():
    log = Log()
    write(log, "service-resolver", "web")
    waiter = Counter(log.store.config_entry("service-resolver", "web"))
    assert delete(log, "service-resolver", "other") is True
    assert waiter.fired == 0
    assert delete(log, "service-resolver", "web") is True
    assert waiter.fired == 1
    assert log.store.config_entry("service-resolver", "web").value is None
    assert log.store.config_entries().index == 3


def test_gateway_services_have_their_own_index_and_cells():
    log = Log()
    waiter = Counter(log.store.gateway_services("term"))
    write(log, "service-defaults", "web")
    assert waiter.fired == 0
    assert log.store.gateway_services("term").index == 1
    services = [{"Name": "web"}, {"Name": "api", "SNI": "api.example"}]
    write(log, "terminating-gateway", "term", Services=services)
    assert waiter.fired == 1
    assert served(log, "term") == [("api", 2, False), ("web", 2, False)]
    assert log.store.gateway_services("term").value[0].sni == "api.example"
    delete(log, "terminating-gateway", "term")
    assert served(log, "term") == []
    assert log.store.gateway_services("term").index == 3


def test_a_wildcard_stands_for_the_typical_services_of_the_catalog():
    log = Log()
    log.service("n1", "consul")
    log.service("n1", "web")
    log.service("n1", "px", kind="connect-proxy", proxy={"DestinationServiceName": "w"})
    services = [{"Name": "*", "CAFile": "ca"}, {"Name": "api"}]
    write(log, "terminating-gateway", "term", Services=services)
    waiter = Counter(log.store.gateway_services("term"))
    log.service("n1", "api")
    log.service("n1", "late")
    assert waiter.fired == 1
    assert served(log, "term") == [
        ("api", 4, False),
        ("late", 6, True),
        ("web", 4, True),
    ]
    assert log.store.gateway_services("term").value[1].ca_file == "ca"


@pytest.mark.parametrize(
    ("instances", "gateways"),  # As observed in Consul 1.20.
    [
        ("plain", ["out"]),
        ("native", ["in"]),
        ("proxy", ["in"]),
        ("plain proxy", ["in", "out"]),
        ("plain native", ["in", "out"]),
    ],
)
def test_which_services_a_wildcard_covers(instances, gateways):
    log, services = Log(), [{"Name": "*"}]
    write(log, "proxy-defaults", "global", Config={"protocol": "http"})
    write(log, "terminating-gateway", "out", Services=services)
    listener = {"Port": 80, "Protocol": "http", "Services": services}
    write(log, "ingress-gateway", "in", Listeners=[listener])
    log.service("g", "in", kind="ingress-gateway")
    log.service("g", "out", kind="terminating-gateway")
    proxy = {"DestinationServiceName": "Web"}
    for shape in instances.split():
        if shape == "proxy":
            log.service(shape, "px", kind="connect-proxy", proxy=proxy)
        else:
            log.service(shape, "Web", connect={"Native": shape == "native"})
    links = log.store.all_gateway_services().value
    assert [(link.gateway, link.service) for link in links] == [
        (gateway, "Web") for gateway in gateways
    ]
    rows = (
        log.store.ingress_nodes("web").value + log.store.terminating_nodes("web").value
    )
    assert [row.record.service.service for row in rows] == gateways


def test_an_ingress_wildcard_covers_only_services_of_its_protocol():
    log = Log()
    listener = {"Port": 80, "Protocol": "http", "Services": [{"Name": "*"}]}
    write(log, "ingress-gateway", "in", Listeners=[listener])
    log.service("g", "in", kind="ingress-gateway")
    log.service("n", "web", connect={"Native": True})
    for kind, name, fields, count in (
        ("proxy-defaults", "global", {"Config": {"protocol": "http"}}, 1),
        ("service-defaults", "web", {"Protocol": "tcp"}, 0),
    ):
        reads = log.store.gateway_services("in"), log.store.ingress_nodes("web")
        assert [len(read.value) for read in reads] == [1 - count] * 2
        waiters = [Counter(read) for read in reads]
        assert write(log, kind, name, **fields) is True
        assert [waiter.fired for waiter in waiters] == [1, 1]
    assert not log.store.gateway_services("in").value


def test_a_service_outside_is_connected_to_by_its_terminating_gateway():
    log = Log()

    def connected(service: str) -> list[str]:
        read = log.store.check_service_nodes(service_key(service), connect=True)
        return [row.record.service.service for row in read.value]

    log.service("n1", "exit", port=1)
    write(log, "terminating-gateway", "exit", Services=[{"Name": "Old"}])
    waiting = Counter(log.store.service_nodes("db", connect=True))
    assert connected("old") == ["exit"]
    assert connected("db") == []
    write(log, "terminating-gateway", "exit", Services=[{"Name": "*"}])
    assert waiting.fired == 1
    assert connected("db") == []  # a wildcard means what is there
    log.service("n1", "db", port=2)
    assert connected("db") == ["exit"]


def test_an_ingress_gateway_serves_by_listener():
    log = Log()
    listeners = [
        {"Port": 2, "Protocol": "http", "Services": [{"Name": "a", "Hosts": ["h"]}]},
        {"Port": 1, "Protocol": "tcp", "Services": [{"Name": "a"}]},
    ]
    write(log, "ingress-gateway", "in", Listeners=listeners)
    found = log.store.gateway_services("in").value
    assert [(s.port, s.protocol, s.hosts) for s in found] == [
        (1, "tcp", None),
        (2, "http", ["h"]),
    ]


def test_a_name_is_a_gateway_of_one_kind():
    log = Log()
    write(log, "ingress-gateway", "gw")
    refused = write(log, "terminating-gateway", "gw")
    assert isinstance(refused, CommandError)
    assert log.store.config_entry("terminating-gateway", "gw").value is None


def test_chains_of_several_protocols_are_refused_and_nothing_changes():
    log = Log()
    http(log, "web")
    waiter = Counter(log.store.config_entries())
    splits = [{"Weight": 90.0}, {"Weight": 10.0, "Service": "other"}]
    refused = write(log, "service-splitter", "web", Splits=splits)
    assert str(refused) == (
        'discovery chain "web" uses inconsistent protocols;'
        ' service "other" has "tcp" which is not "http"'
    )
    assert log.store.config_entries().index == 1
    assert log.store.config_entry("service-splitter", "web").value is None
    assert waiter.fired == 0
    http(log, "other")
    assert write(log, "service-splitter", "web", Splits=splits) is True
    broken = delete(log, "service-defaults", "other")
    assert isinstance(broken, CommandError)
    assert log.store.config_entry("service-defaults", "other").value is not None


def test_routing_needs_http_and_proxy_defaults_can_bring_it():
    log = Log()
    refused = write(log, "service-router", "x")
    assert str(refused) == (
        'discovery chain "x" uses a protocol "tcp" that does not permit'
        " advanced routing or splitting behavior"
    )
    write(log, "proxy-defaults", "global", Config={"protocol": "http"})
    assert write(log, "service-router", "x") is True
    assert isinstance(delete(log, "proxy-defaults", "global"), CommandError)


def test_subsets_that_are_named_must_stay():
    log = Log()
    http(log, "web", "api")
    subsets = {"v1": {"Filter": "", "OnlyPassing": True}}
    write(log, "service-resolver", "api", Subsets=subsets)
    redirect = {"Service": "api", "ServiceSubset": "v1"}
    assert write(log, "service-resolver", "web", Redirect=redirect) is True
    refused = delete(log, "service-resolver", "api")
    assert str(refused) == 'service "api" does not have a subset named "v1"'


def test_changes_that_break_others_are_refused():
    log = Log()
    write(log, "proxy-defaults", "global", Config={"protocol": "http"})
    write(log, "service-resolver", "api", Subsets={"v1": {}, "v2": {}})
    splits = [{"Weight": 50, "Service": "api", "ServiceSubset": "v1"}, {"Weight": 50}]
    write(log, "service-splitter", "web", Splits=splits)
    write(log, "service-router", "shop", Routes=[{"Destination": {"Service": "web"}}])
    assert write(log, "service-defaults", "api", Protocol="http") is True
    assert "inconsistent" in str(write(log, "service-defaults", "api", Protocol="grpc"))
    assert "no" in str(write(log, "service-resolver", "api", Subsets={"v2": {}}))
    away = {"v1": {"Service": "tcp"}}
    write(log, "service-defaults", "tcp", Protocol="tcp")
    subsets = {"v1": {}, "v2": {}}
    refused = write(log, "service-resolver", "api", Subsets=subsets, Failover=away)
    assert "inconsistent" in str(refused)
    assert write(log, "service-resolver", "api", Subsets=subsets, ConnectTimeout=1)


def test_redirects_are_followed_far_but_not_in_circles():
    log = Log()
    for number in range(40):
        target = {"Service": f"s{number + 1}"}
        assert write(log, "service-resolver", f"s{number}", Redirect=target) is True
    plain = {"Redirect": {"Service": "s0"}}
    last = entry_from_wire("service-resolver", {"Name": "s40", **plain})
    with pytest.raises(CommandError, match=r"circular .*: \[s40.default"):
        log.store.check_change(last, "dc1")
    # Logs of earlier versions have circles: what was accepted once stays.
    assert write(log, "service-resolver", "s40", **plain) is True
    assert write(log, "service-defaults", "s3", Protocol="tcp") is True


def test_a_snapshot_holds_entries_and_a_restored_store_goes_on():
    log = Log()
    http(log, "web")
    splits = [{"Weight": 33.34, "Service": "web"}, {"Weight": 66.66}]
    write(log, "service-splitter", "web", Splits=splits)
    write(log, "terminating-gateway", "term", Services=[{"Name": "web"}])
    write(log, "mesh", "mesh", TransparentProxy={"MeshDestinationsOnly": True})
    state = image(log.store)
    other = Log()
    other.store, other.index = StateStore(), log.index
    other.store.restore([state])
    assert image(other.store) == state
    assert served(other, "term") == [("web", 3, False)]
    assert other.store.gateway_services("term").index == 4
    assert other.store.config_entries().index == 4
    weights = other.store.config_entry("service-splitter", "web").value.record.fields
    assert abs(weights["Splits"][0]["Weight"] - 33.34) < 1e-4


def test_what_a_newer_server_wrote_is_kept():
    entry = entry_from_wire(
        "service-defaults",
        {"Name": "web", "Protocol": 3, "RateLimits": {"A": 1}, "ModifyIndex": 5},
    )
    assert entry.fields["RateLimits"] == {"A": 1}
    assert entry.fields["Protocol"] == ""
    assert entry.modify_index == 5


@pytest.mark.parametrize(
    "command", [b"\x16", b"\x16\xc0", b"\x16\xa1a", b"\x16\xa2\xa1a"]
)
def test_malformed_commands_are_refused(command: bytes):
    with pytest.raises(CommandError):
        Log().apply(command)


def test_unsupported_kinds_from_other_leaders_are_kept_in_snapshots():
    log, other = Log(), Log()
    fields = {"Name": "x", "Services": [{"Name": "*", "Consumers": None}]}
    assert write(log, "control-plane-request-limit", "x", **fields) is True
    other.store.restore(log.store.snapshot().chunks())
    [kept] = [
        one for one in records(other.store.snapshot().chunks()) if one.number == 22
    ]
    assert plain(kept)["Entry"]["Services"] == fields["Services"]
    with pytest.raises(UnknownCommandError, match="'what'"):
        write(log, "service-defaults", "x", "what")


def test_chains_that_lead_to_a_changed_service_are_not_made_anew(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Thousands may; each would hold the loop for a third of a millisecond."""
    log = Log()
    http(log, "api", "backup", "web")
    write(log, "service-router", "web", Routes=[{"Destination": {"Service": "api"}}])
    monkeypatch.setattr("pyconsul.state.tables.chain_validation.compile_chain", None)
    assert write(log, "service-resolver", "api", Redirect={"Service": "backup"}) is True
    failover = {"*": {"Service": "backup"}}
    assert write(log, "service-resolver", "api", Failover=failover) is True


@pytest.mark.parametrize("kind", ["terminating-gateway", "ingress-gateway"])
def test_a_service_that_enters_or_leaves_a_wildcard_raises_the_index(kind):
    log, services = Log(), [{"Name": "*"}]
    log.service("g", "gate", kind=kind)
    write(log, "proxy-defaults", "global", Config={"protocol": "http"})
    if kind == "ingress-gateway":
        listener = {"Port": 80, "Protocol": "http", "Services": services}
        assert write(log, kind, "gate", Listeners=[listener]) is True
        read = log.store.ingress_nodes
    else:
        assert write(log, kind, "gate", Services=services) is True
        read = partial(log.store.check_service_nodes, connect=True)
    connect = {"Native": True} if kind == "ingress-gateway" else None
    for change, gateways in (
        (lambda: log.service("ext", "billing", connect=connect), 1),
        (lambda: log.deregister("ext"), 0),
    ):
        waiter = Counter(read("billing"))
        change()
        after = read("billing")
        assert (len(after.value), after.index, waiter.fired) == (gateways, log.index, 1)
        assert log.store.all_gateway_services().index == log.index
