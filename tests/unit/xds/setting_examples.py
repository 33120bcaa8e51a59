"""Config entries and proxy registrations that together set every mesh setting.

An example is a list of bodies. The settings of the last one are tested, and the others
are their context. ``WORLD`` is the context of all examples.
"""

import base64
import json

from differential.entries import key_pair

HEADERS = {"Add": {"x-a": "1"}, "Set": {"x-b": "2"}, "Remove": ["x-c"]}
BOTH_HEADERS = {"RequestHeaders": HEADERS, "ResponseHeaders": HEADERS}
LIMITS = {"MaxConnections": 1, "MaxPendingRequests": 2, "MaxConcurrentRequests": 3}
OUTLIERS = [
    {"PassiveHealthCheck": {"MaxFailures": 4}},
    {
        "PassiveHealthCheck": {
            **{"Interval": "1s", "BaseEjectionTime": "2s", "MaxEjectionPercent": 3},
            **{"Consecutive5xx": 4, "EnforcingConsecutive5xx": 5},
            **{"ConsecutiveGatewayFailure": 6, "EnforcingConsecutiveGatewayFailure": 7},
        }
    },
]
SUITES = {"CipherSuites": ["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"]}
TLS = {"TLSMinVersion": "TLSv1_2", "TLSMaxVersion": "TLSv1_3", **SUITES}
SDS = {"SDS": {"ClusterName": "sds", "CertResource": "shop"}}
CLAIMS = [{"Path": ["role"], "Value": "admin"}]
JWT = {"JWT": {"Providers": [{"Name": "corp", "VerifyClaims": CLAIMS}]}}
KEY_SET = json.dumps({"keys": [{"kty": "oct", "alg": "HS256", "k": "a" * 64}]})
PATHS = [{"PathExact": "/a"}, {"PathPrefix": "/b"}, {"PathRegex": "/c"}]
TESTS = [{"Present": True, "Invert": True}]
TESTS += [{test: "v"} for test in ("Exact", "Prefix", "Suffix", "Regex")]
MATCHES = [{"Methods": ["GET"]}, *PATHS]
MATCHES += [{"Header": [{"Name": "x-d", **test}]} for test in TESTS]
EXPOSED = {"Path": "/m", "ListenerPort": 1, "LocalPathPort": 2, "Protocol": "http2"}
LOGS = {"Enabled": True, "DisableListenerLogs": True}
ALL_LOGS = [
    LOGS | {"Type": "file", "Path": "/dev/null", "TextFormat": "a"},
    LOGS | {"Type": "stderr", "JSONFormat": '{"a": 1}'},
]
CLUSTER_JSON = json.dumps({"name": "own"})
LISTENER_JSON = json.dumps({"name": "own", "filter_chains": []})
LUA = {"Script": "function envoy_on_request(request) end", "Listener": "inbound"}
PARENTS = {"Parents": [{"Kind": "api-gateway", "Name": "p", "SectionName": "one"}]}


def entry(kind, name, **fields):
    return {"Kind": kind, **({"Name": name} if name else {}), **fields}


def proxy(kind="connect-proxy", **settings):
    """Return the registration of the proxy whose configuration is observed."""
    if kind == "connect-proxy":
        upstreams = [{"DestinationName": "a", "LocalBindPort": 9000}]
        own = {"DestinationServiceName": "web", "LocalServicePort": 80}
        own["DestinationServiceID"] = "web"
        settings = own | {"Upstreams": upstreams} | settings
    tagged = {"lan": {"Address": "127.0.0.9", "Port": 9}}
    head = {"Kind": kind, "Service": "p", "Port": 8443, "TaggedAddresses": tagged}
    return head | {"Proxy": settings}


def instance(name, address, version="1", **more):
    head = {"Kind": "connect-proxy", "ID": name + version, "Service": f"{name}-proxy"}
    more |= {"Meta": {"version": version}, "Proxy": {"DestinationServiceName": name}}
    return head | {"Address": address, "Port": 1} | more


def provider(name="corp", **fields):
    local = {"Local": {"JWKS": base64.b64encode(KEY_SET.encode()).decode()}}
    return entry("jwt-provider", name, **{"JSONWebKeySet": local} | fields)


SUBSETS = {"Subsets": {"v1": {"Filter": "Service.Meta.version == 1"}}}
WORLD = [
    entry("proxy-defaults", "global", Config={"protocol": "http"}),
    entry("mesh", "", AllowEnablingPermissiveMutualTLS=True),
    entry("service-defaults", "tcp", Protocol="tcp"),
    entry("service-resolver", "b", **SUBSETS),
    entry("sameness-group", "allx", Members=[{"Peer": "west"}]),
    provider(),
    provider("corpx", Issuer="other"),
    instance("a", "127.0.0.2"),
    instance("b", "127.0.0.3"),
    instance("b", "127.0.0.4", "2"),
    {"Service": "outside", "Address": "localhost", "Port": 1},
    {"Kind": "mesh-gateway", "Service": "border", "Port": 1},
    proxy(),
]
TRANSPARENT = proxy(Mode="transparent", Upstreams=[])
REMOTE = {"DestinationName": "a", "LocalBindPort": 9000, "Datacenter": "dc2"}


def _shared_proxy_fields():
    """Yield the context and the fields that both kinds of defaults have."""
    yield [], {"Mode": "transparent", "TransparentProxy": {"OutboundListenerPort": 3}}
    yield [proxy(Upstreams=[REMOTE])], {"MeshGateway": {"Mode": "local"}}
    yield [], {"Expose": {"Checks": True, "Paths": [EXPOSED]}}
    yield [TRANSPARENT], {"MutualTLSMode": "permissive"}
    lua = {"Name": "builtin/lua", "Required": True, "Arguments": LUA}
    yield [], {"EnvoyExtensions": [lua]}


def _defaults():
    for context, fields in _shared_proxy_fields():
        yield [*context, entry("service-defaults", "web", **fields)]
        yield [*context, entry("proxy-defaults", "global", **fields)]
    near = {"Locality": {"Region": "eu", "Zone": "a"}}
    zones = [proxy() | near, instance("a", "127.0.0.5", "2", **near)]
    for kind, name in (("proxy-defaults", "global"), ("service-resolver", "a")):
        yield [*zones, entry(kind, name, PrioritizeByLocality={"Mode": "failover"})]
    rate = {"RequestsPerSecond": 1, "RequestsMaxBurst": 5}
    limits = {"InstanceLevel": rate | {"Routes": [path | rate for path in PATHS]}}
    yield [entry("service-defaults", "web", RateLimits=limits)]
    direct = {"TransparentProxy": {"DialedDirectly": True}}
    yield [TRANSPARENT, entry("service-defaults", "a", **direct)]
    yield [TRANSPARENT, entry("proxy-defaults", "global", **direct)]
    for logs in ALL_LOGS:
        yield [entry("proxy-defaults", "global", AccessLogs=logs)]
    yield [entry("proxy-defaults", "global", Config={"protocol": "grpc"})]
    curves = {"TLSMinVersion": "TLSv1_3", "ECDHCurves": ["P-384"]}
    yield [{"Kind": "mesh", "TLS": {"Incoming": curves, "Outgoing": curves}}]
    inbound = {"BalanceInboundConnections": "exact_balance", "MaxInboundConnections": 1}
    inbound |= {"LocalConnectTimeoutMs": 2, "LocalRequestTimeoutMs": 3}
    inbound["MaxRequestHeadersKB"] = 96
    yield [entry("service-defaults", "web", Protocol="grpc", **inbound)]
    yield [entry("service-defaults", "a", ExternalSNI="a.example")]
    yield [
        entry("terminating-gateway", "p", Services=[{"Name": "bank"}]),
        proxy("terminating-gateway"),
        entry("service-defaults", "bank", Destination={"Addresses": ["a"], "Port": 1}),
    ]
    general = {"Protocol": "grpc", "ConnectTimeoutMs": 1, "Limits": LIMITS}
    general |= {"BalanceOutboundConnections": "exact_balance"}
    own = {"EnvoyListenerJSON": LISTENER_JSON, "EnvoyClusterJSON": CLUSTER_JSON}
    for fields in (general, own, *OUTLIERS, {"MeshGateway": {"Mode": "local"}}):
        context = [proxy(Upstreams=[REMOTE])] * ("MeshGateway" in fields)
        for config in ({"Defaults": fields}, {"Overrides": [{"Name": "a", **fields}]}):
            yield [*context, entry("service-defaults", "web", UpstreamConfig=config)]
    overrides = [{"Name": "a", "Peer": "east", "ConnectTimeoutMs": 1}]
    yield [entry("service-defaults", "web", UpstreamConfig={"Overrides": overrides})]
    rules = {"InsecureDisablePathNormalization": True, "MergeSlashes": True}
    rules |= {"PathWithEscapedSlashesAction": "REJECT_REQUEST"}
    rules |= {"HeadersWithUnderscoresAction": "DROP_HEADER"}
    http = {"Incoming": {"RequestNormalization": rules}}
    http |= {"SanitizeXForwardedClientCert": True}
    fields = {"TLS": {"Incoming": TLS, "Outgoing": TLS}, "ValidateClusters": True}
    only = {"MeshDestinationsOnly": True}
    yield [TRANSPARENT, entry("mesh", "", HTTP=http, TransparentProxy=only, **fields)]


def _routing():
    queries = ({"Present": True}, {"Exact": "v"}, {"Regex": "v"})
    matches = [*MATCHES, *({"QueryParam": [{"Name": "q", **test}]} for test in queries)]
    routes = [
        {"Match": {"HTTP": match}, "Destination": {"Service": "b"}} for match in matches
    ]
    to = {"Service": "b", "ServiceSubset": "v1", **BOTH_HEADERS}
    options = {"RequestTimeout": "1s", "IdleTimeout": "2s", "PrefixRewrite": "/d"}
    options |= {"NumRetries": 1, "RetryOnConnectFailure": True, "RetryOn": ["reset"]}
    match = {"HTTP": {"PathPrefix": "/e", "CaseInsensitive": True}}
    last = {"Match": match, "Destination": to | options | {"RetryOnStatusCodes": [503]}}
    yield [entry("service-router", "a", Routes=[*routes, last])]
    to = {"Service": "b", **BOTH_HEADERS}
    splits = [
        {"Weight": 60, "Service": "a"},
        {"Weight": 40, **to, "ServiceSubset": "v1"},
    ]
    yield [entry("service-splitter", "a", Splits=splits)]
    subsets = {"v1": SUBSETS["Subsets"]["v1"] | {"OnlyPassing": True}}
    timeouts = {"ConnectTimeout": "1s", "RequestTimeout": "2s"}
    yield [
        instance("a", "127.0.0.5", "2"),
        entry("service-resolver", "a", Subsets=subsets, DefaultSubset="v1", **timeouts),
    ]
    group = entry("sameness-group", "all", Members=[{"Peer": "east"}])
    subset, shared = {"Service": "b", "ServiceSubset": "v1"}, {"SamenessGroup": "all"}
    for to in (
        {"Service": "b"},
        subset,
        {"Datacenter": "dc2"},
        {"Service": "a", "Peer": "east"},
    ):
        yield [entry("service-resolver", "a", Redirect=to)]
        yield [entry("service-resolver", "a", Failover={"*": {"Targets": [to]}})]
    yield [group, entry("service-resolver", "a", Redirect=shared)]
    for to in ({"Service": "b"}, subset, {"Datacenters": ["dc2"]}, shared):
        yield [group, entry("service-resolver", "a", Failover={"*": to})]
    yield [
        group,
        entry("service-resolver", "a", Redirect=shared),
        group | {"IncludeLocal": True},
    ]
    yield [
        group,
        entry("service-resolver", "a", Redirect=shared),
        group | {"Members": [{"Peer": "north"}]},
    ]
    empty = proxy(Upstreams=[{"DestinationName": "none", "LocalBindPort": 1}])
    for to in (
        shared | {"Service": "a"},
        {"Targets": [{"Service": "a", "Peer": "east"}]},
    ):
        yield [empty, group, entry("service-resolver", "none", Failover={"*": to})]
    yield [empty, group | {"DefaultForFailover": True, "IncludeLocal": True}]
    cookies = [
        {"Field": "cookie", "FieldValue": "c", "CookieConfig": config}
        for config in ({"Session": True}, {"TTL": "1s", "Path": "/"})
    ]
    hashed = [*cookies, {"SourceIP": True, "Terminal": True}]
    hashed.append({"Field": "header", "FieldValue": "x-a"})
    ring = {"RingHashConfig": {"MinimumRingSize": 1, "MaximumRingSize": 9}}
    for balancer in (
        {"Policy": "random"},
        {"Policy": "ring_hash", "HashPolicies": hashed, **ring},
        {"Policy": "least_request", "LeastRequestConfig": {"ChoiceCount": 3}},
    ):
        yield [entry("service-resolver", "a", LoadBalancer=balancer)]


def _intentions():
    permissions = [{"Action": "deny", "HTTP": match} for match in MATCHES]
    permissions.append({"Action": "allow", "HTTP": {"PathPrefix": "/e"}, **JWT})
    sources = [{"Name": "a", "Permissions": permissions}]
    sources.append({"Name": "b", "Action": "deny"})
    yield [entry("service-intentions", "web", Sources=sources)]
    allowed = [{"Name": "a", "Action": "allow"}]
    checked = entry("service-intentions", "web", Sources=allowed, **JWT)
    yield [checked]
    group = entry("sameness-group", "all", Members=[{"Peer": "east"}])
    for origin in ({"Peer": "east"}, {"SamenessGroup": "all"}):
        sources = [{"Name": "a", "Action": "deny", **origin}]
        yield [group, entry("service-intentions", "web", Sources=sources)]
    header = {"Name": "x-token", "ValuePrefix": "Bearer ", "Forward": True}
    places = [
        {"Header": header},
        {"QueryParam": {"Name": "q"}},
        {"Cookie": {"Name": "c"}},
    ]
    forwarding = {"HeaderName": "x-claims", "PadForwardPayloadHeader": True}
    fields = {"Issuer": "i", "Audiences": ["a"], "ClockSkewSeconds": 1}
    fields |= {
        "Locations": places,
        "Forwarding": forwarding,
        "CacheConfig": {"Size": 1},
    }
    yield [checked, provider(**fields)]
    yield [checked, provider(JSONWebKeySet={"Local": {"Filename": "keys"}})]
    backoff = {"RetryPolicyBackOff": {"BaseInterval": "2s", "MaxInterval": "90s"}}
    remote = {"URI": "https://localhost/keys", "RequestTimeoutMs": 1}
    remote |= {"CacheDuration": "1s", "FetchAsynchronously": True}
    remote |= {"RetryPolicy": {"NumRetries": 2, **backoff}}
    pem = key_pair()[0]
    for trusted in (
        *({"Filename": "ca"}, {"EnvironmentVariable": "CA"}, {"InlineString": pem}),
        {"InlineBytes": base64.b64encode(pem.encode()).decode()},
    ):
        cluster = {"DiscoveryType": "LOGICAL_DNS", "ConnectTimeout": "1s"}
        cluster["TLSCertificates"] = {"TrustedCA": trusted}
        keys = {"Remote": remote | {"JWKSCluster": cluster}}
        yield [checked, provider(JSONWebKeySet=keys)]


def _gateways():
    def ingress(service=None, listener=None, **fields):
        services = [{"Name": "a", **(service or {})}]
        first = {"Port": 80, "Protocol": "http", "Services": services} | (
            listener or {}
        )
        return [
            proxy("ingress-gateway"),
            entry("ingress-gateway", "p", Listeners=[first], **fields),
        ]

    yield ingress({"Hosts": ["a.example"], "TLS": SDS, **BOTH_HEADERS})
    yield ingress({"Name": "*"})
    for settings in ({"Enabled": True, **TLS}, SDS):
        yield ingress(TLS=settings)
        yield ingress(listener={"TLS": settings})
    for limits in (LIMITS, *OUTLIERS):
        yield ingress(limits)
        yield ingress(Defaults=limits)
    files = {"CAFile": "a", "CertFile": "b", "KeyFile": "c", "SNI": "d"}
    linked = [{"Name": "outside", "DisableAutoHostRewrite": True, **files}]
    yield [
        proxy("terminating-gateway"),
        entry("terminating-gateway", "p", Services=linked),
    ]
    border = proxy("mesh-gateway")
    yield [border, entry("mesh", "", Peering={"PeerThroughMeshGateways": True})]
    group = entry("sameness-group", "all", Members=[{"Peer": "east"}])
    for consumer in ({"Peer": "east"}, {"SamenessGroup": "all"}):
        services = [{"Name": "a", "Consumers": [consumer]}]
        yield [
            border,
            group,
            entry("exported-services", "default", Services=services),
        ]


def _api_gateways():
    def gateway(listener=None, **fields):
        first = {"Name": "one", "Port": 80, "Protocol": "http"} | (listener or {})
        return entry("api-gateway", "p", Listeners=[first], **fields)

    def route(rule=None, service=None, **fields):
        first = {"Services": [{"Name": "a", **(service or {})}]} | (rule or {})
        return entry("http-route", "r", Rules=[first], **PARENTS, **fields)

    own, (certificate, key, _) = proxy("api-gateway"), key_pair()
    inline = entry("inline-certificate", "c", Certificate=certificate, PrivateKey=key)
    files = entry("file-system-certificate", "c", Certificate="a", PrivateKey="b")
    versions = {"MinVersion": "TLSv1_2", "MaxVersion": "TLSv1_3", **SUITES}
    for stored in (inline, files):
        named = [{"Kind": stored["Kind"], "Name": "c", "SectionName": "s"}]
        secured = gateway({"TLS": {"Certificates": named, **versions}})
        yield [own, route(), inline, files, secured]
        yield [own, route(), secured, stored]
    for listener in (
        {"Hostname": "a.example", "MaxRequestHeadersKB": 1, "TLS": SDS},
        *({"Override": JWT}, {"Default": JWT}),
    ):
        yield [own, route(), gateway(listener)]
    for settings in ({"Enabled": True, **TLS}, SDS):
        yield [own, route(), gateway(TLS=settings)]
    retries = {"NumRetries": 1, "RetryOn": ["reset"], "RetryOnStatusCodes": [503]}
    filters = {"Headers": [HEADERS], "URLRewrite": {"Path": "/b"}, **JWT}
    filters["RetryFilter"] = retries | {"RetryOnConnectFailure": True}
    filters["TimeoutFilter"] = {"RequestTimeout": "1s", "IdleTimeout": "2s"}
    both = {"Filters": filters, "ResponseFilters": {"Headers": [HEADERS]}}
    test = [{"Match": "exact", "Name": "x-a", "Value": "v"}]
    path = {"Match": "prefix", "Value": "/a"}
    inverted = [test[0] | {"Invert": True}]
    match = {"Headers": inverted, "Query": test, "Method": "GET", "Path": path}
    yield [own, gateway(), route({"Matches": [match], **both}, Hostnames=["a.example"])]
    yield [own, gateway(), route({"Matches": [match]}, both)]
    shares = [{"Name": "a", "Weight": 2}, {"Name": "b", "Weight": 3}]
    yield [own, gateway(), route({"Services": shares})]
    secured, tcp = {"TLS": {"Enabled": True}}, {"Protocol": "tcp"}
    hosts = {"Hostnames": ["a.example"]}
    yield [own, gateway(**secured), route(None, {"TLS": SDS}, **hosts)]
    for limits in (LIMITS, *OUTLIERS):
        yield [own, route(), gateway(Defaults=limits)]
        yield [own, gateway(), route(None, {"Limits": limits})]
        services = [{"Name": "tcp", "Limits": limits, "TLS": SDS}]
        last = entry("tcp-route", "r", Services=services, **PARENTS)
        yield [own, gateway(tcp, **secured), last]


def _registrations():
    for context, fields in _shared_proxy_fields():
        base = context[0]["Proxy"] if context else {}
        yield [proxy(**base | fields)]
    for logs in ALL_LOGS:
        yield [proxy(AccessLogs=logs)]
    yield [proxy(LocalServiceAddress="127.0.0.6")]
    yield [proxy(LocalServiceSocketPath="/a", LocalServicePort=0)]
    direct = {
        "DestinationServiceName": "a",
        "TransparentProxy": {"DialedDirectly": True},
    }
    yield [TRANSPARENT, instance("a", "127.0.0.2") | {"Proxy": direct}]
    for fields in (
        REMOTE | {"LocalBindAddress": "127.0.0.7", "MeshGateway": {"Mode": "local"}},
        {"LocalBindSocketPath": "/a", "LocalBindSocketMode": "600"},
        {"LocalBindPort": 1, "DestinationType": "prepared_query"},
        {"LocalBindPort": 1, "DestinationPeer": "east"},
    ):
        yield [proxy(Upstreams=[{"DestinationName": "a"} | fields])]


def _config_keys():
    numbers = ("bind_port", "max_inbound_connections", "max_request_headers_kb")
    numbers += tuple(f"local_{to}_timeout_ms" for to in ("connect", "request", "idle"))
    config = dict.fromkeys((*numbers, "xds_fetch_timeout_ms"), 1)
    config |= {"protocol": "grpc", "bind_address": "127.0.0.8"}
    config |= {"balance_inbound_connections": "exact_balance"}
    yield [proxy(Config=config | {"envoy_listener_tracing_json": '{"verbose": true}'})]
    own = {"envoy_public_listener_json": LISTENER_JSON}
    yield [proxy(Config=own | {"envoy_local_cluster_json": CLUSTER_JSON})]
    names = ("bind_tagged_addresses", "no_default_bind", "remote_tcp_enable_keepalive")
    config = dict.fromkeys(names, True) | {"bind_addresses": {"a": {"port": 1}}}
    for name in ("time", "interval", "probes"):
        config[f"remote_tcp_keepalive_{name}"] = 1
    config = {f"envoy_gateway_{name}": value for name, value in config.items()}
    config |= {"connect_timeout_ms": 1, "envoy_dns_discovery_type": "STRICT_DNS"}
    yield [
        entry("terminating-gateway", "p", Services=[{"Name": "outside"}]),
        proxy("terminating-gateway", Config=config),
    ]
    limits = ("max_connections", "max_pending_requests", "max_concurrent_requests")
    counts = ("consecutive_5xx", "consecutive_gateway_failure")
    outliers = (*counts, *(f"enforcing_{name}" for name in counts))
    outliers += ("interval", "base_ejection_time", "max_ejection_percent")
    for config in (
        {"protocol": "grpc", "connect_timeout_ms": 1},
        {"balance_outbound_connections": "exact_balance"},
        {"envoy_listener_json": LISTENER_JSON, "envoy_cluster_json": CLUSTER_JSON},
        {"limits": [dict.fromkeys(limits, 1)]},
        {"passive_health_check": {"max_failures": 1}},
        {"passive_health_check": [dict.fromkeys(outliers, 1)]},
    ):
        upstream = {"DestinationName": "a", "LocalBindPort": 1, "Config": config}
        yield [proxy(Upstreams=[upstream])]


EXAMPLES = [
    *(*_defaults(), *_routing(), *_intentions(), *_gateways(), *_api_gateways()),
    *(*_registrations(), *_config_keys()),
]
