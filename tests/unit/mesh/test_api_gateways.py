"""Validation of API gateway entries, and the bindings that the leader computes."""

import json
from datetime import UTC, datetime
from itertools import product
from types import SimpleNamespace

import pytest
from captured_consul import snapshot_state
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from newer_snapshots import entry as record
from newer_snapshots import older_server, state_of

from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.endpoints.newer_fields import check_call
from pyconsul.endpoints.server_features import OlderServers
from pyconsul.entry_kinds.api_gateway import APIGateway
from pyconsul.entry_kinds.http_route import HTTPRoute
from pyconsul.entry_kinds.malformed import UNUSABLE
from pyconsul.entry_kinds.registry import decoded, written_fields
from pyconsul.http.routes.config_entries import decode_entry, entry_json
from pyconsul.lib.timeslice import run_to_end
from pyconsul.mesh import guards
from pyconsul.mesh.api_gateways import reconcile
from pyconsul.mesh.envoy.api_gateway import _Port, _ports
from pyconsul.serf.member import MemberEvent
from pyconsul.state.snapshot_report import report_state
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.types.config_entries import ConfigEntryRequest, entry_key
from pyconsul.types.errors import BadRequestError, ConsulError

EDGE = [{"Name": "edge"}]
HTTP = {"Name": "http", "Port": 80, "Protocol": "http"}


def valid(kind, name, **fields):
    body = json.dumps({"Kind": kind, "Name": name, **fields}).encode()
    return normalise(decode_entry(body))


class Leader:
    """A state store in which each service's name is also its protocol."""

    def __init__(self, state=None):
        self.store, self.index = StateStore(), 1000
        if state:
            self.store.restore([state])

    def apply(self, request):
        self.index += 1
        return self.store.apply(self.index, encode_config_entry(request))

    def write(self, kind, name, **fields):
        assert self.apply(ConfigEntryRequest(entry=valid(kind, name, **fields))) is True

    def route(self, name, *services, **fields):
        rules = [{"Services": [{"Name": service} for service in services]}]
        self.write("http-route", name, Parents=EDGE, Rules=rules, **fields)

    def plan(self, protocol_of=str):
        stored = self.store.api_gateway_entries().value
        entries = {entry_key(entry.kind, entry.name): entry for entry in stored}
        return run_to_end(reconcile(entries, protocol_of, self.index * 10**9))

    def read(self, kind, name):
        assert all(self.apply(request) is True for request in self.plan())
        assert self.plan() == []
        row = self.store.config_entry(kind, name).value
        return row and json.loads(entry_json(row.record))

    def reasons(self, kind, name):
        return [
            item["Reason"] for item in self.read(kind, name)["Status"]["Conditions"]
        ]


def test_a_restored_consul_snapshot_is_used_and_needs_no_write():
    state = snapshot_state("extras.snap")
    leader = Leader(state)
    assert leader.plan({"shop": "http", "raw": "tcp"}.get) == []
    assert len(leader.store.api_gateway_entries().value) == 6
    report = report_state([state])
    assert not any(word in str(report.without_effect) for word in ("route", "gateway"))
    assert report.readable_since == leader.store.readable_since == (1, 19)


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        (("grpc", "http2", "http"), ["Accepted", "Bound"]),
        (("tcp", "http"), ["Accepted", "InvalidDiscoveryChain", "Bound"]),
        (("tcp",), ["InvalidDiscoveryChain", "FailedToBind"]),
    ],
)
def test_an_http_route_is_bound_if_any_service_has_an_http_protocol(services, expected):
    leader = Leader()
    leader.write("api-gateway", "edge", Listeners=[HTTP])
    leader.route("r", *services)
    assert leader.reasons("http-route", "r") == expected


def routes_by_port(entries, bindings):
    """Return what an agent serves if it has read the bindings at another time."""

    def of_kind(kind):
        source = bindings if kind.KIND == "bound-api-gateway" else entries
        return {one.name: decoded(one) for one in source if one.kind == kind.KIND}

    inputs = SimpleNamespace(
        entries=of_kind, entry=lambda kind, name: of_kind(kind)[name]
    )
    return {number: [*port.routes] for number, port in _ports(inputs, "edge").items()}


def test_a_route_keeps_its_requests_if_its_status_and_binding_arrive_in_any_order():
    leader = Leader()
    other = {"Name": "other", "Port": 81, "Protocol": "http"}
    named = {"Name": "named", "Port": 82, "Protocol": "http", "Hostname": "b"}
    leader.write("api-gateway", "edge", Listeners=[HTTP, other, named])
    rules = [{"Services": [{"Name": "old"}]}]
    for name, section in (("all", ""), ("one", "other"), ("none", "missing")):
        parents = [{"Name": "edge", "SectionName": section}]
        leader.write("http-route", name, Parents=parents, Rules=rules, Hostnames=["a"])
    leader.write("http-route", "far", Parents=[{"Name": "far"}], Rules=rules)
    leader.write("api-gateway", "far", Listeners=[HTTP])
    states = []
    for protocol in ("http", "tcp"):
        assert all(map(leader.apply, leader.plan({"old": protocol}.get)))
        states.append(leader.store.api_gateway_entries().value)
    for entries, bindings in product(states, repeat=2):
        assert routes_by_port(entries, bindings) == {80: ["all"], 81: ["all", "one"]}


def test_a_tcp_route_keeps_its_port_against_an_older_route():
    leader = Leader()
    leader.write("api-gateway", "edge", Listeners=[HTTP | {"Protocol": "tcp"}])
    services = {"Services": [{"Name": "tcp"}]}
    leader.write("tcp-route", "older", **services)
    leader.write("tcp-route", "serving", Parents=EDGE, **services)
    assert leader.reasons("tcp-route", "serving") == ["Accepted", "Bound"]
    leader.write("tcp-route", "older", Parents=EDGE, **services)
    assert leader.reasons("tcp-route", "older") == ["Accepted", "FailedToBind"]
    assert "RouteConflict" in leader.reasons("api-gateway", "edge")
    [listener] = leader.read("bound-api-gateway", "edge")["Listeners"]
    assert [route["Name"] for route in listener["Routes"]] == ["serving"]


@pytest.mark.parametrize(
    ("host", "reason"),
    [("A.b.example.com", "Bound"), ("example.com", "FailedToBind")],
)
def test_a_wildcard_listener_serves_only_subdomains(host, reason):
    leader = Leader()
    leader.write(
        "api-gateway", "EDGE", Listeners=[HTTP | {"Hostname": "*.example.com"}]
    )
    leader.route("r", "http", Hostnames=[host])
    assert leader.reasons("http-route", "r") == ["Accepted", reason]


def test_only_changed_conditions_get_a_new_time_and_bindings_end_with_the_gateway():
    leader = Leader()
    leader.route("r", "http")
    before = leader.read("http-route", "r")["Status"]["Conditions"]
    leader.write("api-gateway", "edge", Listeners=[HTTP])
    after = leader.read("http-route", "r")["Status"]["Conditions"]
    assert after[0] == before[0]
    assert after[1]["LastTransitionTime"] > before[1]["LastTransitionTime"]
    reference = {"Kind": "http-route", "Name": "r", "SectionName": ""}
    assert leader.read("bound-api-gateway", "edge")["Services"] == {"http": [reference]}
    gateway = leader.store.config_entry("api-gateway", "edge").value.record
    leader.apply(ConfigEntryRequest(op="delete", entry=gateway))
    assert leader.read("bound-api-gateway", "edge") is None


def test_a_status_write_does_not_undo_a_concurrent_change():
    leader = Leader()
    leader.route("r", "http")
    (stale,) = leader.plan()
    leader.route("r", "grpc")
    assert leader.apply(stale) is False


def test_a_submitted_status_is_ignored_and_is_not_replicated():
    leader = Leader()
    leader.route("r", "http")
    again = normalise(decode_entry(json.dumps(leader.read("http-route", "r")).encode()))
    assert again.fields["Status"] == {"Conditions": None}
    stored = leader.store.config_entry("http-route", "r").value.record
    assert written_fields(again).keys() == written_fields(stored).keys() - {"Status"}


def test_a_listener_with_malformed_certificates_binds_nothing():
    listeners = [HTTP | {"TLS": {"Certificates": "shop"}}]
    leader = Leader(state_of(record("api-gateway", "edge", Listeners=listeners)))
    leader.route("r", "http")
    assert leader.reasons("api-gateway", "edge")[0] == "InvalidCertificates"
    assert leader.reasons("http-route", "r") == ["Accepted", "FailedToBind"]


@pytest.mark.parametrize(
    "policy",
    [
        "text",
        {"JWT": {"Providers": "p"}},
        {"JWT": {"Providers": [{"Name": "p", "VerifyClaims": [{"Path": "a"}]}]}},
        {"JWT": {"Providers": [{"Name": "p", "NewCondition": "a"}]}},
    ],
)
def test_a_restored_jwt_policy_that_is_not_understood_accepts_no_token(policy):
    listeners = [HTTP | {"Override": policy}]
    leader = Leader(state_of(record("api-gateway", "edge", Listeners=listeners)))
    assert "InvalidJWTProviders" in leader.reasons("api-gateway", "edge")
    stored = leader.store.config_entry("api-gateway", "edge").value.record
    [listener] = APIGateway.of(stored).listeners
    tokens = listener.accepted_tokens({"Providers": [{"Name": "p"}]})
    assert [token.name for token in tokens] == [UNUSABLE]


SDS = {"SDS": {"CertResource": "a"}}


@pytest.mark.parametrize(
    ("listener", "error"),
    [
        ({"MaxRequestHeadersKB": 8193}, "MaxRequestHeadersKB must be from 0 to 8192"),
        (
            {"Protocol": "tcp", "Default": {"JWT": {"Providers": [{"Name": "p"}]}}},
            "must be http",
        ),
        ({"Override": {"JWT": {"Providers": [{"Name": ""}]}}}, "Name is required"),
        ({"TLS": SDS}, "ClusterName is required"),
        ({"TLS": SDS | {"Certificates": [{"Name": "c"}]}}, "cannot be combined"),
    ],
)
def test_a_listener_that_envoy_would_reject_or_ignore_is_invalid(listener, error):
    with pytest.raises(ConsulError, match=error):
        valid("api-gateway", "edge", Listeners=[HTTP | listener])


REWRITTEN = {"Name": "a", "Filters": {"URLRewrite": {"Path": "/"}}}


@pytest.mark.parametrize(
    ("rule", "error"),
    [
        ({"Matches": [{"Path": {"Match": "regex", "Value": "("}}]}, "Path, Value: "),
        ({"Matches": [{"Path": {"Value": "/admin"}}]}, "match type should be one of"),
        ({"Filters": {"Headers": [{"Set": {"Host": "a"}}]}}, "cannot modify the Host"),
        ({"Filters": {"RetryFilter": {"RetryOn": ["x"]}}}, "RetryOn must be among"),
        ({"Services": [{"Weight": 1}]}, "must have the Name of one service"),
        ({"Services": [{"Name": "a", "TLS": SDS}]}, "needs Hostnames"),
        ({"Filters": {"URLRewrite": {"Path": "/a\n"}}}, "control characters"),
        ({"Services": [REWRITTEN, {"Name": "b"}]}, "move them to the rule's Filters"),
    ],
)
def test_a_rule_that_envoy_would_reject_or_ignore_is_invalid(rule, error):
    with pytest.raises(ConsulError, match=error):
        valid("http-route", "r", Rules=[rule])


@pytest.mark.parametrize(
    "generate",
    [
        lambda: rsa.generate_private_key(65537, 1024),
        lambda: ec.generate_private_key(ec.SECP256K1()),
    ],
)
def test_a_key_that_envoy_cannot_use_is_invalid(generate):
    key, name, now = generate(), x509.Name([]), datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now)
    pem = serialization.Encoding.PEM
    form = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    pair = {
        "Certificate": builder.sign(key, hashes.SHA256()).public_bytes(pem).decode(),
        "PrivateKey": key.private_bytes(pem, *form).decode(),
    }
    with pytest.raises(ConsulError, match="at least 2048 bits"):
        valid("inline-certificate", "c", **pair)
    with pytest.raises(ConsulError, match="use the kind inline-certificate"):
        valid("file-system-certificate", "c", **pair)


def test_an_older_server_blocks_only_the_kinds_that_it_lacks():
    older = OlderServers(list)
    older.on_members(MemberEvent(kind="join", members=[older_server()]))
    defaults = ConfigEntryRequest(entry=valid("service-defaults", "web"))
    check_call(older, "ConfigEntry.Apply", defaults)
    route = ConfigEntryRequest(entry=valid("http-route", "r"))
    with pytest.raises(BadRequestError, match=r'API gateway cannot be used.* "old"'):
        check_call(older, "ConfigEntry.Apply", route)


@pytest.mark.parametrize("order", [1, -1])
def test_the_strictest_listener_of_a_shared_port_applies(order):
    policy = {"JWT": {"Providers": [{"Name": "corp"}]}}
    strict = {"Name": "strict", "Override": policy, "TLS": {"MinVersion": "TLSv1_3"}}
    listeners = [HTTP | {"Default": policy}, HTTP | strict][::order]
    stored = valid("api-gateway", "edge", Listeners=listeners, TLS={"Enabled": True})
    gateway = APIGateway.of(stored)
    port = _Port(gateway, gateway.listeners[0])
    for listener in gateway.listeners:
        port.add(listener, [HTTPRoute(name="r")])
    assert port.secured.name == port.routes["r"][1].name == "strict"
    [guard] = guards.unapplied("api-gateway", stored.fields)
    assert "shared port" in guard.name
    same = [HTTP | {"Default": policy}, HTTP | {"Name": "other"}]
    assert guards.unapplied("api-gateway", {"Listeners": same}) == []


@pytest.mark.parametrize(
    ("how", "public", "warnings"),
    [
        ("regex", ".*[.](js|json)", 1),
        ("regex", "/static/.*|.*json", 1),
        ("prefix", "/admin", 1),
        ("regex", "/static/.*", 0),
        ("prefix", "/admin/health", 0),
        ("prefix", "/", 0),
    ],
)
def test_a_jwt_rule_that_is_outranked_by_accident_is_reported(how, public, warnings):
    def rule(how, value, **filters):
        matches = [{"Path": {"Match": how, "Value": value}}]
        return {"Matches": matches, "Services": [{"Name": "a"}], "Filters": filters}

    admin = rule("prefix", "/admin", JWT={"Providers": [{"Name": "corp"}]})
    route = valid("http-route", "r", Parents=EDGE, Rules=[rule(how, public), admin])
    assert len([*guards.unapplied_in({("http-route", "r"): route.fields})]) == warnings


@pytest.mark.parametrize(("proxy_type", "warnings"), [("", 1), ("api-gateway", 0)])
def test_an_optional_authorizer_that_a_gateway_skips_is_reported(proxy_type, warnings):
    config = {"GrpcService": {"Target": {"URI": "127.0.0.1:9191"}}}
    arguments = {"ProxyType": proxy_type, "Config": config}
    own = {"EnvoyExtensions": [{"Name": "builtin/ext-authz", "Arguments": arguments}]}
    entries = {("api-gateway", "edge"): {}, ("service-defaults", "edge"): own}
    assert len([*guards.unapplied_in(entries)]) == warnings
