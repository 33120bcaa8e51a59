"""An agent's xDS server between fake servers and a fake Envoy, in virtual time."""

from __future__ import annotations

import asyncio
import json
from random import Random
from types import SimpleNamespace

from jumping_time import run
from mesh_proxies.light_envoy import KINDS, TYPES, LightEnvoy, discovery, plain
from msgspec.structs import replace

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.agent.mesh.leaf_certs import LeafCertCache
from pyconsul.agent.mesh.service_config import ProxySettings
from pyconsul.agent.xds.data_sources import DataSources
from pyconsul.agent.xds.streams import Proxies, Stream
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.mesh.chain import CompileRequest, compile_chain
from pyconsul.mesh.envoy.inputs import Settings
from pyconsul.types.durations import HOUR, SECOND
from pyconsul.types.errors import AclNotFoundError, ConsulError, NoLeaderError
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import CARoot, CARoots, IssuedCert, ServiceConfig
from pyconsul.types.messages import Reply
from pyconsul.types.prepared_queries import QueryDns, QueryResult
from pyconsul.types.records import CheckServiceNode, HealthCheck, Node, NodeService

DOMAIN = "td.consul"


def cluster(service, datacenter="dc1"):
    return f"{service}.default.{datacenter}.internal.{DOMAIN}"


def instance(address, status="passing", port=80, **fields):
    return CheckServiceNode(
        node=Node(node=f"node-{address}", address=address),
        service=NodeService(id="i", service="api", port=port, **fields),
        checks=[HealthCheck(status=status)],
    )


def sidecar(*upstreams, **proxy):
    """Return the sidecar of ``web``; an upstream is a name or its fields."""
    listed = [
        {"LocalBindPort": 9000 + at}
        | ({"DestinationName": one} if isinstance(one, str) else one)
        for at, one in enumerate(upstreams)
    ]
    proxy |= {"DestinationServiceName": "web", "Upstreams": listed}
    return NodeService(kind="connect-proxy", id="p", service="p", port=1, proxy=proxy)


def gateway(kind):
    return NodeService(kind=f"{kind}-gateway", id="p", service="p", port=1)


class Servers:
    """The servers of all datacenters. Call ``changed`` after changing an attribute."""

    def __init__(self):
        self.failing = set()
        """The datacenters and the RPC methods that return errors."""
        self.chain_errors = {}
        """The error that a read of a service's discovery chain gets."""
        self.unknown_kinds = set()
        self.instances = {}
        self.gateway_services = []
        self.datacenters = ["dc1"]
        self.bundles = []
        self.imported = []
        self.peer_instances = {}
        self.central = {}
        self.virtual_ips = {}
        self.clock_offset = 0
        self.blocked = []
        self._entries = {}
        self._index = 1

    def now(self):
        return int(asyncio.get_running_loop().time() * SECOND) + self.clock_offset

    def put_entry(self, kind, name, **fields):
        entry = decode_entry(json.dumps({"Kind": kind, "Name": name} | fields).encode())
        self._entries[kind, name] = entry

    def _find(self, kind, name):
        entry = self._entries.get((kind.KIND, name))
        return entry and kind.of(entry)

    async def changed(self, seconds=60):
        """Answer the blocking queries, and let the agent react."""
        self._index += 1
        blocked, self.blocked = self.blocked, []
        for future, method, args in blocked:
            if not future.done():
                try:
                    future.set_result(self._reply(method, args))
                except ConsulError as error:
                    future.set_exception(error)
        await asyncio.sleep(seconds)

    def call(self, method, args):
        if getattr(args, "min_query_index", 0) < self._index:
            return self._reply(method, args)
        future = asyncio.get_running_loop().create_future()
        self.blocked.append((future, method, args))
        return future

    def _reply(self, method, args):
        datacenter = args.datacenter or "dc1"
        if self.failing & {method, datacenter}:
            raise NoLeaderError
        if method == "DiscoveryChain.Get" and args.name in self.chain_errors:
            raise self.chain_errors[args.name]
        return Reply(self._value(method, args, datacenter), self._index)

    def _value(self, method, args, datacenter):
        def instances(name):
            return list(self.instances.get((name, datacenter), ()))

        match method:
            case "ConnectCA.Roots":
                root = CARoot(root_cert="root", active=True)
                return CARoots(active_root_id="r", trust_domain=DOMAIN, roots=[root])
            case "ConnectCA.Sign":
                now = self.now()
                return IssuedCert(
                    cert_pem=f"signed at {now}",
                    valid_after=Time(now),
                    valid_before=Time(now + 72 * HOUR),
                    modify_index=self._index,
                )
            case "DiscoveryChain.Get":
                request = CompileRequest(
                    service=args.name,
                    datacenter=args.evaluate_in_datacenter,
                    here="dc1",
                    trust_domain=DOMAIN,
                    mesh_gateway=args.override_mesh_gateway.mode,
                )
                found = compile_chain(self._find, request)
                assigned = self.virtual_ips.get(args.name)
                chain = replace(found.compiled, auto_virtual_ips=assigned)
                return SimpleNamespace(chain=chain)
            case "ConfigEntry.Get":
                if args.kind in self.unknown_kinds:
                    raise ConsulError(f"invalid config entry kind: {args.kind}")
                return self._entries.get((args.kind, args.name))
            case "PreparedQuery.Execute":
                nodes = instances(args.query_id_or_name)
                return QueryResult(
                    service="api", nodes=nodes, dns=QueryDns(), datacenter=datacenter
                )
            case "Health.ServiceNodes" if args.peer_name:
                return self.peer_instances.get(args.service_name, [])
            case "Health.ServiceNodes":
                return instances(args.service_name)
        return {
            "ConfigEntry.ResolveServiceConfig": ServiceConfig(
                proxy_config=self.central
            ),
            "Internal.ServiceDump": SimpleNamespace(rows=instances("mesh-gateway")),
            "Internal.IntentionUpstreams": [name for name, _ in self.instances],
            "Internal.IntentionUpstreamsDestination": [],
            "Internal.ExportedPeeredServices": {},
            "Internal.PeeredUpstreams": self.imported,
            "Peering.TrustBundles": self.bundles,
            "Catalog.GatewayServices": list(self.gateway_services),
            "Catalog.ListDatacenters": list(self.datacenters),
            "Catalog.ServiceList": [],
            "ConfigEntry.List": [],
            "Intention.Match": [[]],
        }[method]


class Agent:
    """An agent with one proxy, whose registration token is ``registrar``."""

    def __init__(self, servers, proxy):
        self.proxy = proxy
        self.tokens: dict[str, Authorizer] = {
            "envoy": ALLOW_ALL,
            "registrar": ALLOW_ALL,
        }
        self.leaves = LeafCertCache(
            servers, lambda token, _: self.get_authorizer(token), Random(1)
        )
        self.proxy_settings = ProxySettings(servers, "dc1", Random(1))
        self.sources = DataSources(
            self, servers, "dc1", lambda keys: self.proxies.changed(keys)
        )
        settings = Settings("dc1", "127.0.0.1")
        self.proxies = Proxies(self.sources.known, settings, self.sources.use)

    def service(self, service_id):
        return self.proxy

    def configured(self, service):
        return self.proxy_settings.configured(service, "registrar")

    def service_read_token(self, service):
        return "registrar"

    def on_service_change(self, callback):
        self.proxy_settings.on_change.append(callback)
        return lambda: None

    def get_authorizer(self, token):
        if token not in self.tokens:
            raise AclNotFoundError
        return self.tokens[token]


class Envoy(LightEnvoy):
    """A ``LightEnvoy`` that calls a stream directly and can reconnect."""

    def __init__(self):
        super().__init__("p")
        self.token = "envoy"
        self.rejects = set()
        """The names of resources that get a NACK."""
        self.stream = None

    async def connect(self, agent, seconds=60):
        if self.stream is not None:
            self.stream.close()
        self.stream, self.outcome = Stream(agent.proxies, self), None
        self._held = []
        version = {"version": {"major_number": 1, "minor_number": 40}}
        for kind in TYPES:
            names = sorted(self._subscribed.get(kind, ()))
            if names or kind not in self._subscribed:
                self._ask(
                    kind,
                    node={"id": "p", "user_agent_build_version": version},
                    resource_names_subscribe=names,
                    initial_resource_versions=self.versions[kind],
                )
        await asyncio.sleep(seconds)
        return self

    def send(self, message):
        response = discovery.DeltaDiscoveryResponse.FromString(message)
        kind = KINDS[response.type_url]
        if any(one.name in self.rejects for one in response.resources):
            self._ask(
                kind, response_nonce=response.nonce, error_detail={"message": "no"}
            )
            return
        self._take(response)

    def end(self, status, text=""):
        self.outcome = (int(status), text)
        self.stream.close()

    def _ask(self, kind, **fields):
        request = discovery.DeltaDiscoveryRequest(type_url=TYPES[kind], **fields)
        loop = asyncio.get_running_loop()
        loop.call_soon(self._deliver, self.stream, request.SerializeToString())

    def _deliver(self, stream, message):
        if stream is not self.stream:
            return
        if self._held is None:
            stream.receive(message)
            return
        if not self._held:
            stream.identify(message)
        self._held.append(message)

    def admit(self):
        held, self._held = self._held, None
        for message in held:
            self.stream.receive(message)

    def exempt(self):
        pass

    def charge(self, size):
        self.charged = size

    def get(self, kind, name):
        return plain(self.resources[kind][name])

    def hosts(self, name):
        """Return a cluster's hosts by priority, with ``!`` before unhealthy ones."""
        found = self.get("clusters", name).get("load_assignment")
        return [
            [
                "!" * (one["health_status"] != "HEALTHY")
                + one["endpoint"]["address"]["socket_address"]["address"]
                for one in group.get("lb_endpoints", ())
            ]
            for group in (found or self.get("endpoints", name))["endpoints"]
        ]


def simulated(test):
    """Run an async test that takes ``servers`` in virtual time."""

    def wrapper(servers, caplog):
        run(lambda: test(servers))
        assert [one for one in caplog.records if one.levelname == "ERROR"] == []

    return wrapper


async def envoy_of(servers, proxy):
    return await Envoy().connect(Agent(servers, proxy), 1)
