"""Every accepted mesh setting changes a proxy's configuration, or is reported.

A setting has an effect if removing or changing it in one of the examples of
``setting_examples.py`` is accepted and changes the generated resources.
"""

import json
from asyncio import Future
from collections.abc import Mapping
from pathlib import Path

import pytest
from endpoints_fakes import Cluster, run
from http_fakes import opened
from setting_examples import EXAMPLES, WORLD

from pyconsul.agent.xds.queries import input_query
from pyconsul.cli.commands.connect.envoy_bootstrap import BootstrapInputs, bootstrap
from pyconsul.endpoints.connect.api_gateway_status import APIGatewayStatus
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.mesh import proxy_keys
from pyconsul.mesh.envoy.builder import ConfigBuilder
from pyconsul.mesh.envoy.inputs import Exposed, Proxy, Settings, Trust
from pyconsul.mesh.unused_settings import WITHOUT_EFFECT, warnings
from pyconsul.proxy.config import plan_from_registration
from pyconsul.state.tables.peerings import encode_command
from pyconsul.types.catalog_keys import LOCAL
from pyconsul.types.internal import CatalogProxyRequest
from pyconsul.types.mesh import IssuedCert
from pyconsul.types.peering.commands import PeeringWrite
from pyconsul.types.peering.records import Peering
from pyconsul.types.proxy_config import PROXY

OPTIONS = HttpOptions(node_name="n1", datacenter="dc1")
ROUTES = build_routes(OPTIONS)
NOT_SETTINGS = {
    # They describe an entry, or the servers set them.
    *("Meta", "Description", "LegacyMeta", "LegacyID", "LegacyCreateTime", "Status"),
    *("LegacyUpdateTime", "Precedence", "IngressHosts", "CentrallyConfigured"),
    *("Proxy.Expose.Paths.ParsedFromCheck", "service-intentions.Sources.Type"),
    # They can only be empty or "default".
    *("Namespace", "Partition", "DestinationNamespace", "DestinationPartition"),
    *("UpstreamConfig.Defaults.Name", "UpstreamConfig.Defaults.Peer", "Parents.Kind"),
    # Only one name fits the arguments. ``test_mesh_extensions.py`` uses each name.
    *("EnvoyExtensions.Name", "EnvoyExtensions.Arguments"),
    # Proxies send SNI also without it, as they did before the field existed.
    "JSONWebKeySet.Remote.UseSNI",
    # It permits other writes.
    "mesh.AllowEnablingPermissiveMutualTLS",
}
OTHER_VALUES = {
    "Action": ["allow", "deny"],
    "Field": ["query_parameter"],
    "Match": ["regex", "exact"],
    "Kind": ["inline-certificate", "file-system-certificate"],
    "Protocol": ["grpc", "tcp"],
    "Methods": ["PUT"],
    "Name": ["b"],
    "Peer": ["west"],
}


def declared(fields, prefix):
    """Yield the paths of the settings that a write accepts."""
    for field in fields:
        path = f"{prefix}.{field.name}"
        is_head = path.count(".") == 1 and field.name in ("Kind", "Name")
        is_listed = any(f".{path}".endswith(f".{end}") for end in NOT_SETTINGS)
        if field.unsupported or is_head or is_listed:
            continue
        yield from declared(field.of, path) if isinstance(field.of, tuple) else [path]


def config_keys(keys, prefix):
    for name, check in keys.items():
        path = f"{prefix}.{name}"
        yield from config_keys(check, path) if isinstance(check, Mapping) else [path]


def settings_of(owner):
    if owner != "Proxy":
        return set(declared(KINDS[owner].definitions(), owner))
    return {
        *declared(PROXY, owner),
        *config_keys(proxy_keys.XDS_KEYS, "Proxy.Config"),
        *config_keys(proxy_keys.UPSTREAM_KEYS, "Proxy.Upstreams.Config"),
    }


def places(value, path):
    """Yield the path, the map and the key of each member of a body."""
    for item in value if isinstance(value, list) else [value]:
        for key in [*item] if isinstance(item, dict) else ():
            # The keys of these maps are names.
            below = path if key in ("v1", "*") else f"{path}.{key}"
            yield below, item, key
            yield from places(item[key], below)


def other_values(key, value):
    if isinstance(value, list):
        yield value + value[:1]
        yield from ([other] for other in other_values(key, value[0]))
    elif isinstance(value, str):
        yield from OTHER_VALUES.get(key, ())
        yield value + "x"
        yield value + "\n"
        yield value[:-4] + "AAAA"
    elif isinstance(value, int) and not isinstance(value, bool):
        yield value + 1
        yield value + 0.01


def changes(holder, key, siblings):
    """Change one setting in several ways, yield after each, and finally restore it."""
    value = holder.pop(key)
    yield
    if key == "Present":  # One of the tests is required.
        holder["Exact"] = "v"
        yield
        del holder["Exact"]
    for changed in other_values(key, value):
        holder[key] = changed
        yield
    if key == "Weight":  # The sum is fixed.
        for other in siblings:
            holder[key], other[key] = other[key], value
            yield
            other[key] = holder[key]
    holder[key] = value


class World(Cluster):
    """A server, and an agent's part of building one proxy's configuration."""

    def __init__(self):
        super().__init__(connect=ConnectOptions(enabled=True))
        self.app = HttpApp(self.server, ROUTES, OPTIONS)

    async def write(self, body):
        path = "config"
        if "Service" in body:
            check = {"Name": "up", "ServiceID": body.get("ID", body["Service"])}
            check |= {"CheckID": check["ServiceID"], "Status": "warning"}
            body = {
                "Node": "n",
                "Address": "127.0.0.1",
                "Service": body,
                "Check": check,
            }
            path = "catalog/register"
        request = opened(self.app, f"PUT /v1/{path}", json.dumps(body).encode())
        response = self.app.handle(request)
        response = await response if isinstance(response, Future) else response
        return "" if response.status == 200 else bytes(response.body).decode()

    async def read(self, key):
        match key.what, key.scope.peer or key.datacenter:
            case "trust", _:
                return Trust("td.consul", "roots")
            case "leaf", _:
                return IssuedCert(cert_pem=repr(key))
            case "system-roots", _:
                return "roots"
            case "peers", _:
                return {
                    name: Trust(f"{name}.consul", name) for name in ("east", "west")
                }
            case "datacenters", _:
                return ["dc1", "dc2"]
            case "query", _:
                return None
            case "gateways" | "instances", remote if remote:
                key = key._replace(name="a", datacenter="", scope=LOCAL)
        query = input_query(key, "dc1")
        value = (await self.ask(query.method, query.args)).value
        return (
            value.chain if key.what == "chain" else query.read(value)
        )  # There is no CA.

    async def resources(self):
        if entries := self.state.api_gateway_entries().value:
            await APIGatewayStatus(self.server)._reconcile(entries)
        request = CatalogProxyRequest(node="n", service_id="p")
        service = (await self.ask("Internal.CatalogProxy", request)).value.service
        settings = service.proxy_config
        is_checked = settings.expose.checks and settings.destination_service_id
        checked = (Exposed(1, "/up", 2, "http"),) if is_checked else ()
        known = {}
        builder = ConfigBuilder(known, Settings("dc1", "127.0.0.1"), lambda *_: b"")
        proxy, config = Proxy(service, "", checked), None
        while missing := (config := builder.configure(proxy, config)).input_keys - {
            *known
        }:
            for key in missing:
                known[key] = (await self.read(key),)
                builder.changed(key)
        return {
            (kind, name): resource.version
            for kind, resources in config.resources.items()
            for name, resource in resources.items()
        }


async def effective_settings(example, owner, wanted):
    """Remove the settings from ``wanted`` that have an effect in an example."""
    body = json.loads(json.dumps(example[-1]))
    members = places(body["Proxy"] if owner == "Proxy" else body, owner)
    members = [member for member in members if member[0] in wanted]
    if not members:
        return
    world = await started()
    for item in (*example[:-1], body):
        assert await world.write(item) == "", item
    before = await world.resources()

    async def has_effect():
        return not await world.write(body) and await world.resources() != before

    for path, holder, key in members:
        if path not in wanted:
            continue
        siblings = [
            other for at, other, _ in members if at == path and other is not holder
        ]
        for _ in changes(holder, key, siblings):
            if path in wanted and await has_effect():
                wanted.discard(path)


async def started():
    world = World()
    for name in ("east", "west"):
        peering = Peering(id=name, name=name)
        await world.log.propose(encode_command(PeeringWrite(peering=peering)))
    for item in WORLD:
        assert await world.write(item) == "", item
    return world


def owner_of(example):
    return "Proxy" if "Service" in example[-1] else example[-1]["Kind"]


OWNERS = ["Proxy", *(name for name, kind in KINDS.items() if not kind.IS_COMPUTED)]


@pytest.mark.parametrize("key", proxy_keys.BOOTSTRAP_KEYS)
def test_a_bootstrap_key_changes_the_bootstrap(key):
    def generated(config):
        names = dict.fromkeys(("proxy", "service", "datacenter", "token"), "a")
        more = {
            "admin": ("127.0.0.1", 1),
            "admin_log": "",
            "version": "",
            "agent": "/a",
        }
        return bootstrap(BootstrapInputs(config=config, **names, **more))

    values = {"url": "udp://127.0.0.1:1", "addr": "127.0.0.1:1", "tags": ["a=b"]}
    values |= {"json": '{"name": "a"}', "interval": "1s"}
    assert generated({key: values[key.rpartition("_")[2]]}) != generated({})


@pytest.mark.parametrize("key", proxy_keys.BUILT_IN_KEYS)
def test_a_key_of_the_built_in_proxy_changes_its_plan(key):
    service = {"Kind": "connect-proxy", "Port": 1}
    config = {key.upper(): "127.0.0.2:2" if key.endswith("address") else 2}
    changed = plan_from_registration(service | {"Proxy": {"Config": config}})
    assert changed != plan_from_registration(service)


def test_the_listed_settings_are_reported_and_in_the_manual():
    manual = (Path(__file__).parents[3] / "docs/reference/envoy.md").read_text()
    for kind, paths in WITHOUT_EFFECT.items():
        for path in paths:
            fields = True
            for name in reversed(path.split(".")):
                fields = {name: fields if fields is True else [fields]}
            [text] = warnings(kind, fields)
            assert text.startswith(f"{path} has no effect")
            assert f"| `{path}` |" in manual
        assert warnings(kind, KINDS[kind].EXAMPLE) == []


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        ({"bind_adress": "a"}, "not read this key; did you mean bind_address?"),
        ({"max_request_headers_kb": 9000}, "it must be a number from 0 to 8192"),
        ({"envoy_gateway_no_default_bind": "maybe"}, "it must be true or false"),
        ({"envoy_listener_tracing_json": "{bad"}, "it must be a JSON object"),
    ],
)
def test_a_key_without_effect_is_reported(config, expected):
    [text] = warnings("proxy-defaults", {"Config": config})
    assert text.endswith(expected)


@pytest.mark.parametrize("owner", OWNERS)
def test_a_setting_changes_the_resources_or_is_listed(owner):
    wanted = settings_of(owner)

    async def main():
        for example in EXAMPLES:
            if owner_of(example) == owner:
                await effective_settings(example, owner, wanted)

    run(main)
    assert sorted(wanted) == sorted(
        f"{owner}.{path}" for path in WITHOUT_EFFECT.get(owner, ())
    )
