"""The schema of the agent's configuration files.

``SCHEMA`` is a tree that gives the type, description and support status of each Consul
configuration key. A key that has no effect in pyconsul has an explanation in place of a
description. The schema is used to validate files and to generate the configuration
reference.
"""

from __future__ import annotations

from pyconsul.config.audit import AUDIT
from pyconsul.config.key_types import (
    ANY,
    ANY_WITH_SECRETS,
    BOOL,
    BYTES,
    COMMAND,
    DURATION,
    ENTERPRISE,
    ENTERPRISE_DEFAULT_ONLY,
    GRPC,
    INT,
    JOIN_LIST,
    MESH,
    NOT_IMPLEMENTED,
    PORT,
    RATE,
    SECONDS,
    SECRET,
    STRING,
    STRING_LIST,
    STRING_MAP,
    UI,
    URL,
    WEBHOOK,
    KeySupport,
    ListOf,
    MapOf,
    Obj,
    Opaque,
    Spec,
    no_effect,
    obj,
)
from pyconsul.config.schema_services import CHECK, SERVICE
from pyconsul_support.settings.meanings import NO_LIMIT, UNSET
from pyconsul_toolkit.watches.secrecy import WATCH_SECRECY

_NOT_SENT = no_effect("metrics are not sent to Circonus")
_TELEMETRY = Obj(
    {
        **{
            f"circonus_{name}": STRING("", _NOT_SENT)
            for name in (
                *("api_app", "broker_id", "broker_select_tag"),
                *("check_display_name", "check_force_metric_activation", "check_id"),
                *("check_instance_id", "check_search_tag", "check_tags"),
                "submission_interval",
            )
        },
        "circonus_api_token": SECRET("", _NOT_SENT),
        "circonus_api_url": URL("", _NOT_SENT),
        "circonus_submission_url": WEBHOOK("", _NOT_SENT),
        "certificate": obj(
            cache_duration=DURATION("", no_effect("expiry times are always current")),
            critical_threshold_days=INT(
                "Days before a certificate's expiry from which an error is logged.",
                default="7",
            ),
            enabled=BOOL(
                "Reports the expiry of certificates in metrics and in the log.",
                default="true",
            ),
            exclude_auto_renewable=BOOL(
                "Omits the certificates that are renewed automatically from "
                "`/v1/agent/metrics/certificates`.",
                default="false",
            ),
            info_threshold_days=INT(
                "Days before the expiry from which it is logged.", default="90"
            ),
            warning_threshold_days=INT(
                "Days before the expiry from which a warning is logged.", default="30"
            ),
        ),
        "disable_compat_1.9": BOOL(
            "", no_effect("metric names deprecated in Consul 1.9 are never emitted")
        ),
        "disable_hostname": BOOL(
            "Omits the host name from the names of gauge metrics.", default="false"
        ),
        "disable_per_tenancy_usage_metrics": BOOL(
            "", no_effect("there are no namespaces or partitions to report on")
        ),
        "dogstatsd_addr": STRING(
            "Address (`host:port`) of a DogStatsD server that receives tagged "
            "metrics over UDP."
        ),
        "dogstatsd_tags": STRING_LIST(
            "Tags (`name:value`) added to all metrics sent to `dogstatsd_addr`."
        ),
        "enable_host_metrics": BOOL(
            "Collects metrics about the host's CPU, memory and disk in addition to the "
            "agent's own metrics.",
            default="false",
        ),
        "filter_default": BOOL(
            "Whether to keep metrics that match no `prefix_filter` entry.",
            default="true",
        ),
        "metrics_prefix": STRING("Prefix of all metric names.", default="consul"),
        "prefix_filter": STRING_LIST(
            "Metric name prefixes to allow (`+consul.raft`) or block (`-consul.http`)."
        ),
        "prometheus_retention_time": DURATION(
            "How long a Prometheus series is retained after its last update. 0 "
            "disables Prometheus metrics.",
            default="0s",
        ),
        "retry_failed_connection": BOOL(
            "", no_effect("connections to metric sinks are always retried")
        ),
        "statsd_address": STRING(
            "Address (`host:port`) of a StatsD server that receives metrics over UDP."
        ),
        "statsite_address": STRING(
            "Address (`host:port`) of a Statsite server that receives metrics over TCP."
        ),
    },
    {},
)
_CA_FILE = STRING(
    "PEM file with the CA certificates used to verify servers and clients. HTTPS "
    "checks also use it if `enable_agent_tls_for_checks` is set."
)
_CA_PATH = STRING("Directory of CA certificates, used in the same way as `ca_file`.")
_CERT_FILE = STRING(
    "PEM file with the certificate that the agent presents for HTTPS and RPC. HTTPS "
    "checks also present it if `enable_agent_tls_for_checks` is set."
)
_KEY_FILE = STRING("PEM file with the private key for `cert_file`.")
_MIN_VERSION = STRING(
    "Minimum TLS version: `tls12` (`TLSv1_2`) or `tls13` (`TLSv1_3`). Older versions "
    "and `TLS_AUTO` are treated as `tls12`.",
    default="tls12",
)
_CIPHERS = STRING(
    "Comma-separated TLS 1.2 cipher suites, named as in Consul. Suites without "
    "forward secrecy are rejected."
)
_VERIFY_HTTPS = BOOL(
    "Requires HTTPS clients to present a certificate signed by a CA in `ca_file` "
    "(mTLS).",
    default="false",
)
_VERIFY_RPC = BOOL(
    "Requires RPC connections to use TLS and present a certificate signed by a CA in "
    "`ca_file` (mTLS). Set `verify_outgoing` on every agent first.",
    default="false",
)
_VERIFY_INCOMING = BOOL(
    "Enables both `verify_incoming_https` and `verify_incoming_rpc`. When set in the "
    "`tls.defaults` block, it also requires client certificates on the gRPC TLS port "
    "(`ports.grpc_tls`).",
    default="false",
)
_VERIFY_OUTGOING = BOOL(
    "Requires TLS for connections to servers, and verifies their certificates "
    "against `ca_file`.",
    default="false",
)
_VERIFY_NAMES = BOOL(
    "Requires server certificates to be valid for `server.DATACENTER.DOMAIN`. Implies "
    "`verify_outgoing`. With `verify_incoming_rpc`, incoming Raft connections must "
    "also present a certificate that is valid for `server.DATACENTER.DOMAIN`.",
    default="false",
)
_CURVES = STRING(
    "", KeySupport(NOT_IMPLEMENTED, "a choice of curves for its own ports")
)


def _listener_overrides(listener: str) -> dict[str, Spec]:
    overrides: dict[str, Spec] = {
        name: STRING(f"Overrides `{name}` for {listener}.")
        for name in (
            *("ca_file", "ca_path", "cert_file", "key_file"),
            *("tls_min_version", "tls_cipher_suites"),
        )
    }
    return overrides | {"tls_ecdh_curves": _CURVES}


_TLS_DEFAULTS = obj(
    ca_file=_CA_FILE,
    ca_path=_CA_PATH,
    cert_file=_CERT_FILE,
    key_file=_KEY_FILE,
    tls_min_version=_MIN_VERSION,
    tls_cipher_suites=_CIPHERS,
    tls_ecdh_curves=_CURVES,
    verify_incoming=_VERIFY_INCOMING,
    verify_outgoing=_VERIFY_OUTGOING,
    verify_server_hostname=_VERIFY_NAMES,
)
_TLS = obj(
    defaults=_TLS_DEFAULTS,
    internal_rpc=Obj(
        {
            **_listener_overrides("the RPC port"),
            "verify_incoming": _VERIFY_RPC,
            "verify_outgoing": _VERIFY_OUTGOING,
            "verify_server_hostname": _VERIFY_NAMES,
        },
        {},
    ),
    https=Obj(
        {
            **_listener_overrides("HTTPS"),
            "verify_incoming": _VERIFY_HTTPS,
            "verify_outgoing": BOOL(
                "", no_effect("the HTTPS listener makes no outgoing connections")
            ),
            "verify_server_hostname": BOOL(
                "", no_effect("the HTTPS listener makes no outgoing connections")
            ),
        },
        {},
    ),
    grpc=Obj(
        {
            **_listener_overrides("the gRPC ports"),
            "verify_incoming": BOOL(
                "Requires Envoy proxies to present a certificate signed by a CA in "
                "`ca_file`.",
                default="false",
            ),
            "verify_outgoing": BOOL(
                "", no_effect("the gRPC listeners make no outgoing connections")
            ),
            "verify_server_hostname": BOOL(
                "", no_effect("the gRPC listeners make no outgoing connections")
            ),
            "use_auto_cert": BOOL(
                "Makes `ports.grpc` require TLS with the agent's auto-encrypt or "
                "auto-config certificate. The key applies only if HTTPS is enabled "
                "and `ports.grpc_tls` is not set. If `cert_file` is not set, the "
                "agent presents that certificate on TLS connections even without "
                "this key.",
                default="false",
            ),
        },
        {},
    ),
)
_UI = obj(
    enabled=BOOL("Serves the built-in web UI.", default="false; true with `-dev`"),
    dir=STRING("Directory of static files to serve instead of the built-in web UI."),
    content_path=STRING("URL path at which the web UI is served.", default="/ui/"),
    metrics_provider=STRING("", UI),
    metrics_provider_files=STRING_LIST("", UI),
    metrics_provider_options_json=STRING("", UI),
    metrics_proxy=obj(
        support=UI,
        base_url=URL,
        add_headers=ListOf(obj(name=STRING, value=SECRET)),
        path_allowlist=STRING_LIST,
    ),
    dashboard_url_templates=MapOf(URL)(
        "The key `service` is the URL of a link on each service's page."
    ),
)
_AUTO_CONFIG = obj(
    enabled=BOOL(
        "Makes this client agent request its initial configuration from the servers."
    ),
    intro_token=SECRET(
        "JWT that authorizes the auto-config request. `CONSUL_INTRO_TOKEN` overrides "
        "it, and both override `intro_token_file`."
    ),
    intro_token_file=STRING("File that contains the JWT for the auto-config request."),
    server_addresses=JOIN_LIST(
        "RPC addresses of the servers to ask. Entries have the forms of `retry_join`."
    ),
    dns_sans=STRING_LIST("Additional DNS names (SANs) for the agent's certificate."),
    ip_sans=STRING_LIST("Additional IP addresses (SANs) for the agent's certificate."),
    authorization=obj(
        enabled=BOOL(
            "Makes this server accept auto-config requests from client agents."
        ),
        static=obj(
            allow_reuse=BOOL("", no_effect("an intro token can always be reused")),
            claim_mappings=STRING_MAP(
                "Maps JWT claims to the names used in `claim_assertions`."
            ),
            list_claim_mappings=STRING_MAP(
                "Maps list-valued JWT claims to the names used in `claim_assertions`."
            ),
            claim_assertions=STRING_LIST(
                "Filter expressions that the claims must match, such as `value.node "
                '== "${node}"`.'
            ),
            jwt_supported_algs=STRING_LIST("Signing algorithms accepted for the JWT."),
            bound_audiences=STRING_LIST(
                "Accepted audiences. The JWT's `aud` claim must match one of them."
            ),
            bound_issuer=STRING("Required value of the JWT's `iss` claim."),
            jwks_url=URL(
                "URL of the JSON Web Key Set (JWKS) used to verify JWT signatures."
            ),
            jwks_ca_cert=STRING(
                "PEM-encoded CA certificate used to verify the server at `jwks_url`."
            ),
            jwt_validation_pub_keys=STRING_LIST(
                "PEM-encoded public keys used to verify JWT signatures."
            ),
            oidc_discovery_url=URL(
                "Issuer URL from which the signing keys are found by OIDC discovery."
            ),
            oidc_discovery_ca_cert=STRING(
                "PEM-encoded CA certificate used to verify the server at "
                "`oidc_discovery_url`."
            ),
            expiration_leeway=STRING(
                "How long a JWT is still accepted after it expires, as a duration."
            ),
            not_before_leeway=STRING(
                "How long before its `nbf` time a JWT is accepted, as a duration."
            ),
            clock_skew_leeway=STRING(
                "Clock skew tolerated when validating a JWT's time claims, as a "
                "duration."
            ),
        ),
    ),
)
_LOG_STORE = obj(
    support=no_effect("the Raft log uses pyconsul's own storage format"),
    backend=STRING,
    disable_log_cache=BOOL,
    boltdb=obj(no_freelist_sync=BOOL),
    wal=obj(segment_size_mb=INT),
    verification=obj(enabled=BOOL, interval=STRING),
)
_INTERNAL = no_effect("Consul uses this key only for its own builds and tests")
_HTTP_TIMEOUT = DURATION(
    "", no_effect("HTTP timeouts are fixed and never end a blocking query")
)


def _gossip(*defaults: str) -> Obj:
    nodes, interval, probe, timeout, suspicion, retransmit = defaults
    return obj(
        gossip_nodes=INT(
            "Number of members that receive gossip messages in each round.",
            default=nodes,
            zero=UNSET,
        ),
        gossip_interval=DURATION(
            "Time between gossip rounds. A shorter interval spreads updates faster "
            "but sends more packets.",
            default=interval,
            zero=UNSET,
        ),
        probe_interval=DURATION(
            "Time between failure detection probes.", default=probe, zero=UNSET
        ),
        probe_timeout=DURATION(
            "How long to wait for a probe's acknowledgement before probing "
            "indirectly through other members.",
            default=timeout,
            zero=UNSET,
        ),
        suspicion_mult=INT(
            "Multiplier for how long an unresponsive member stays suspect before it "
            "is declared failed.",
            default=suspicion,
            zero=UNSET,
        ),
        retransmit_mult=INT(
            "Multiplier for the number of times that a gossip message is "
            "retransmitted.",
            default=retransmit,
            zero=UNSET,
        ),
    )


SCHEMA = obj(
    {"non_voting_server": "read_replica"},
    acl=obj(
        enabled=BOOL("Enables ACLs, so that each request is authorized by its token."),
        default_policy=STRING(
            "Whether to `allow` or `deny` a request that matches no ACL rule.",
            default="`allow`",
        ),
        down_policy=STRING(
            "What to do when no server is available to resolve a token: `allow` or "
            "`deny` the request, or use the cached permissions (`extend-cache`, "
            "`async-cache`).",
            default="`extend-cache`",
        ),
        token_ttl=STRING(
            "How long client agents cache a token's permissions, as a duration.",
            default="30s",
        ),
        policy_ttl=STRING(
            "An additional limit on how long client agents cache a token's "
            "permissions. It has an effect only if it is shorter than `token_ttl`.",
            default="`token_ttl`",
        ),
        role_ttl=STRING(
            "An additional limit on how long client agents cache a token's "
            "permissions. It has an effect only if it is shorter than `token_ttl`.",
            default="`token_ttl`",
        ),
        disabled_ttl=STRING("", no_effect("Consul no longer uses it")),
        msp_disable_bootstrap=BOOL("", ENTERPRISE_DEFAULT_ONLY),
        advice=obj(
            enabled=BOOL(
                "Records the permissions that tokens use, for least-privilege advice. "
                "Set it on every agent."
            ),
            max_names=INT(
                "Maximum number of resource names, such as KV keys, that the agent "
                "records for least-privilege advice. At the limit, the agent merges "
                "names into prefixes or discards new names. 100,000 names take up to "
                "25 MiB.",
                default="100000",
            ),
            shadow=STRING(
                "Name of a policy to try out without enforcing it. Servers test each "
                "newly recorded permission of a token against the policy, and log "
                "the requests that it would deny. In the name, `${accessor}` stands "
                "for the token's accessor ID."
            ),
        ),
        enable_key_list_policy=BOOL("Requires `list` permission to list KV keys."),
        enable_token_replication=BOOL(
            "In a secondary datacenter, replicates global tokens from "
            "`primary_datacenter` and enables local tokens and auth methods."
        ),
        enable_token_persistence=BOOL(
            "Stores agent tokens set through the API so that they survive a restart."
        ),
        first_tokens=ListOf(obj(name=STRING, secret=SECRET, rules=STRING))(
            "ACL tokens that the first leader of a new cluster creates. Each entry has "
            "the fields `name`, `secret` and `rules`. Each token gets a policy with "
            "the same name."
        ),
        tokens=obj(
            master=SECRET("Legacy name of `initial_management`."),
            initial_management=SECRET(
                "Secret of the bootstrap token: a management token that the first "
                "leader creates. If the token has been deleted, a later leader creates "
                "it again, unless `acl.first_tokens` is set."
            ),
            replication=SECRET(
                "Token used to replicate data from `primary_datacenter`."
            ),
            agent_master=SECRET("Legacy name of `agent_recovery`."),
            agent_recovery=SECRET(
                "Token that can manage this agent even when no server is available."
            ),
            default=SECRET("Token used for requests that do not provide one."),
            agent=SECRET("Token used for the agent's own requests to the servers."),
            config_file_service_registration=SECRET(
                "Token used to register the services and checks in configuration "
                "files, unless their definition sets its own token. Falls back to "
                "the `default` token."
            ),
            dns=SECRET(
                "Token used for DNS queries. Falls back to the `default` token."
            ),
            managed_service_provider=ListOf(obj(accessor_id=STRING, secret_id=SECRET))(
                "", ENTERPRISE
            ),
        ),
    ),
    acl_datacenter=STRING(
        "Legacy name of `primary_datacenter`. Setting it also enables ACLs."
    ),
    acl_default_policy=STRING("Legacy name of `acl.default_policy`."),
    acl_down_policy=STRING("Legacy name of `acl.down_policy`."),
    acl_ttl=STRING("Legacy name of `acl.token_ttl`."),
    acl_token=SECRET("Legacy name of `acl.tokens.default`."),
    acl_agent_token=SECRET("Legacy name of `acl.tokens.agent`."),
    acl_agent_master_token=SECRET("Legacy name of `acl.tokens.agent_recovery`."),
    acl_master_token=SECRET("Legacy name of `acl.tokens.initial_management`."),
    acl_replication_token=SECRET("Legacy name of `acl.tokens.replication`."),
    acl_enable_key_list_policy=BOOL("Legacy name of `acl.enable_key_list_policy`."),
    acl_enforce_version_8=BOOL("", no_effect("deprecated; the agent logs a warning")),
    enable_acl_replication=BOOL("Legacy name of `acl.enable_token_replication`."),
    addresses=obj(
        dns=STRING(
            "Bind addresses of the DNS server, separated by spaces.",
            default="`client_addr`",
        ),
        http=STRING(
            "Bind addresses of the HTTP API. Use `unix:///path` for a Unix socket.",
            default="`client_addr`",
        ),
        https=STRING("Bind addresses of the HTTPS API.", default="`client_addr`"),
        grpc=STRING(
            "Bind addresses of the gRPC server that configures Envoy proxies (xDS).",
            default="`client_addr`",
        ),
        grpc_tls=STRING(
            "Bind addresses of the gRPC server on `ports.grpc_tls`.",
            default="`client_addr`",
        ),
    ),
    advertise_addr=STRING(
        "Address that other agents use to reach this agent.",
        default="`bind_addr`, or auto-detected",
    ),
    advertise_addr_wan=STRING(
        "Address that agents in other datacenters use to reach this agent.",
        default="`advertise_addr`",
    ),
    advertise_addr_ipv4=STRING("IPv4 address to advertise on a dual-stack host."),
    advertise_addr_ipv6=STRING("IPv6 address to advertise on a dual-stack host."),
    advertise_addr_wan_ipv4=STRING("IPv4 address to advertise to other datacenters."),
    advertise_addr_wan_ipv6=STRING("IPv6 address to advertise to other datacenters."),
    advertise_reconnect_timeout=DURATION(
        "How long other agents keep this client agent in their member lists after it "
        "fails. With 0, they use their own `reconnect_timeout`."
    ),
    ae_interval=DURATION("", _INTERNAL),
    alt_domain=STRING("Additional domain that the DNS interface serves."),
    areas=ListOf(obj(peer_datacenter=STRING, retry_join=JOIN_LIST, use_tls=BOOL))(
        "[Network areas](../how-to/operate/network-areas.md), which must be the same "
        "on all servers. Each has a `peer_datacenter`, and optionally `retry_join` "
        "(its servers) and `use_tls` (default: `verify_incoming`)."
    ),
    audit=AUDIT,
    auto_config=_AUTO_CONFIG,
    auto_encrypt=obj(
        allow_tls=BOOL(
            "Makes this server sign certificates for client agents and accept "
            "connections that present them."
        ),
        tls=BOOL(
            "Makes this client agent request its TLS certificate from the "
            "servers in `retry_join`."
        ),
        dns_san=STRING_LIST(
            "Additional DNS names (SANs) for the auto-encrypt certificate."
        ),
        ip_san=STRING_LIST(
            "Additional IP addresses (SANs) for the auto-encrypt certificate."
        ),
    ),
    auto_reload_config=BOOL(
        "Reloads the configuration when a configuration file changes."
    ),
    autopilot=obj(
        cleanup_dead_servers=BOOL(
            "Removes failed servers from the Raft configuration once they have been "
            "replaced."
        ),
        disable_upgrade_migration=BOOL(
            "Turns off upgrade migration. Autopilot then promotes new servers to "
            "voters regardless of their version, and never demotes older servers."
        ),
        last_contact_threshold=DURATION(
            "Maximum time without contact with the leader before a server is "
            "considered unhealthy."
        ),
        max_trailing_logs=INT(
            "Maximum number of log entries that a server can trail the leader by "
            "before it is considered unhealthy."
        ),
        min_quorum=INT(
            "Minimum number of servers to keep in the Raft configuration when "
            "removing failed servers."
        ),
        redundancy_zone_tag=STRING(
            "The `node_meta` key that holds a server's redundancy zone. Each zone has "
            "one voter."
        ),
        server_stabilization_time=DURATION(
            "How long a new server must be healthy before it becomes a voter."
        ),
        upgrade_version_tag=STRING(
            "The `node_meta` key that holds a server's version for upgrade "
            "migration. Autopilot uses that version instead of pyconsul's version."
        ),
    ),
    bind_addr=STRING("IP address that gossip and server RPC bind to."),
    bootstrap=BOOL(
        "Lets this server elect itself leader. Use it on only one server of a "
        "new cluster."
    ),
    bootstrap_expect=INT(
        "Number of servers to wait for before bootstrapping the cluster."
    ),
    build_date=STRING("", _INTERNAL),
    ca_file=_CA_FILE,
    ca_path=_CA_PATH,
    cache=obj(
        entry_fetch_rate=RATE(
            "Rate limit for refreshing one agent cache entry from the servers."
        ),
        entry_fetch_max_burst=INT(
            "Burst size, in requests, for `cache.entry_fetch_rate`."
        ),
    ),
    cert_file=_CERT_FILE,
    check=CHECK(
        "A health check definition. Each configuration file can contain one `check` "
        "block."
    ),
    checks=ListOf(CHECK)(
        "Health check definitions. A check belongs to the node unless it sets "
        "`service_id`."
    ),
    check_deregister_interval_min=DURATION("", _INTERNAL),
    check_reap_interval=DURATION("", _INTERNAL),
    check_output_max_size=BYTES(
        "Maximum size of a check's output. Longer output is truncated."
    ),
    check_update_interval=DURATION(
        "How long to delay syncing a check's new output when its status is "
        "unchanged. A longer interval causes fewer writes; 0 syncs immediately."
    ),
    client_addr=STRING(
        "Bind addresses of the client interfaces (HTTP, HTTPS, DNS and gRPC), "
        "separated by spaces.",
        default="127.0.0.1",
    ),
    cloud=ANY("", no_effect("linking to HCP is not supported")),
    config_entries=obj(
        bootstrap=ListOf(ANY)(
            "Config entries that a new leader creates if they do not exist."
        )
    ),
    connect=obj(
        enabled=BOOL(
            "Enables the service mesh CA, which issues certificates for services and "
            "agents. If you do not set the key, no CA is created while any server in "
            "the datacenter runs Consul 1.10 or earlier.",
            default="true",
        ),
        ca_provider=STRING(
            'CA provider that holds the root key: "consul" (built-in) or "vault".',
            default='"consul"',
            zero=UNSET,
        ),
        ca_config=ANY_WITH_SECRETS(
            "Initial CA configuration of a new cluster. To change it afterwards, use "
            "`PUT /v1/connect/ca/configuration`."
        ),
        enable_mesh_gateway_wan_federation=BOOL(
            "Makes a server reach other datacenters only "
            "[through mesh gateways](../how-to/operate/wan-gateways.md)."
        ),
        enable_serverless_plugin=BOOL("", no_effect("Consul no longer uses it")),
        test_ca_leaf_root_change_spread=STRING("", MESH),
        virtual_ip_cidr_v4=STRING(
            "Range of virtual IPs. Use the same value on all servers.",
            default='"240.0.0.0/4"',
        ),
        virtual_ip_cidr_v6=STRING(
            "Replaces that range if `bind_addr` is an IPv6 address. Consul's default "
            "is `2000::/3`."
        ),
    ),
    data_dir=STRING(
        "Directory in which the agent stores its state. Required except with `-dev`."
    ),
    datacenter=STRING("Name of the agent's datacenter."),
    default_intention_policy=STRING(
        "Whether to `allow` or `deny` service mesh connections that match no "
        "intention. Use the same value on all agents.",
        default="`acl.default_policy`; `allow` without ACLs",
    ),
    default_query_time=DURATION(
        "How long a blocking query waits if it has no `wait` parameter."
    ),
    disable_anonymous_signature=BOOL("", no_effect("pyconsul sends no usage data")),
    disable_coordinates=BOOL(
        "Disables network coordinates, which `rtt` and `?near` depend on."
    ),
    disable_host_node_id=BOOL(
        "Generates a random node ID instead of deriving it from the host."
    ),
    disable_http_unprintable_char_filter=BOOL(
        "Accepts URL paths with control characters, so that KV keys that contain "
        "them can be accessed.",
        default="false",
    ),
    disable_keyring_file=BOOL(
        "Keeps gossip encryption keys only in memory, without writing a keyring file."
    ),
    disable_kv_key_validation=BOOL(
        "", no_effect("KV keys can always start or end with a space")
    ),
    disable_remote_exec=BOOL("Ignores remote execution requests from `pyconsul exec`."),
    disable_update_check=BOOL("", no_effect("pyconsul never checks for updates")),
    discard_check_output=BOOL(
        "Discards the output of health checks, to avoid writes when it changes often."
    ),
    discovery_max_stale=DURATION(
        "Lets any server serve catalog and health reads if its data lags behind the "
        "leader by at most this duration. With 0, only the leader serves those reads."
    ),
    dns_config=obj(
        allow_stale=BOOL(
            "Lets any server serve DNS queries. If false, only the leader does."
        ),
        a_record_limit=INT(
            "Maximum number of addresses in a DNS response. 0 means no limit."
        ),
        cache_max_age=DURATION(
            "Maximum age of a cached result with `use_cache`. 0 means no limit."
        ),
        disable_compression=BOOL("Disables name compression in DNS responses."),
        enable_additional_node_meta_txt=BOOL(
            "Adds node metadata to DNS responses as TXT records."
        ),
        enable_qname_minimisation=BOOL(
            "Returns NODATA instead of NXDOMAIN for partial names such as "
            "`service.consul`, as "
            "[QNAME minimisation](../how-to/use/dns.md#qname-minimisation) "
            "requires."
        ),
        enable_truncate=BOOL(
            "Sets the truncated (TC) flag on incomplete UDP responses, so that "
            "clients retry over TCP."
        ),
        enable_weights=BOOL(
            "Orders the A, AAAA and SRV records of a service or prepared query by the "
            "[weights](../how-to/use/dns.md#weighted-dns) of its instances."
        ),
        max_stale=DURATION(
            "Maximum time by which a server's result for a DNS query can lag behind "
            "the leader. If a result lags by more than this time, the agent repeats "
            "the query on the leader."
        ),
        node_ttl=DURATION("TTL of the records for node lookups."),
        only_passing=BOOL(
            "Excludes instances with warning checks as well as those with "
            "critical checks."
        ),
        prefer_namespace=BOOL("", ENTERPRISE),
        recursor_strategy=STRING(
            "Order in which `recursors` are tried: `sequential` or `random`."
        ),
        recursor_timeout=DURATION(
            "Timeout for a query to one of the `recursors`.", zero=UNSET
        ),
        service_ttl=STRING_MAP(
            "TTL of the records for service lookups. Maps a service name, "
            "`prefix*` or `*` to a duration."
        ),
        soa=obj(
            refresh=SECONDS("Refresh interval in the SOA record.", default="3600"),
            retry=SECONDS("Retry interval in the SOA record.", default="600"),
            expire=SECONDS("Expiry time in the SOA record.", default="86400"),
            min_ttl=SECONDS(
                "Minimum TTL in the SOA record, which controls negative caching.",
                default="0",
            ),
        ),
        udp_answer_limit=INT(
            "Maximum number of records in a UDP response to a client without EDNS."
        ),
        use_cache=BOOL(
            "Makes a client agent serve DNS queries from its cache, which it "
            "updates in the background."
        ),
    ),
    domain=STRING("Domain that the DNS interface serves."),
    enable_agent_tls_for_checks=BOOL(
        "Makes HTTPS checks use the agent's TLS certificate and CA.", default="false"
    ),
    enable_central_service_config=BOOL(
        "Merges the defaults from config entries into proxy registrations. Values in "
        "the registration take precedence.",
        default="true",
    ),
    enable_debug=BOOL("Serves profiling endpoints under `/debug/pprof`."),
    enable_local_script_checks=BOOL(
        "Enables script checks that are defined in configuration files."
    ),
    enable_script_checks=BOOL(
        "Enables script checks from configuration files and from the HTTP API. Any "
        "caller that can register a check can then run programs on the host."
    ),
    enable_syslog=BOOL("Sends logs to syslog in addition to the console."),
    enable_xds_load_balancing=BOOL("", GRPC),
    encrypt=SECRET(
        "Gossip encryption key, in base64. Generate one with `pyconsul keygen`."
    ),
    encrypt_verify_incoming=BOOL("Drops unencrypted incoming gossip."),
    encrypt_verify_outgoing=BOOL(
        "Encrypts outgoing gossip. Set it to false while enabling encryption on "
        "a running cluster."
    ),
    experiments=STRING_LIST("", no_effect("pyconsul has no experimental features")),
    feature_gates=obj(
        bootstrap=MapOf(BOOL)("", KeySupport(NOT_IMPLEMENTED, "feature gates"))
    ),
    federation_state_anti_entropy_sync_interval=DURATION(
        "Minimum time between two updates of this datacenter's mesh gateways in the "
        "primary datacenter."
    ),
    gossip_lan=_gossip("3", "200ms", "1s", "500ms", "4", "4"),
    gossip_wan=_gossip("4", "500ms", "5s", "3s", "6", "4"),
    http_config=obj(
        block_endpoints=STRING_LIST(
            "URL path prefixes to block with HTTP 403. The web UI also denies the "
            "pages and forms that need these endpoints."
        ),
        allow_write_http_from=STRING_LIST(
            "Networks (CIDR) from which write requests are allowed. Writes from "
            "other addresses get HTTP 403."
        ),
        response_headers=STRING_MAP("Headers added to every HTTP response."),
        use_cache=BOOL("Serves requests with `?cached` from the agent cache."),
        max_header_bytes=BYTES(
            "Maximum size of a request line and its headers. 0 means 1 MiB."
        ),
        idle_timeout=_HTTP_TIMEOUT,
        read_header_timeout=_HTTP_TIMEOUT,
        read_timeout=_HTTP_TIMEOUT,
        write_timeout=_HTTP_TIMEOUT,
    ),
    keep_leases=BOOL(
        "Lets a session with a TTL and no checks run until it expires, even if its "
        "agent leaves or autopilot removes its server. Set it on all servers."
    ),
    key_file=_KEY_FILE,
    leave_on_terminate=BOOL(
        "Leaves the cluster gracefully on SIGTERM.",
        default="true on clients, false on servers",
    ),
    license_path=STRING("", ENTERPRISE),
    limits=obj(
        grpc_max_conns_per_client=INT(
            "Maximum number of gRPC connections from one IP address that have had no "
            "authorized stream. With 0, it is 1024."
        ),
        http_max_request_body_size=INT("", ENTERPRISE),
        http_max_conns_per_client=INT(
            "Maximum number of concurrent HTTP connections from one IP address. "
            "Additional connections get HTTP 429."
        ),
        https_handshake_timeout=DURATION(
            "Timeout for the TLS handshake of an HTTPS connection.", zero=UNSET
        ),
        rpc_handshake_timeout=DURATION(
            "How long a server waits for a new connection on the RPC port to send the "
            "initial bytes that select its protocol.",
            zero=NO_LIMIT,
        ),
        rpc_client_timeout=DURATION(
            "How long to wait for a server's response to an RPC. The default restarts "
            "while a response is arriving, and a configured value is a total.",
            zero=NO_LIMIT,
        ),
        rpc_max_burst=INT("Burst size, in requests, for `rpc_rate`.", zero=UNSET),
        rpc_max_conns_per_client=INT(
            "Maximum number of concurrent RPC connections from one IP address."
        ),
        rpc_max_header_bytes=INT(
            "", KeySupport(NOT_IMPLEMENTED, "a separate limit for RPC headers")
        ),
        rpc_rate=RATE(
            "Rate limit for a client agent's RPCs to the servers. Requests over "
            "the limit get HTTP 429. -1 means no limit.",
            zero=UNSET,
        ),
        kv_max_value_size=BYTES(
            "Maximum size of a KV value. Larger values get HTTP 413."
        ),
        txn_max_req_len=BYTES(
            "Maximum size of a transaction request. Larger requests get HTTP 413."
        ),
        peering_import_bytes=BYTES(
            "Estimated memory that a server allows for the services of one cluster "
            "peer, about 3 KiB for a small instance. Set it on every server."
        ),
        request_limits=obj(
            mode=STRING(
                "Server rate limiting mode: `enforcing` rejects requests over the "
                "limits, `permissive` only logs them, and `disabled` turns the "
                "limits off.",
                default="disabled",
                zero=UNSET,
            ),
            read_rate=RATE(
                "Rate limit for the reads that a server handles. -1 means no limit.",
                default="-1",
            ),
            write_rate=RATE(
                "Rate limit for the writes that a server handles. -1 means no limit.",
                default="-1",
            ),
        ),
    ),
    locality=obj(
        region=STRING(
            "The node's region, which the catalog reports as its `Locality`."
        ),
        zone=STRING("The node's zone, which the catalog reports as its `Locality`."),
    ),
    log_file=STRING(
        "File to which the agent writes logs in addition to the console. If the path "
        "is a directory, log files with timestamped names are created in it."
    ),
    log_json=BOOL("Writes logs in JSON format."),
    log_level=STRING(
        "Log level: `TRACE`, `DEBUG`, `INFO`, `WARN` or `ERROR`.", zero=UNSET
    ),
    log_rotate_bytes=BYTES("Size at which the log file is rotated. 0 means no limit."),
    log_rotate_duration=DURATION(
        "Age at which the log file is rotated.", default="24h0m0s", zero=UNSET
    ),
    log_rotate_max_files=INT(
        "Number of rotated log files to keep. 0 keeps all, and -1 keeps none."
    ),
    max_query_time=DURATION("Maximum `wait` time of a blocking query."),
    node_id=STRING(
        "Unique ID of the node, as a UUID.", default="generated at first start"
    ),
    node_meta=STRING_MAP("Node metadata, up to 64 key/value pairs."),
    node_name=STRING(
        "Name of the node. It must be unique in the cluster.", default="the host name"
    ),
    partition=STRING("", ENTERPRISE_DEFAULT_ONLY),
    peering=obj(
        enabled=BOOL(
            "Whether a server takes part in "
            "[cluster peering](../how-to/operate/peering.md), which also needs "
            "`ports.grpc_tls`."
        ),
        test_allow_peer_registrations=BOOL("", _INTERNAL),
    ),
    performance=obj(
        leave_drain_time=DURATION(
            "How long a server keeps running after it leaves the cluster, so that "
            "agents can move to other servers."
        ),
        raft_multiplier=INT(
            "Multiplier from 1 to 10 for the Raft election timers. A larger value "
            "keeps leadership stable on slow machines but delays the replacement of "
            "a failed leader."
        ),
        raft_realtime_priority=BOOL(
            "Runs the thread that writes the Raft log with real-time priority, if the "
            "system permits it. Consul does not have this key."
        ),
        rpc_hold_timeout=DURATION("How long an RPC waits for a leader to be elected."),
        enable_xds_load_balancing=BOOL(
            "Spreads [agentless proxies](../how-to/mesh/agentless.md) among the "
            "servers. Disable it if a load balancer does that."
        ),
        grpc_keepalive_interval=STRING("", GRPC),
        grpc_keepalive_timeout=STRING("", GRPC),
    ),
    pid_file=STRING("File in which the agent stores its PID while it runs."),
    ports=obj(
        dns=PORT("Port of the DNS server (UDP and TCP). -1 disables it."),
        expose_max_port=PORT(
            "Last port of the range used to expose health check paths through a proxy."
        ),
        expose_min_port=PORT(
            "First port of the range used to expose health check paths through a proxy."
        ),
        grpc=PORT(
            "Port of the gRPC server for Envoy (xDS). -1 disables it, and `-dev` sets "
            "it to 8502. This port [can use TLS](../how-to/secure/tls.md#tls-for-grpc) "
            "if HTTPS is enabled and `ports.grpc_tls` is disabled."
        ),
        grpc_tls=PORT(
            "Port of the TLS-only gRPC server for Envoy (xDS) and, on servers, for "
            "[dataplanes](../how-to/mesh/agentless.md) and "
            "[cluster peers](../how-to/operate/peering.md). -1 disables it."
        ),
        http=PORT("Port of the HTTP API. -1 disables it."),
        https=PORT("Port of the HTTPS API. -1 disables it."),
        proxy_max_port=INT("", no_effect("Consul does not use it either")),
        proxy_min_port=INT("", no_effect("Consul does not use it either")),
        serf_lan=PORT("Port for LAN gossip (UDP and TCP)."),
        serf_wan=PORT(
            "Port for WAN gossip between the servers of different datacenters. "
            "-1 disables it."
        ),
        server=PORT("Port for server RPC and Raft."),
        sidecar_max_port=PORT(
            "Last port of the range assigned to sidecar proxies that set no port."
        ),
        sidecar_min_port=PORT(
            "First port of the range assigned to sidecar proxies that set no port."
        ),
    ),
    primary_datacenter=STRING(
        "Datacenter that is authoritative for config entries, ACLs and the root CA."
    ),
    primary_gateways=JOIN_LIST(
        "Addresses of the primary datacenter's mesh gateways, for the servers of a "
        "secondary. The syntax is that of `retry_join`, and the default port is 8443."
    ),
    primary_gateways_interval=DURATION(
        "Time between lookups of the cloud auto-join entries in `primary_gateways`."
    ),
    protocol=INT("", no_effect("gossip always supports protocol versions 2 and 3")),
    raft_boltdb=obj(
        {"nofreelistsync": "NoFreelistSync"}, _LOG_STORE.support, NoFreelistSync=BOOL
    ),
    raft_logstore=_LOG_STORE,
    raft_prevote_disabled=BOOL(
        "", no_effect("pre-vote is always used with servers that support it")
    ),
    raft_protocol=INT("Raft protocol version. Only 3 is supported.", default="3"),
    raft_snapshot_interval=DURATION(
        "How often a server checks whether to take a Raft snapshot."
    ),
    raft_snapshot_threshold=INT(
        "Number of new log entries after which a server takes a snapshot.", zero=UNSET
    ),
    raft_trailing_logs=INT(
        "Number of log entries kept after a snapshot so that slow followers can "
        "catch up."
    ),
    read_replica=BOOL(
        "Makes this server a read replica, which serves reads and never votes."
    ),
    reconnect_timeout=DURATION(
        "How long a failed member stays in the LAN pool before it is removed. "
        "The agent warns about less than 8h.",
        zero=UNSET,
    ),
    reconnect_timeout_wan=DURATION(
        "How long a failed member stays in the WAN pool before it is removed. The "
        "agent warns about less than 8h.",
        zero=UNSET,
    ),
    recursors=ListOf(STRING("", zero=UNSET))(
        "Upstream DNS servers that resolve names outside the Consul domain."
    ),
    rejoin_after_leave=BOOL(
        "Rejoins the cluster at startup even after a graceful leave."
    ),
    reporting=ANY("", ENTERPRISE),
    remote_exec_commands=ListOf(COMMAND)(
        'The only commands that `pyconsul exec` can run, such as `[["uname", "-r"]]`. '
        "They run without a shell. If the key is unset, any command is allowed."
    ),
    retry_interval=DURATION("Time between `retry_join` attempts."),
    retry_interval_wan=DURATION("Time between `retry_join_wan` attempts."),
    retry_join=JOIN_LIST(
        "Addresses of agents to join, retried until one succeeds. Use "
        "`provider=...` for cloud auto-join."
    ),
    retry_join_wan=JOIN_LIST(
        "Addresses of servers in other datacenters to join, retried until one succeeds."
    ),
    retry_max=INT(
        "Maximum number of `retry_interval` periods in which the agent tries "
        "`retry_join` before it exits. 0 retries indefinitely."
    ),
    retry_max_wan=INT(
        "Maximum number of `retry_interval_wan` periods in which the agent tries "
        "`retry_join_wan` before it exits. 0 retries indefinitely."
    ),
    revision=STRING("", _INTERNAL),
    rpc=obj(
        support=no_effect("servers always accept subscriptions"),
        enable_streaming=BOOL,
    ),
    segment=STRING("Network segment that this client agent joins."),
    segment_limit=INT("", _INTERNAL),
    segment_name_limit=INT("", _INTERNAL),
    segments=ListOf(
        obj(advertise=STRING, bind=STRING, name=STRING, port=INT, rpc_listener=BOOL)
    )(
        "Network segments, which must be the same on all servers. Each has a `name` "
        "and a `port`, and optionally `bind`, `advertise` and `rpc_listener` (also "
        "serve RPC on `bind`)."
    ),
    serf_lan=STRING("Bind address for LAN gossip.", default="`bind_addr`"),
    serf_lan_allowed_cidrs=STRING_LIST(
        "Networks (CIDR) from which LAN gossip is accepted. An empty list allows all."
    ),
    serf_wan=STRING("Bind address for WAN gossip.", default="`bind_addr`"),
    serf_wan_allowed_cidrs=STRING_LIST(
        "Networks (CIDR) from which WAN gossip is accepted. An empty list allows all."
    ),
    server=BOOL("Runs the agent as a server instead of a client."),
    server_name=STRING(
        "Host name that a health check expects in the TLS certificate of its target, "
        "if the check does not set `tls_server_name`. Applies with "
        "`enable_agent_tls_for_checks`."
    ),
    server_rejoin_age_max=DURATION(
        "A server that has been offline for longer than this refuses to start. "
        "The minimum is 6h."
    ),
    service=SERVICE(
        "A service definition. Each configuration file can contain one `service` block."
    ),
    services=ListOf(SERVICE)(
        "Definitions of the services to register with this agent."
    ),
    session_ttl_min=DURATION("Minimum TTL of a session.", zero=UNSET),
    skip_leave_on_interrupt=BOOL(
        "Stops on SIGINT without leaving the cluster.",
        default="false on clients, true on servers",
    ),
    snapshot_agent=ANY(
        "",
        no_effect(
            "accepted so that a configuration directory can be shared with the "
            "snapshot agent"
        ),
    ),
    start_join=JOIN_LIST(
        "Deprecated form of `retry_join`. The agent makes the first attempt before it "
        "serves requests."
    ),
    start_join_wan=JOIN_LIST(
        "Deprecated form of `retry_join_wan`. The agent makes the first attempt before "
        "it serves requests."
    ),
    sync_coordinate_interval_min=DURATION("", _INTERNAL),
    sync_coordinate_rate_target=RATE("", _INTERNAL),
    syslog_facility=STRING("Syslog facility used with `enable_syslog`."),
    tagged_addresses=STRING_MAP("Additional addresses of the node, keyed by tag."),
    telemetry=_TELEMETRY,
    tls=_TLS,
    tls_cipher_suites=_CIPHERS,
    tls_min_version=_MIN_VERSION,
    tls_prefer_server_cipher_suites=BOOL(
        "", no_effect("deprecated; the TLS library chooses the order")
    ),
    token_dirs=STRING(
        "", KeySupport(NOT_IMPLEMENTED, "directories for Vault credential files")
    ),
    translate_wan_addrs=BOOL(
        "In queries for another datacenter, returns the `wan` tagged address of each "
        "node or service instead of its local address."
    ),
    ui=BOOL("Legacy name of `ui_config.enabled`."),
    ui_config=_UI,
    ui_content_path=STRING("Legacy name of `ui_config.content_path`."),
    ui_dir=STRING("Legacy name of `ui_config.dir`."),
    unix_sockets=obj(
        group=STRING("Group that owns the HTTP Unix sockets, as a name or GID."),
        mode=STRING('File mode of the HTTP Unix sockets, such as `"0770"`.'),
        user=STRING("User that owns the HTTP Unix sockets, as a name or UID."),
    ),
    use_streaming_backend=BOOL(
        "Lets a client agent keep a local copy of a service's instances, which the "
        "servers update by streaming. The agent uses the copy for DNS queries and "
        "for blocking, cached and stale health queries."
    ),
    verify_incoming=_VERIFY_INCOMING,
    verify_incoming_https=_VERIFY_HTTPS,
    verify_incoming_rpc=_VERIFY_RPC,
    verify_outgoing=_VERIFY_OUTGOING,
    verify_server_hostname=_VERIFY_NAMES,
    version=STRING(
        "Consul version that the agent reports in the HTTP API, gossip tags and node "
        "metadata. It does not change which features are available."
    ),
    version_metadata=STRING("", _INTERNAL),
    version_prerelease=STRING("", _INTERNAL),
    watches=ListOf(Opaque(has_secrets=True, secrecy=WATCH_SECRECY))(
        "Watches, which run a program or call a URL when data changes."
    ),
    xds=obj(support=GRPC, update_max_per_second=RATE),
)
