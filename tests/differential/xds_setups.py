"""Seeded service mesh set-ups, for comparing xDS resources with Consul's.

A set-up is a list of HTTP requests for an empty datacenter ``dc1``, and the IDs of the
proxies that they register. ``REMOTE`` has the fixed content of ``dc2``.
"""

from __future__ import annotations

import json
from random import Random

from differential.xds_extensions import Extensions

POD = "pod"
"""The catalog node of agentless proxies."""
UPSTREAMS = ("api", "db", "cache")
TRACING = {
    "@type": "type.googleapis.com/envoy.extensions.filters.network."
    "http_connection_manager.v3.HttpConnectionManager.Tracing",
    "random_sampling": {"value": 42},
    "custom_tags": [{"tag": "team", "literal": {"value": "shop"}}],
}
OWN_CLUSTER = {
    "@type": "type.googleapis.com/envoy.config.cluster.v3.Cluster",
    "name": "own",
    "connect_timeout": "3s",
}
_TO_OWN_CLUSTER = {
    "name": "envoy.filters.network.tcp_proxy",
    "typed_config": {
        "@type": "type.googleapis.com/envoy.extensions.filters.network."
        "tcp_proxy.v3.TcpProxy",
        "stat_prefix": "own",
        "cluster": "own",
    },
}
OWN_LISTENER = {
    "@type": "type.googleapis.com/envoy.config.listener.v3.Listener",
    "name": "own",
    "address": {"socket_address": {"address": "127.0.0.1", "port_value": 9019}},
    "filter_chains": [{"filters": [_TO_OWN_CLUSTER]}],
}
_SUITE = "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"
_HEADERS = {"Add": {"x-a": "1"}, "Set": {"x-b": "2"}, "Remove": ["x-c"]}
_MODES = ({"Mode": "none"}, {"Mode": "local"}, {"Mode": "remote"})


def catalog(node, address, service, status="passing"):
    """Return the request that registers an instance on a node without an agent."""
    name = service.get("ID", service["Service"])
    check = {"CheckID": name, "Name": "up", "ServiceID": name, "Status": status}
    body = {"Node": node, "Address": address, "Service": service, "Check": check}
    return ["/v1/catalog/register", body]


def sidecar(name, port, proxy=None, **more):
    """Return a sidecar proxy in the catalog's format."""
    proxy = {"DestinationServiceName": name, **(proxy or {})}
    head = {"Kind": "connect-proxy", "Service": f"{name}-proxy", "Port": port}
    return {**head, "Proxy": proxy, **more}


def _mesh_gateway(address):
    wan = {"wan": {"Address": address, "Port": 8444}}
    head = {"Kind": "mesh-gateway", "Service": "border", "Port": 8443}
    return head | {"TaggedAddresses": wan}


REMOTE = [
    catalog("far", "127.0.2.1", _mesh_gateway("127.0.2.2")),
    *(
        catalog("far", "127.0.2.1", sidecar(name, 21000, Meta={"version": "1"}))
        for name in UPSTREAMS
    ),
]


LOCAL = [
    catalog("near", "127.0.1.7", service)
    for service in ({"Service": "mail"}, sidecar("mail", 21000))
]
"""The instance that the prepared query ``nearest`` finds. Agents cache its result."""


def generate(seed):
    """Return the set-up of a seed."""
    return _Setup(seed).build()


class _Setup:
    def __init__(self, seed):
        self.seed, self.random = seed, Random(seed)
        self.is_agentless = seed % 2 == 1
        self.gateway = (self.ingress, self.terminating, self.mesh, self.api)[
            seed // 2 % 4
        ]
        self.requests = []
        self.proxies = {}
        self.protocol = self.pick("tcp", "http", "http", "http", "http2", "grpc")
        self.is_http = self.protocol != "tcp"
        self.is_transparent = self.chance(0.3)
        self.subsets = {}
        # Upstreams that lead to one service share its cluster, and thus its limits.
        self.shares_clusters = self.chance(0.6)

    def pick(self, *choices):
        return self.random.choice(choices)

    def chance(self, probability=0.5):
        return self.random.random() < probability

    def some(self, probability=0.35, /, **fields):
        return {name: item for name, item in fields.items() if self.chance(probability)}

    def entry(self, kind, name, **fields):
        named = {"Name": name} if kind != "mesh" else {}
        self.requests.append(["/v1/config", {"Kind": kind, **named, **fields}])

    def run(self, service):
        """Register a proxy whose resources are compared."""
        self.proxies[service["Service"]] = service["Kind"]
        if self.is_agentless:
            self.requests.append(catalog(POD, "127.0.1.9", service))
        else:
            check = {"Name": "up", "TTL": "1000h", "Status": "passing"}
            body = {"Name": service.pop("Service"), "Check": check, **service}
            self.requests.append(["/v1/agent/service/register", body])

    def build(self):
        self.defaults()
        self.instances()
        self.routing()
        self.intentions("web")
        self.gateway()
        self.web()
        node = POD if self.is_agentless else ""
        return {"requests": self.requests, "proxies": self.proxies, "node": node}

    # -- free-form settings

    def spelled(self, config):
        """Return settings in one of the forms in which users write them."""
        style = self.pick("plain", "plain", "plain", "hcl", "strings", "capitals")

        def convert(value):
            if isinstance(value, dict):
                block = {name: convert(item) for name, item in value.items()}
                return [block] if style == "hcl" else block
            is_scalar = isinstance(value, int) and style == "strings"
            return json.dumps(value) if is_scalar else value

        return {
            name.capitalize() if style == "capitals" else name: convert(value)
            for name, value in config.items()
        }

    def proxy_config(self, *disabled):
        return self.some(
            0.2,
            local_connect_timeout_ms=self.pick(1100, 1200),
            local_request_timeout_ms=self.pick(2100, 2200, *disabled),
            local_idle_timeout_ms=self.pick(3100, 3200, *disabled),
            max_inbound_connections=self.pick(41, 42),
            balance_inbound_connections="exact_balance",
            envoy_listener_tracing_json=json.dumps(TRACING),
            xds_fetch_timeout_ms=9100,
        )

    def upstream_config(self):
        config = self.some(
            0.25,
            protocol=self.pick(self.protocol, self.protocol, "tcp", "http2"),
            connect_timeout_ms=self.pick(4100, 4200),
            balance_outbound_connections="exact_balance",
            limits=self.some(
                0.7,
                max_connections=3,
                max_pending_requests=0,
                max_concurrent_requests=5,
            ),
            passive_health_check=self.some(
                0.6,
                interval="22s",
                max_failures=7,
                enforcing_consecutive_5xx=self.pick(0, 80),
                max_ejection_percent=30,
                base_ejection_time="9s",
            ),
        )
        return self.for_one_upstream(config, "limits", "passive_health_check")

    def for_one_upstream(self, settings, *of_cluster):
        omitted = of_cluster if self.shares_clusters else ()
        return {name: settings[name] for name in settings if name not in omitted}

    def gateway_config(self):
        addresses = {"a": {"address": "127.0.3.1", "port": 9443}}
        addresses |= self.some(b={"address": "127.0.3.2", "port": 9444})
        config = self.some(
            connect_timeout_ms=6100,
            envoy_gateway_bind_tagged_addresses=self.chance(0.7),
            envoy_gateway_bind_addresses=addresses,
            envoy_dns_discovery_type=self.pick("STRICT_DNS", "LOGICAL_DNS"),
            envoy_listener_tracing_json=json.dumps(TRACING),
        )
        if "envoy_gateway_bind_addresses" in config:
            config |= self.some(0.7, envoy_gateway_no_default_bind=self.chance(0.7))
        if self.chance(0.3):
            config["envoy_gateway_remote_tcp_enable_keepalive"] = self.chance(0.8)
            config |= self.some(
                0.6,
                envoy_gateway_remote_tcp_keepalive_time=61,
                envoy_gateway_remote_tcp_keepalive_interval=11,
                envoy_gateway_remote_tcp_keepalive_probes=4,
            )
        return self.spelled(config)

    # -- config entries

    def limits(self):
        return self.some(
            0.6,
            MaxConnections=self.pick(11, 12),
            MaxPendingRequests=self.pick(21, 22),
            MaxConcurrentRequests=self.pick(31, 32),
        )

    def health_check(self):
        return self.some(
            0.6,
            Interval=self.pick(4, 6) * 10**9,
            MaxFailures=self.pick(2, 3),
            EnforcingConsecutive5xx=self.pick(0, 60),
            MaxEjectionPercent=self.pick(40, 50),
            BaseEjectionTime=8 * 10**9,
        )

    def upstream_settings(self):
        return self.some(
            ConnectTimeoutMs=self.pick(5100, 5200),
            Limits=self.limits(),
            PassiveHealthCheck=self.health_check(),
            MeshGateway=self.pick(*_MODES),
            BalanceOutboundConnections="exact_balance",
        )

    def tls_versions(self):
        return self.pick(
            {"TLSMinVersion": "TLSv1_2", "CipherSuites": [_SUITE]},
            {"TLSMinVersion": "TLSv1_3", "TLSMaxVersion": "TLSv1_3"},
            {"TLSMaxVersion": "TLSv1_3"},
        )

    def expose(self, port):
        path = {"Path": f"/m{port}", "ListenerPort": port}
        path["LocalPathPort"] = self.pick(8080, 8081)
        return {"Paths": [path | self.some(Protocol="http2")]}

    def proxy_fields(self, port):
        return self.some(
            0.2,
            MeshGateway=self.pick(*_MODES),
            Expose=self.expose(port),
            TransparentProxy={"OutboundListenerPort": port + 1},
            MutualTLSMode=self.pick("strict", "permissive"),
        )

    def access_logs(self):
        return {"Enabled": True} | self.pick(
            {},
            {"Type": "stderr", "TextFormat": "%START_TIME%"},
            {"JSONFormat": '{"at": "%START_TIME%"}', "DisableListenerLogs": True},
            {"Type": "file", "Path": "/dev/null"},
        )

    def defaults(self):
        self.entry(
            "mesh",
            "",
            AllowEnablingPermissiveMutualTLS=True,
            **self.some(
                0.25,
                TransparentProxy={"MeshDestinationsOnly": True},
                HTTP={"SanitizeXForwardedClientCert": True},
                ValidateClusters=True,
                TLS={"Incoming": self.tls_versions(), "Outgoing": self.tls_versions()},
            ),
        )
        is_global = self.chance()
        shared = {"protocol": self.protocol} if is_global else {}
        self.entry(
            "proxy-defaults",
            "global",
            # In Consul, a registration's 0 does not override a central value.
            Config=self.spelled(self.proxy_config(0)) | shared,
            **self.proxy_fields(22000),
            **self.some(0.2, AccessLogs=self.access_logs()),
        )
        own = {"Protocol": self.protocol}
        for name in UPSTREAMS:
            fields = self.some(0.15, MeshGateway=self.pick(*_MODES))
            if fields or not is_global:
                self.entry("service-defaults", name, **own, **fields)
        override = {"Name": self.pick(*UPSTREAMS), **self.upstream_settings()}
        override = self.for_one_upstream(override, "Limits", "PassiveHealthCheck")
        upstreams = self.some(
            0.6, Defaults=self.upstream_settings(), Overrides=[override]
        )
        self.entry(
            "service-defaults",
            "web",
            **own,
            **self.proxy_fields(22010),
            **({"UpstreamConfig": upstreams} if upstreams else {}),
            **self.some(
                0.2,
                BalanceInboundConnections="exact_balance",
                MaxInboundConnections=43,
                LocalConnectTimeoutMs=1300,
                LocalRequestTimeoutMs=2300,
            ),
        )

    def instances(self):
        self.requests.append(catalog("n1", "127.0.1.1", _mesh_gateway("127.0.1.8")))
        for at, name in enumerate(UPSTREAMS):
            for version in (1, 2)[: self.pick(1, 2, 2)]:
                virtual = {"virtual": {"Address": f"127.0.4.{at + 1}", "Port": 80}}
                more = self.some(
                    Weights={"Passing": 5, "Warning": 2},
                    Address=f"127.0.5.{at * 2 + version}",
                    TaggedAddresses=virtual,
                )
                direct = {"TransparentProxy": {"DialedDirectly": True}}
                proxy = direct if "Address" in more and self.chance() else {}
                meta = {"version": str(version)}
                service = sidecar(name, 21000 + at, proxy, Meta=meta, **more)
                status = self.pick("passing", "passing", "warning", "critical")
                node, address = f"n{version}", f"127.0.1.{version}"
                self.requests.append(catalog(node, address, service, status))
                plain = {"Service": name, "Port": 8000 + at}
                self.requests.append(catalog(node, address, plain))

    def load_balancer(self):
        cookie = self.pick({"Session": True}, {"TTL": 60 * 10**9, "Path": "/"})
        policies = [
            {"Field": "header", "FieldValue": "x-user", "Terminal": self.chance()},
            {"Field": "cookie", "FieldValue": "c", **self.some(CookieConfig=cookie)},
            {"Field": "query_parameter", "FieldValue": "q"},
            {"SourceIP": True},
        ]
        hashed = {"HashPolicies": self.random.sample(policies, 2)}
        ring = {"MinimumRingSize": 16, "MaximumRingSize": 64}
        return self.pick(
            {"Policy": self.pick("random", "round_robin", "least_request")},
            {"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": 3}},
            {"Policy": "ring_hash", **self.some(RingHashConfig=ring), **hashed},
            {"Policy": "maglev", **hashed},
        )

    def resolver(self, name, **more):
        fields = self.some(
            ConnectTimeout="7s", RequestTimeout="33s", LoadBalancer=self.load_balancer()
        )
        if self.chance():
            self.subsets[name] = ("v1", "v2")
            fields["Subsets"] = {
                subset: {"Filter": f"Service.Meta.version == {subset[1]}"}
                | self.some(OnlyPassing=True)
                for subset in self.subsets[name]
            }
            fields |= self.some(DefaultSubset="v1")
        self.entry("service-resolver", name, **fields, **more)

    def target(self, name):
        subset = self.pick("", *self.subsets.get(name, ()))
        return {"Service": name} | ({"ServiceSubset": subset} if subset else {})

    def routing(self):
        if self.chance():
            self.resolver("db")
        if self.chance():
            failover = self.pick(
                self.target("db"),
                {"Datacenters": ["dc2"]},
                {"Targets": [self.target("db"), {"Datacenter": "dc2"}]},
            )
            self.resolver("api", **self.some(Failover={"*": failover}))
        if not self.shares_clusters:
            return
        if self.chance(0.4):
            redirect = self.pick(self.target("db"), {"Datacenter": "dc2"})
            self.entry("service-resolver", "cache", Redirect=redirect)
        if self.is_http and self.chance():
            splits = [
                {"Weight": weight, **self.target(name)}
                | self.some(RequestHeaders=_HEADERS, ResponseHeaders=_HEADERS)
                for weight, name in ((66.67, "api"), (33.33, "db"))
            ]
            self.entry("service-splitter", "api", Splits=splits)
        if self.is_http and self.chance(0.6):
            routes = [self.route() for _ in range(self.pick(1, 2))]
            self.entry("service-router", "api", Routes=routes)

    def path(self):
        return self.pick(
            {}, {"PathExact": "/a"}, {"PathPrefix": "/b/"}, {"PathRegex": "/c.*"}
        )

    def header(self):
        test = self.pick("Exact", "Prefix", "Suffix", "Regex", "Present")
        return {"Name": "x-d", test: test == "Present" or "v"} | self.some(Invert=True)

    def route(self):
        path = self.path()
        query = self.pick({"Exact": "1"}, {"Regex": "1+"}, {"Present": True})
        match = path | self.some(
            Header=[self.header()],
            QueryParam=[{"Name": "q", **query}],
            Methods=["GET", "PUT"],
            CaseInsensitive=True,
        )
        destination = self.target(self.pick(*UPSTREAMS)) | self.some(
            0.25,
            RequestTimeout=self.pick("44s", "-1s"),
            IdleTimeout=self.pick("55s", "-1s"),
            NumRetries=3,
            RetryOnConnectFailure=True,
            RetryOn=["reset", "5xx"],
            RetryOnStatusCodes=[503],
            RequestHeaders=_HEADERS,
            ResponseHeaders=_HEADERS,
        )
        if path and "PathRegex" not in path:
            destination |= self.some(PrefixRewrite="/new/")
        return {"Match": {"HTTP": match}, "Destination": destination}

    def intentions(self, name):
        sources = []
        for source in self.random.sample(("api", "db", "*"), self.pick(0, 1, 2, 3)):
            if self.is_http and self.chance(0.4):
                permissions = [self.permission() for _ in range(self.pick(1, 2))]
                sources.append({"Name": source, "Permissions": permissions})
            else:
                sources.append({"Name": source, "Action": self.pick("allow", "deny")})
        if sources:
            self.entry("service-intentions", name, Sources=sources)

    def permission(self):
        match = self.path() | self.some(Header=[self.header()], Methods=["POST"])
        match = match or {"PathPrefix": "/"}
        return {"Action": self.pick("allow", "deny"), "HTTP": match}

    # -- proxies

    def web(self):
        upstreams = []
        for at, name in enumerate(self.random.sample(UPSTREAMS, self.pick(1, 2))):
            place = self.pick(
                {"LocalBindPort": 9000 + at},
                {"LocalBindPort": 9000 + at, "LocalBindAddress": "127.0.6.1"},
                {"LocalBindSocketPath": f"/tmp/{name}", "LocalBindSocketMode": "0640"},
            )
            more = self.some(0.2, Datacenter="dc2", MeshGateway=self.pick(*_MODES))
            config = self.spelled(self.upstream_config())
            # Beside a central value, Consul takes either of the spellings at random.
            for key in ("Protocol", "Passive_health_check"):
                if key in config:
                    config[key.lower()] = config.pop(key)
            upstreams.append({"DestinationName": name, "Config": config} | place | more)
        if self.chance(0.2):
            query = {"DestinationType": "prepared_query", "DestinationName": "nearest"}
            config = self.spelled(self.upstream_config())
            upstreams.append(query | {"LocalBindPort": 9009, "Config": config})
        config = self.proxy_config() | self.some(
            0.2, bind_address="127.0.6.2", bind_port=20001, protocol="http"
        )
        local = self.pick(
            {"LocalServicePort": 8080},
            {"LocalServicePort": 8080, "LocalServiceAddress": "127.0.6.3"},
            {"LocalServiceSocketPath": "/tmp/web"},
        )
        proxy = {"Upstreams": upstreams, "Config": self.spelled(config), **local}
        proxy |= self.proxy_fields(22020)
        proxy.pop("MutualTLSMode", None)  # Consul accepts it only in config entries.
        logs = self.some(0.1, AccessLogs=self.access_logs())
        # Consul merges this block with the central one, where pyconsul replaces it.
        if not any("AccessLogs" in body for _, body in self.requests):
            proxy |= logs
        proxy |= {"Mode": "transparent"} if self.is_transparent else {}
        self.extensions(upstreams)
        self.rare_settings(proxy)
        self.run(sidecar("web", 20000, proxy, **self.some(Address="127.0.6.4")))

    def rare_settings(self, proxy):
        """Add settings from a separate generator, which keeps the rest of each seed."""
        random = Random(f"rare {self.seed}")
        has_timeout = "fetch_timeout" in json.dumps([self.requests, proxy])
        if random.random() < 0.2 and not has_timeout:
            proxy["Config"]["xds_fetch_timeout_ms"] = 0
        for upstream in proxy["Upstreams"]:
            config = upstream["Config"]
            if random.random() < 0.3 and not self.shares_clusters:
                config["PassiveHealthCheck"] = {"MaxFailures": 9}
            if "DestinationType" in upstream and random.random() < 0.5:
                config["envoy_cluster_json"] = json.dumps(OWN_CLUSTER)
                config["envoy_listener_json"] = json.dumps(OWN_LISTENER)

    def extensions(self, upstreams):
        """Add Envoy extensions to the sidecar's ``service-defaults`` entry."""
        upstream = upstreams[0]
        has_socket = any("LocalBindSocketPath" in one for one in upstreams)
        is_plain = "Datacenter" not in upstream and not self.shares_clusters
        is_plain &= "protocol" not in map(str.lower, upstream["Config"])
        callee = upstream["DestinationName"] if is_plain else ""
        inbound_authz = has_socket or self.is_transparent
        if items := Extensions(self.seed, self.protocol, callee, inbound_authz).build():
            name = {"Kind": "service-defaults", "Name": "web"}.items()
            entry = next(body for _, body in self.requests if name <= body.items())
            entry["EnvoyExtensions"] = items

    def run_gateway(self, kind):
        tagged = {"lan": {"Address": "127.0.3.3", "Port": 9445}}
        tagged |= self.some(other={"Address": "127.0.3.5", "Port": 9446})
        service = {"Kind": kind, "Service": kind, "Port": 8443}
        service |= self.some(0.6, Address="127.0.3.4", TaggedAddresses=tagged)
        self.run(service | {"Proxy": {"Config": self.gateway_config()}})

    def ingress(self):
        def health_check():
            # Consul ends the stream or disables ejection if one of these is missing.
            percentages = {"MaxEjectionPercent": 40, "EnforcingConsecutive5xx": 60}
            return self.health_check() | percentages | {"BaseEjectionTime": 8 * 10**9}

        def service(name):
            fields = {"Name": name}
            if not self.shares_clusters:
                fields |= self.limits() | self.some(PassiveHealthCheck=health_check())
            if self.is_http:
                fields |= self.some(
                    Hosts=[f"{name}.example.com", f"{name}.example.org:8080"],
                    RequestHeaders=_HEADERS,
                    ResponseHeaders=_HEADERS,
                )
            return fields

        def tls():
            return {"Enabled": True} | (self.tls_versions() if self.chance() else {})

        groups = [["api", "db"] if self.is_http else ["api"], ["cache"]]
        listeners = [
            {"Port": 8080 + at, "Protocol": self.protocol}
            | {"Services": [service(name) for name in names]}
            | self.some(0.25, TLS=tls())
            for at, names in enumerate(groups[: self.pick(1, 2)])
        ]
        defaults = self.limits() | self.some(PassiveHealthCheck=health_check())
        fields = self.some(Defaults=defaults, TLS=tls())
        self.entry("ingress-gateway", "ingress-gateway", Listeners=listeners, **fields)
        self.run_gateway("ingress-gateway")

    def terminating(self):
        address = self.pick("127.0.7.1", "localhost")
        service = {"Service": "legacy", "Port": 7000, "Meta": {"version": "1"}}
        self.requests.append(catalog("outside", address, service))
        self.entry("service-defaults", "legacy", Protocol=self.protocol)
        if self.chance(0.7):
            self.resolver("legacy")
        self.intentions("legacy")
        files = self.pick(
            {},
            {"CAFile": "ca.pem"},
            {"CAFile": "ca.pem", "SNI": "legacy.example.com"},
            {"CAFile": "ca.pem", "CertFile": "cert.pem", "KeyFile": "key.pem"},
        )
        linked = [{"Name": "legacy"} | files | self.some(DisableAutoHostRewrite=True)]
        if self.chance():
            hosts = self.random.sample(("127.0.7.2", "localhost"), self.pick(1, 2))
            destination = {"Addresses": hosts, "Port": 443}
            fields = {"Protocol": self.protocol, "Destination": destination}
            self.entry("service-defaults", "bank", **fields)
            linked.append({"Name": "bank"})
        self.entry("terminating-gateway", "terminating-gateway", Services=linked)
        self.run_gateway("terminating-gateway")

    def mesh(self):
        self.run_gateway("mesh-gateway")

    def api(self):
        protocol = "http" if self.protocol == "http" else "tcp"
        if self.protocol != protocol:
            return  # Consul routes only these two protocols.
        listener = {"Name": "one", "Port": 8080, "Protocol": protocol}
        self.entry("api-gateway", "api-gateway", Listeners=[listener])
        services = {"Services": [{"Name": "db"}]}
        fields = {"Rules": [services]} if protocol == "http" else services
        parents = [{"Kind": "api-gateway", "Name": "api-gateway"}]
        self.entry(f"{protocol}-route", "all", Parents=parents, **fields)
        self.run_gateway("api-gateway")
