"""Validation of extensions, and what a proxy gets when one cannot be applied."""

import json
from collections import defaultdict
from random import Random

import envoy_fields
import pytest

from pyconsul.agent.xds import protobuf
from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.mesh import guards
from pyconsul.mesh.chain import CompileRequest, compile_chain
from pyconsul.mesh.envoy import gateways, rbac, sidecar
from pyconsul.mesh.envoy.extensions import property_override
from pyconsul.mesh.envoy.extensions.pipeline import with_extensions
from pyconsul.mesh.envoy.extensions.registry import check_write, listed
from pyconsul.mesh.envoy.inputs import FALLBACK, Inputs, Proxy, Settings, Trust
from pyconsul.mesh.envoy.listeners import LISTENER
from pyconsul.types.config_entries import GatewayService
from pyconsul.types.errors import BadRequestError, ConsulError
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.records import NodeService

ARN = "arn:aws:lambda:eu-west-1:111122223333:function:f"
LOCAL = {"Target": {"URI": "localhost:9191"}}
SCRIPT = {"Script": "-- nothing", "Listener": "inbound"}
FILE = {"VmConfig": {"Code": {"Local": {"Filename": "a.wasm"}}}}
WASM = {"Protocol": "http", "ListenerType": "inbound", "PluginConfig": FILE}


def item(name, arguments, required=True):
    return {"Name": f"builtin/{name}", "Required": required, "Arguments": arguments}


def patch(path, value=None, kind="cluster", **fields):
    selected = {"ResourceType": kind, "TrafficDirection": "inbound"}
    one = {"ResourceFilter": selected, "Op": "add", "Path": path, "Value": value}
    return {"Patches": [one | fields]}


def entry(kind, name, **fields):
    body = json.dumps({"Kind": kind, "Name": name, **fields}).encode()
    return normalise(decode_entry(body))


@pytest.mark.parametrize(
    ("name", "arguments", "error"),
    [
        ("new", {}, "supports only builtin/aws/lambda, builtin/ext-authz"),
        ("aws/lambda", {"ARN": "a"}, "ARN must have the form"),
        ("aws/lambda", {"ARN": ARN.replace("eu-", "a.example/")}, "ARN must have"),
        ("aws/lambda", {"ARN": ARN, "InvocationMode": "a"}, "InvocationMode must"),
        ("lua", {"Listener": "inbound"}, "Script is required"),
        ("lua", SCRIPT | {"Listener": "in"}, 'Listener must be "inbound" or'),
        ("lua", SCRIPT | {"Scrip": "a"}, "unknown argument Scrip"),
        ("lua", SCRIPT | {"Script": 1}, "Script must be a string"),
        ("wasm", WASM | {"ProxyType": "api-gateway"}, "ProxyType must be"),
        ("wasm", WASM | {"PluginConfig": {}}, "either Local.Filename or Remote"),
        ("ext-authz", {}, "either GrpcService or HttpService"),
        ("ext-authz", {"Config": "a"}, "Config must be a map"),
        (
            "ext-authz",
            {"Config": {"GrpcService": {"Target": {"URI": "a.example:1"}}}},
            "URI must be localhost",
        ),
        (
            "ext-authz",
            {"Config": {"GrpcService": LOCAL, "Timeout": "soon"}},
            "Config.Timeout must be a duration",
        ),
        (
            "ext-authz",
            {"Config": {"GrpcService": LOCAL, "StatusOnError": 200}},
            "an HTTP error status",
        ),
        (
            "otel-access-logging",
            {"Config": {"GrpcService": LOCAL, "Body": ["a"]}},
            "must be strings",
        ),
        ("property-override", patch("/nothing", 1), 'has no field "nothing"'),
        ("property-override", patch("/name", "a"), "cannot be the name"),
        ("property-override", patch("/lb_policy", "BEST"), "one of ROUND_ROBIN"),
        ("property-override", patch("/filters/name", "a"), "inside a list"),
        ("property-override", patch("/respect_dns_ttl", 3), "the type bool"),
        ("property-override", patch("/respect_dns_ttl"), "Value must be set"),
    ],
)
def test_invalid_arguments_are_rejected_unless_they_are_stored(name, arguments, error):
    given = [item(name, arguments)]
    with pytest.raises(BadRequestError, match=rf"EnvoyExtensions\[0\].*{error}"):
        check_write(given, None)
    check_write(given, given)


def test_arguments_can_be_hcl_blocks_in_snake_case():
    target = [{"uri": "127.0.0.1:1", "timeout": "2s"}]
    blocks = {
        "config": [{"grpc_service": [{"target": target}], "status_on_error": "503"}]
    }
    [found] = listed([item("ext-authz", blocks)])
    assert found.extension.config.grpc_service.target.timeout == 2 * 10**9
    assert (found.extension.config.status_on_error, found.unknown_keys) == (503, ())


def test_the_table_of_fields_agrees_with_envoy_and_every_field_encodes():
    table = json.loads(envoy_fields.TABLE.read_text())
    current = envoy_fields.generate()["messages"]
    samples = {"str": "a", "bool": True, "float": 0.5, "google.protobuf.Duration": "1m"}
    samples |= {name: values[0] for name, values in table["enums"].items()}

    def leaves(message, path):
        for name, of in table["messages"][message].items():
            assert current[message][name] == of
            here, of = f"{path}/{name}", of.removeprefix("[]")
            if of in table["messages"] and here.count("/") < 4:
                yield from leaves(of, here)
            if of != "-" and here not in ("/name", "/cluster_name"):
                yield here, samples.get(of, {} if of in table["messages"] else 1)

    count = 0
    for kind, url in property_override.RESOURCE_TYPES.items():
        resource = {"@type": url}  # Later patches meet the fields of earlier ones.
        for path, value in leaves(url.rpartition("/")[2], ""):
            [found] = listed([item("property-override", patch(path, value, kind))])
            found.extension.patches[0].apply(resource)
            top = path.split("/")[1]
            protobuf.resource("a", "1", {"@type": url, top: resource[top]})
            count += 1
        protobuf.resource("a", "1", resource)
    assert count > 400


class Cluster(Inputs):
    """A cluster that has only the given config entries."""

    def __init__(self, *entries):
        super().__init__({}, Settings("dc1", "127.0.0.1"), "")
        self.entries_ = {(one.kind, one.name): one for one in entries}

    def find(self, kind, name):
        stored = self.entries_.get((kind.KIND, name))
        return stored and kind.of(stored)

    def _get(self, key):
        if key.what == "entry":
            return self.find(key.detail[0], key.name) or key.detail[0]()
        if key.what == "chain":
            request = CompileRequest(
                service=key.name, datacenter="dc1", trust_domain="a"
            )
            return compile_chain(self.find, request).compiled
        known = {"trust": Trust("a.consul", ""), "leaf": IssuedCert()}
        return defaultdict(dict, known)[key.what]


def listeners(inputs, proxy):
    parts = with_extensions(inputs, proxy, sidecar.parts(inputs, proxy))
    made = [resource for part in parts for resource in part.make(inputs, *part.args)]
    return [resource for resource in made if resource["@type"] == LISTENER]


def sidecar_with(extensions, protocol, **fields):
    block = {"DestinationServiceName": "db", "LocalServicePort": 80, **fields}
    block |= {"Config": {"protocol": protocol}, "EnvoyExtensions": extensions}
    return NodeService(kind="connect-proxy", service="p", port=1, proxy=block)


FILTERS = [  # The name, the arguments, and how the filter's name ends.
    ("lua", SCRIPT, ".lua"),
    ("lua", {"Listener": "inbound"}, ".lua"),
    ("ext-authz", {"Config": {"GrpcService": LOCAL}}, ".ext_authz"),
    (
        "ext-authz",
        {"Config": {"HttpService": {"Target": {"Service": {"Name": "a"}}}}},
        ".ext_authz",
    ),
    (
        "ext-authz",
        {
            "Config": {"GrpcService": LOCAL},
            "InsertOptions": {
                "Location": "AfterLastMatch",
                "FilterName": "envoy.filters.http.router",
            },
        },
        ".ext_authz",
    ),
    ("wasm", WASM | {"Protocol": "tcp"}, ".wasm"),
    ("wasm", WASM, ".wasm"),
    ("new", {}, ".new"),
]


@pytest.mark.parametrize("seed", range(4))
def test_every_inbound_chain_has_each_required_filter_or_denies(seed):
    """This also holds for each fallback, and an optional filter never denies."""
    random = Random(seed)
    for _ in range(40):
        protocol = random.choice(["tcp", "http", "grpc"])
        chosen = [(*one, random.random() < 0.5) for one in random.sample(FILTERS, 3)]
        extensions = [
            item(name, given, required) for name, given, _, required in chosen
        ]
        permissive = {"Mode": "transparent", "MutualTLSMode": "permissive"}
        service = sidecar_with(extensions, protocol, **random.choice([{}, permissive]))
        speaks = "tcp" if protocol == "tcp" else "http"
        needed = [
            ending
            for _, given, ending, required in chosen
            if required and given.get("Protocol", speaks) == speaks
        ]
        version = listeners(Cluster(), Proxy(service, ""))[0]
        while version:
            following = version.pop(FALLBACK, None)
            protobuf.resource("a", "1", version)
            for chain in version["filter_chains"]:
                inner = chain["filters"][-1]["typed_config"].get("http_filters", [])
                names = [one["name"] for one in chain["filters"][:-1] + inner[:-1]]
                has_all = all(
                    sum(name.endswith(end) for name in names) >= needed.count(end)
                    for end in needed
                )
                denies = chain["filters"][0] == rbac.DENY_ALL
                assert denies or has_all, (extensions, protocol)
                assert needed or not denies, (extensions, protocol)
                assert following or denies or not needed
            version = following


def test_the_chains_for_a_destinations_port_get_a_filter_once():
    """A transparent proxy repeats each upstream's chain for such a port."""

    class Outside(Cluster):
        def reachable(self, _):
            return ["api"]

        def destinations(self, _):
            return ["bank"]

    outside = {"Addresses": ["127.0.0.9"], "Port": 443}
    cluster = Outside(entry("service-defaults", "bank", Destination=outside))
    authorizer = {"ListenerType": "outbound", "Config": {"GrpcService": LOCAL}}
    service = sidecar_with([item("ext-authz", authorizer)], "tcp", Mode="transparent")
    chains = listeners(cluster, Proxy(service, ""))[-1]["filter_chains"]
    assert len(chains) >= 3
    for chain in chains:
        names = [one["name"].split(".")[-1] for one in chain["filters"]]
        assert names == ["ext_authz", "tcp_proxy"]


@pytest.mark.parametrize("seed", range(2))
def test_restored_arguments_of_any_shape_give_a_listener_that_encodes(seed):
    random = Random(seed)
    odd = [
        None,
        "",
        "x",
        "\ud800",
        -1,
        1e300,
        float("nan"),
        True,
        [],
        [[]],
        {},
        {"a": 1},
    ]
    logs = {"Config": {"GrpcService": LOCAL, "Body": "a", "Attributes": {"a": 1}}}
    valid = [one[:2] for one in FILTERS] + [("otel-access-logging", logs)]
    valid += [
        (
            "property-override",
            patch("/listener_filters_timeout", {"seconds": 1}, "listener"),
        )
    ]

    def damaged(value):
        if random.random() < 0.15:
            return random.choice(odd)
        if isinstance(value, dict):
            return {key: damaged(member) for key, member in value.items()}
        return [*map(damaged, value)] if isinstance(value, list) else value

    for _ in range(200):
        name, arguments = random.choice(valid)
        service = sidecar_with([item(name, damaged(arguments))], "http")
        [version] = listeners(Cluster(), Proxy(service, ""))
        while FALLBACK in version:
            version = version[FALLBACK]
        protobuf.resource("a", "1", version)


def test_a_sidecar_without_its_central_configuration_still_has_the_filter():
    defaults = entry("service-defaults", "db", EnvoyExtensions=[item("lua", SCRIPT)])
    proxy = Proxy(sidecar_with(None, "http"), "", has_central_config=False)
    assert "envoy.filters.http.lua" in str(listeners(Cluster(defaults), proxy))


@pytest.mark.parametrize("required", [True, False])
def test_a_terminating_gateway_denies_instead_of_skipping_a_filter(required):
    given = [item("lua", SCRIPT, required)]
    inputs = Cluster(entry("proxy-defaults", "global", EnvoyExtensions=given))
    served = (GatewayService(gateway="exit", service="db"),)
    [listener] = gateways._terminating(inputs, served, (("a", "127.0.0.1", 1),))
    assert (listener["filter_chains"][0]["filters"][0] == rbac.DENY_ALL) == required


@pytest.mark.parametrize(
    ("given", "protocol", "expected"),
    [
        (item("lua", SCRIPT), "http", []),
        (
            item("lua", SCRIPT),
            "tcp",
            [("the Envoy extension builtin/lua to TCP", True)],
        ),
        (item("lua", {}, False), "http", [("the Envoy extension builtin/lua", False)]),
        (item("new", {}), "http", [("the Envoy extension builtin/new", True)]),
        (
            item("aws/lambda", {}),
            "http",
            [("the Envoy extension builtin/aws/lambda", False)],
        ),
        (item("aws/lambda", {"ARN": ARN}), "http", []),
        (
            item("aws/lambda", {"ARN": ARN}),
            "tcp",
            [("the Envoy extension builtin/aws/lambda to TCP", False)],
        ),
    ],
)
def test_an_extension_that_cannot_be_applied_is_named(given, protocol, expected):
    fields = {"EnvoyExtensions": [given]}
    assert guards.unapplied("service-defaults", fields, protocol) == expected


@pytest.mark.parametrize(
    ("limits", "error"),
    [
        ({"RequestsMaxBurst": 5}, "from 1 to RequestsMaxBurst"),
        ({"RequestsPerSecond": -1}, "must be from 0"),
        ({"Routes": [{"RequestsPerSecond": 1}]}, "needs a path"),
        ({"Routes": [{"PathRegex": "(", "RequestsPerSecond": 1}]}, "PathRegex"),
    ],
)
def test_invalid_rate_limits_are_rejected(limits, error):
    with pytest.raises(ConsulError, match=error):
        entry("service-defaults", "db", RateLimits={"InstanceLevel": limits})


@pytest.mark.parametrize(
    ("kind", "name", "target", "is_applied"),
    [
        ("proxy-defaults", "global", "db", False),
        ("proxy-defaults", "global", "db2", True),
        ("service-defaults", "db", "db", True),
    ],
)
def test_a_default_authorizer_does_not_call_itself(kind, name, target, is_applied):
    server = {"GrpcService": {"Target": {"Service": {"Name": target}}}}
    given = [item("ext-authz", {"Config": server})]
    inputs = Cluster(entry(kind, name, EnvoyExtensions=given))
    made = listeners(inputs, Proxy(sidecar_with(given, "http"), ""))
    assert ("http.ext_authz" in str(made)) == is_applied


@pytest.mark.parametrize("name", ["edge", "shop"])
def test_a_gateway_filter_in_the_entry_of_a_service_is_named(name):
    given = [item("lua", SCRIPT | {"ProxyType": "api-gateway"})]
    entries = {
        ("api-gateway", "Edge"): {},
        ("service-defaults", name): {"EnvoyExtensions": given},
    }
    places = [place for _, place in guards.unapplied_in(entries)]
    assert places == ["service-defaults/shop"] * (name == "shop")
