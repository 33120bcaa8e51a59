"""Seeded Envoy extensions of the kinds that Consul's community edition runs."""

from __future__ import annotations

from random import Random

_SCRIPT = 'function envoy_on_request(handle) handle:headers():add("x-e", "1") end'
_PAIRS = [{"Key": "x-f", "Value": "2"}]
_RETRIES = {
    "NumRetries": 2,
    "RetryBackOff": {"BaseInterval": "2s", "MaxInterval": "9s"},
}
_RETRIES_NS = {"RetryBackOff": {"BaseInterval": 2 * 10**9, "MaxInterval": 9 * 10**9}}
_PATCHES = (
    ("cluster", "add", "/per_connection_buffer_limit_bytes", 4096),
    ("cluster", "add", "/upstream_connection_options/tcp_keepalive/keepalive_time", 7),
    ("listener", "add", "/per_connection_buffer_limit_bytes", 8192),
    ("listener", "remove", "/connection_balance_config", None),
    ("route", "add", "/most_specific_header_mutations_wins", True),
)


class Extensions:
    """The generator for a sidecar, which can call its upstream ``callee``.

    It avoids what Consul cannot apply: the location ``Last`` (after the router),
    a mesh service as an outbound authorizer, and a gRPC callee without HTTP/2.
    ``inbound_authz`` is for a proxy on which Consul can fail to add any outbound
    authorizer: it is transparent, or an upstream listens on a Unix socket.
    """

    def __init__(self, seed, protocol, callee, inbound_authz):
        self.random = Random(f"extensions {seed}")
        self.protocol, self.callee = protocol, callee
        self.is_http, self.inbound_authz = protocol != "tcp", inbound_authz

    def pick(self, *choices):
        return self.random.choice(choices)

    def some(self, **fields):
        return {name: item for name, item in fields.items() if self.pick(0, 0, 1)}

    def build(self):
        """Return an ``EnvoyExtensions`` list, which is empty for half of the seeds."""
        kinds = {
            "ext-authz": self.ext_authz,
            "property-override": self.property_override,
            "otel-access-logging": self.otel_access_logging,
            "lua": self.lua,
        }
        if self.callee and self.protocol in ("http", "tcp"):  # Consul skips the others.
            kinds["wasm"] = self.wasm
        return [
            {
                "Name": f"builtin/{name}",
                "Required": self.is_http and self.pick(0, 1) > 0,
            }
            | {"Arguments": {"ProxyType": "connect-proxy", **kinds[name]()}}
            for name in self.random.sample([*kinds], self.pick(0, 0, 1, 2))
        ]

    def direction(self):
        return self.pick("inbound", "inbound", "outbound")

    def target(self, can_use_mesh):
        places = [{"URI": "127.0.0.1:9191"}, {"URI": "localhost:9191"}]
        places += [{"Service": {"Name": self.callee}}] * bool(
            self.callee and can_use_mesh
        )
        return self.pick(*places) | self.some(Timeout="3s")

    def grpc_service(self, can_use_mesh=True):
        more = self.some(Authority="callee", InitialMetadata=_PAIRS)
        target = self.target(can_use_mesh and self.protocol in ("http2", "grpc"))
        return {"GrpcService": {"Target": target, **more}}

    def http_service(self, can_use_mesh):
        names = [self.pick({"Exact": "x-g"}, {"Prefix": "x-", "IgnoreCase": True})]
        more = self.some(
            PathPrefix="/check",
            AuthorizationRequest=self.some(AllowedHeaders=names, HeadersToAdd=_PAIRS),
            AuthorizationResponse=self.some(
                AllowedUpstreamHeaders=names,
                AllowedUpstreamHeadersToAppend=names,
                AllowedClientHeaders=names,
                AllowedClientHeadersOnSuccess=names,
                DynamicMetadataFromHeaders=names,
            ),
        )
        return {"HttpService": {"Target": self.target(can_use_mesh), **more}}

    def ext_authz(self):
        is_http = self.is_http and self.pick(False, True)
        position = {"Location": "First"}
        more = self.some(ListenerType=self.direction(), InsertOptions=position)
        if self.inbound_authz:
            more.pop("ListenerType", None)
        service = self.http_service if is_http else self.grpc_service
        config = service(more.get("ListenerType") != "outbound")
        config |= self.some(
            Timeout="4s",
            StatPrefix="authz",
            StatusOnError=503,
            ClearRouteCache=True,
            IncludePeerCertificate=True,
            BootstrapMetadataLabelsKey="labels",
            MetadataContextNamespaces=["team"],
            WithRequestBody={"MaxRequestBytes": 512} | self.some(PackAsBytes=True),
        )
        return {"Config": config, **more}

    def lua(self):
        return {"Listener": self.direction(), "Script": _SCRIPT}

    def otel_access_logging(self):
        config = self.grpc_service() | self.some(
            LogName="requests",
            BufferFlushInterval=2 * 10**9,
            BufferSizeBytes=1024,
            FilterStateObjectsToLog=["state"],
            Body="%REQ(:PATH)%",
            Attributes={"code": "%RESPONSE_CODE%"},
            ResourceAttributes={"team": "shop"},
            RetryPolicy=_RETRIES | _RETRIES_NS,
        )
        return {"Config": config, **self.some(ListenerType=self.direction())}

    def property_override(self):
        patches = []
        for kind, operation, path, value in self.random.sample(_PATCHES, 2):
            selected = {"ResourceType": kind, "TrafficDirection": self.direction()}
            if self.callee and selected["TrafficDirection"] == "outbound":
                selected |= self.some(Services=[{"Name": self.callee}])
            patch = {"ResourceFilter": selected, "Op": operation, "Path": path}
            patches.append(patch | ({} if value is None else {"Value": value}))
        return {"Patches": patches}

    def wasm(self):
        # Envoy loads a local module when it validates a listener, so this is remote.
        source = {"Service": {"Name": self.callee}, "URI": "https://127.0.0.1/a.wasm"}
        remote = {"HttpURI": source | self.some(Timeout="3s"), "SHA256": "ab" * 32}
        machine = {"Code": {"Remote": remote | self.some(RetryPolicy=_RETRIES)}}
        machine |= self.some(
            VmID="vm", Configuration="a", EnvironmentVariables={"KeyValues": {"K": "v"}}
        )
        allowed = {"AllowedCapabilities": {"proxy_log": {}}}
        plugin = {"VmConfig": machine} | self.some(
            Name="plugin",
            RootID="root",
            Configuration="b",
            CapabilityRestrictionConfiguration=allowed,
        )
        where = {"Protocol": self.protocol, "ListenerType": self.direction()}
        return where | {"PluginConfig": plugin}
