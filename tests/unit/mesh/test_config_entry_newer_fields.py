"""The config entry fields that Consul added after version 1.10."""

import json
import re

import pytest
from endpoints_fakes import Cluster, run

from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.filter import compile_filter
from pyconsul.filter.config_entries import config_entry_schema
from pyconsul.http.bodies.decoding import DecodeError
from pyconsul.http.routes.config_entries import decode_entry, entry_json
from pyconsul.http.routes.discovery_chain import chain_dict
from pyconsul.mesh.chain import CompileRequest
from pyconsul.serf.consul import ServerTags, lan_tags
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state.tables.config_entries import entry_from_wire
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.mesh import ServiceConfigRequest
from pyconsul.types.messages import RegisterRequest, ServiceSpecificRequest
from pyconsul.types.records import NodeService
from pyconsul.types.wire_fields import is_zero, newer_fields


def decoded(kind, name="web", **fields):
    named = {} if kind == "mesh" else {"Name": name}
    return decode_entry(json.dumps({"Kind": kind} | named | fields).encode())


async def write(cluster, kind, name="web", **fields):
    request = ConfigEntryRequest(entry=decoded(kind, name, **fields))
    await cluster.ask("ConfigEntry.Apply", request)


def shown(cluster, kind, name="web"):
    return json.loads(entry_json(cluster.state.config_entry(kind, name).value.record))


def restore(cluster, kind, **fields):
    wire = {"Kind": kind, "Name": "web", "Hash": 7, "ModifyIndex": 1} | fields
    cluster.state.insert_config_entry(entry_from_wire(kind, wire))


def chain(cluster):
    request = CompileRequest(service="web", datacenter="dc1")
    return chain_dict(cluster.state.discovery_chain(request).value.compiled)


def with_newer_fields(fields, value):
    """Return a struct in which the outermost newer fields are set to ``value``."""
    struct = {}
    for field in fields:
        if field.optional:
            struct[field.name] = value
        elif isinstance(field.of, tuple):
            inner = with_newer_fields(field.of, value)
            forms = {"list": [inner], "map": {"*": inner}}
            struct[field.name] = forms.get(field.form, inner)
    return struct


@pytest.mark.parametrize("zero", [None, "", 0, False, [], {}])
def test_any_zero_value_of_a_newer_field_is_accepted(zero):
    for kind, struct in KINDS.items():
        fields = struct.definitions()
        entry = decoded(kind, Hash=1, **with_newer_fields(fields, zero))
        assert [*newer_fields(fields, entry.fields)] == []


def test_a_struct_of_zero_values_is_accepted_and_returned():
    async def main():
        cluster = Cluster()
        limits = {"InstanceLevel": {"RequestsPerSecond": 0, "Routes": []}}
        await write(cluster, "service-defaults", RateLimits=limits, Destination={})
        entry = shown(cluster, "service-defaults")
        assert entry["Destination"] == {}
        assert is_zero(entry["RateLimits"])

    run(main)


PEER_FAILOVER = {"*": {"Targets": [{"Peer": "b"}, {"Datacenter": "dc2"}]}}
UNSUPPORTED = [
    (
        "service-defaults",
        {"EnvoyExtensions": [{"Name": "lua", "EnvoyVersion": ">1"}]},
        "EnvoyExtensions[0].EnvoyVersion",
    ),
]


@pytest.mark.parametrize(
    ("shared", "own", "hosts", "problem"),
    [
        ({"CertResource": "r"}, None, None, "ClusterName is required"),
        ({"ClusterName": "c"}, None, None, "CertResource is required"),
        (None, {"CertResource": "r"}, ["a.example"], "ClusterName is required"),
        ({"ClusterName": "c"}, {"CertResource": "r"}, None, "one item in Hosts"),
    ],
)
def test_incomplete_sds_settings_are_rejected(shared, own, hosts, problem):
    async def main():
        service = {"Name": "a", "Hosts": hosts, "TLS": {"SDS": own}}
        listeners = [{"Port": 1, "Protocol": "http", "Services": [service]}]
        with pytest.raises(ConsulError, match=problem):
            await write(
                Cluster(), "ingress-gateway", TLS={"SDS": shared}, Listeners=listeners
            )

    run(main)


@pytest.mark.parametrize(("kind", "fields", "path"), UNSUPPORTED)
def test_an_unsupported_field_is_rejected_unless_it_was_restored(kind, fields, path):
    async def main():
        cluster = Cluster()
        cluster.server.intentions.check_entries = lambda: None
        with pytest.raises(BadRequestError, match=f"cannot set {re.escape(path)}:"):
            await write(cluster, kind, **fields)
        restore(cluster, kind, **fields)
        read = shown(cluster, kind) | {"Meta": {"edited": "yes"}}
        request = ConfigEntryRequest(entry=decode_entry(json.dumps(read).encode()))
        await cluster.ask("ConfigEntry.Apply", request)
        stored = cluster.state.config_entry(kind, "web").value.record.fields
        assert stored["Meta"] == {"edited": "yes"}
        assert path in [
            one.path for one in newer_fields(KINDS[kind].definitions(), stored)
        ]

    run(main)


def test_a_restored_unsupported_field_cannot_be_changed():
    async def main():
        cluster = Cluster()
        restore(cluster, "service-defaults", EnvoyExtensions=[{"Name": "lua"}])
        with pytest.raises(BadRequestError, match="invalid EnvoyExtensions"):
            await write(cluster, "service-defaults", EnvoyExtensions=[{"Name": "wasm"}])

    run(main)


def test_restored_settings_for_peers_do_not_apply_to_local_services():
    async def main():
        cluster = Cluster()
        restore(cluster, "service-resolver", Failover=PEER_FAILOVER)
        assert [*chain(cluster)["Targets"]] == [
            "web.default.dc1",
            "web.default.dc2",
            "web.default.external.b",
        ]
        overrides = [{"Name": "db", "Peer": "b", "ConnectTimeoutMs": 1}]
        restore(cluster, "service-defaults", UpstreamConfig={"Overrides": overrides})
        request = ServiceConfigRequest(name="web", upstreams=["db"])
        reply = await cluster.ask("ConfigEntry.ResolveServiceConfig", request)
        assert reply.value.upstream_configs is None

    run(main)


@pytest.mark.parametrize("service", ["", "db"])
def test_a_restored_redirect_or_failover_to_a_partition_has_no_instances(service):
    async def main():
        cluster = Cluster()
        destination = {"Service": service, "Partition": "other"}
        restore(cluster, "service-resolver", Redirect=destination)
        [target] = chain(cluster)["Targets"].values()
        instance = NodeService(id="web", service="web")
        registration = RegisterRequest(node="n", address="127.0.0.2", service=instance)
        await cluster.ask("Catalog.Register", registration)
        for expression, count in [("", 1), (target["Subset"]["Filter"], 0)]:
            query = ServiceSpecificRequest(service_name="web", filter=expression)
            reply = await cluster.ask("Health.ServiceNodes", query)
            assert len(reply.value) == count
        restore(cluster, "service-resolver", Failover={"*": destination})
        assert [*chain(cluster)["Targets"]] == ["web.default.dc1"]

    run(main)


def test_a_new_redirect_to_a_partition_is_rejected():
    decoded("service-resolver", Redirect={"Service": "db", "Partition": "default"})
    with pytest.raises(DecodeError, match=r"Redirect\.Partition"):
        decoded("service-resolver", Redirect={"Service": "db", "Partition": "other"})


def route(**destination):
    return "service-router", {"Routes": [{"Destination": destination}]}


def logs(**fields):
    return "proxy-defaults", {"name": "global", "AccessLogs": fields}


def failover(**fields):
    return "service-resolver", {"Failover": {"*": fields}}


def tls(**fields):
    return "mesh", {"TLS": {"Incoming": fields}}


def ingress(**service):
    listener = {"Port": 1, "Services": [{"Name": "a", **service}]}
    return "ingress-gateway", {"Listeners": [listener]}


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        (("service-defaults", {"MutualTLSMode": "x"}), "MutualTLSMode must be"),
        (("service-defaults", {"MaxInboundConnections": -1}), "must be from 0 to"),
        (("service-resolver", {"RequestTimeout": "-1s"}), "Bad RequestTimeout"),
        (route(RetryOn=["4xx"]), "RetryOn must be among"),
        (route(RequestHeaders={"Set": {"Host": "a"}}), "cannot modify the Host"),
        (route(RequestHeaders={"Remove": [":path"]}), "not a valid header name"),
        (route(ResponseHeaders={"Add": {"a": "b\r\nc: d"}}), "control characters"),
        (route(ResponseHeaders={"Add": {"a": "100%"}}), "write %% for a percent"),
        (logs(Type="syslog"), "AccessLogs: Type must be"),
        (logs(Type="file"), "AccessLogs: Path must be set"),
        (logs(JSONFormat="[]"), "must be a JSON object"),
        (logs(JSONFormat="{}", TextFormat="a"), "only one of JSONFormat"),
        (failover(Service="a", Targets=[{"Service": "b"}]), "cannot be set with"),
        (failover(Targets=[{"ServiceSubset": "v1"}]), "is not a valid subset"),
        (failover(Targets=[{"Service": "b"}, {}]), "Targets[1]: one of Service"),
        (tls(TLSMinVersion="1.2"), "TLS.Incoming.TLSMinVersion must be one of"),
        (tls(TLSMaxVersion="TLSv1_1"), "is lower than TLSMinVersion"),
        (tls(CipherSuites=["RC4"]), "CipherSuites must be among"),
        (ingress(RequestHeaders={"Set": {"a": "b"}}), "for the tcp protocol"),
        (ingress(PassiveHealthCheck={"MaxEjectionPercent": 101}), "from 0 to 100"),
    ],
)
def test_a_value_that_envoy_would_reject_is_not_stored(entry, error):
    with pytest.raises(ConsulError, match=re.escape(error)):
        normalise(decoded(entry[0], **entry[1]))


def test_the_mesh_entry_must_allow_only_a_change_to_permissive_mtls():
    async def main():
        cluster = Cluster()
        with pytest.raises(ConsulError, match="AllowEnablingPermissiveMutualTLS"):
            await write(cluster, "service-defaults", MutualTLSMode="permissive")
        await write(cluster, "mesh", AllowEnablingPermissiveMutualTLS=True)
        await write(cluster, "service-defaults", MutualTLSMode="permissive")
        await write(cluster, "mesh")
        await write(cluster, "service-defaults", MutualTLSMode="permissive")

    run(main)


def test_a_write_cannot_break_a_chain_that_leads_through_failover_targets():
    async def main():
        cluster = Cluster()
        await write(cluster, "service-resolver", "db", Subsets={"v1": {}})
        targets = [{"Service": "a"}, {"Service": "db", "ServiceSubset": "v1"}]
        await write(cluster, "service-resolver", Failover={"*": {"Targets": targets}})
        with pytest.raises(ConsulError, match="inconsistent protocols"):
            await write(cluster, "service-defaults", "a", Protocol="http")
        with pytest.raises(ConsulError, match='subset named "v1"'):
            await write(cluster, "service-resolver", "db")

    run(main)


def test_a_chain_has_service_metadata_and_the_headers_of_nested_splits():
    async def main():
        cluster = Cluster()
        await write(cluster, "proxy-defaults", "global", Config={"protocol": "http"})
        await write(cluster, "service-defaults", Meta={"team": "a"})
        assert chain(cluster)["Default"] is True
        assert chain(cluster)["ServiceMeta"] == {"team": "a"}
        inner = {"Weight": 100, "RequestHeaders": {"Set": {"b": "inner"}}}
        await write(cluster, "service-splitter", "db", Splits=[inner])
        headers = {"Set": {"a": "outer", "b": "outer"}}
        outer = {"Weight": 100, "Service": "db", "RequestHeaders": headers}
        await write(cluster, "service-splitter", Splits=[outer])
        assert "Default" not in chain(cluster)
        [split] = chain(cluster)["Nodes"]["splitter:web.default"]["Splits"]
        merged = {"Set": {"a": "outer", "b": "inner"}}
        assert split["Definition"]["RequestHeaders"] == merged

    run(main)


def test_an_older_server_blocks_newer_fields_and_deletion_with_cas():
    async def main():
        cluster = Cluster()
        tags = lan_tags(
            ServerTags(datacenter="dc1", node_id="", version="1.10.11", port=1)
        )
        del tags["ft_nf"]
        old = Member(
            name="old", host="127.0.0.1", port=1, tags=tags, status=Status.ALIVE
        )
        cluster.server.older_servers.on_members(MemberEvent(kind="join", members=[old]))
        await write(cluster, "service-defaults", MaxInboundConnections=0)
        with pytest.raises(BadRequestError, match=r'MaxInboundConnections .*"old"'):
            await write(cluster, "service-defaults", MaxInboundConnections=1)
        request = ConfigEntryRequest(op="delete-cas", entry=decoded("service-defaults"))
        with pytest.raises(BadRequestError, match="check-and-set"):
            await cluster.ask("ConfigEntry.Delete", request)

    run(main)


@pytest.mark.parametrize(
    ("expression", "matches"),
    [
        ('Name == "web" and Meta.team == "a"', True),
        ('Routes.Destination.Service == "db"', True),
        ('Routes.Match.HTTP.PathPrefix == "/"', False),
        ("503 in Routes.Destination.RetryOnStatusCodes", True),
        ('Routes.Destination.RequestHeaders.Set.a == "b"', False),
        ("Routes.Destination.NumRetries == 2", True),
    ],
)
def test_a_filter_selects_nested_fields(expression, matches):
    to = {"Service": "db", "RetryOnStatusCodes": [503], "NumRetries": 2}
    routes = [{"Destination": to}]
    entry = normalise(decoded("service-router", Routes=routes, Meta={"team": "a"}))
    predicate = compile_filter(expression, config_entry_schema("service-router"))
    assert predicate(entry) is matches
