"""The keys a configuration file may have: type, effect, and whether it works.

``SCHEMA`` is the tree of Consul's keys; ``decode.py`` walks a file along it, and
``key_table.py`` makes the page of all keys from it. A key whose row says nothing
belongs to a feature that is not there.
"""

from __future__ import annotations

from pyconsul.config.key_types import (
    ANY,
    BYTES,
    DURATION,
    ENTERPRISE,
    GRPC,
    LS,
    MESH,
    MS,
    PORT,
    RATE,
    SECONDS,
    UI,
    B,
    I,
    ListOf,
    Obj,
    S,
    Spec,
    idle,
    obj,
)
from pyconsul.config.schema_services import CHECK, SERVICE

_NOT_SENT = idle("not sent there")
_TELEMETRY = Obj(
    {
        **{
            f"circonus_{name}": S("", _NOT_SENT)
            for name in (
                *("api_app", "api_token", "api_url", "broker_id", "broker_select_tag"),
                *("check_display_name", "check_force_metric_activation", "check_id"),
                *("check_instance_id", "check_search_tag", "check_tags"),
                *("submission_interval", "submission_url"),
            )
        },
        "disable_compat_1.9": B("", idle("the names of before 1.9 are never sent")),
        "disable_hostname": B(
            "Leaves the host's name out of the names of gauges.", default="false"
        ),
        "dogstatsd_addr": S("Where metrics go by UDP, with tags: `host:port`."),
        "dogstatsd_tags": LS("Tags of what `dogstatsd_addr` gets: `name:value`."),
        "enable_host_metrics": B("Measures the machine, too.", default="false"),
        "filter_default": B(
            "Whether metrics that no filter names are kept.", default="true"
        ),
        "metrics_prefix": S("First part of every metric's name.", default="consul"),
        "prefix_filter": LS("Names kept (`+consul.raft`) or dropped (`-consul.http`)."),
        "prometheus_retention_time": DURATION(
            "How long Prometheus is shown a series without news; 0: it is shown none.",
            default="0s",
        ),
        "retry_failed_connection": B("", idle("sinks are always tried again")),
        "statsd_address": S("Where metrics go by UDP: `host:port`."),
        "statsite_address": S("Where metrics go by TCP: `host:port`."),
    },
    {},
)
_CA_FILE = S(
    "Certificates that are trusted: of servers and of who comes, and of HTTPS checks "
    "with `enable_agent_tls_for_checks`."
)
_CA_PATH = S("A folder of such certificates.")
_CERT_FILE = S(
    "The certificate shown by HTTPS, among agents, and by HTTPS checks with "
    "`enable_agent_tls_for_checks`."
)
_KEY_FILE = S("The private key of `cert_file`.")
_MIN_VERSION = S(
    "The oldest TLS taken: `tls12` or `tls13`; older ones are never spoken, and "
    "`tls10` and `tls11` mean `tls12`.",
    default="tls12",
)
_CIPHERS = S(
    "What TLS 1.2 may use: Consul's names with commas between. Those without forward "
    "secrecy are refused."
)
_VERIFY_HTTPS = B(
    "Whether HTTPS is for those alone who show a certificate of `ca_file`.",
    default="false",
)
_VERIFY_RPC = B(
    "Whether the RPC port is for those alone who use TLS and show a certificate of "
    "`ca_file`. Set `verify_outgoing` on every agent first.",
    default="false",
)
_VERIFY_INCOMING = B(
    "Sets `verify_incoming_https` and `verify_incoming_rpc`.", default="false"
)
_VERIFY_OUTGOING = B(
    "Whether this agent asks servers by TLS alone, of a certificate of `ca_file`.",
    default="false",
)
_VERIFY_NAMES = B(
    "Whether servers asked have to have `server.DATACENTER.DOMAIN` in their "
    "certificates; sets `verify_outgoing`. With `verify_incoming_rpc` Raft is for "
    "such servers alone, too.",
    default="false",
)


def _instead(listener: str) -> dict[str, Spec]:
    return {
        name: S(f"Instead of `{name}`, for {listener}.")
        for name in (
            *("ca_file", "ca_path", "cert_file", "key_file"),
            *("tls_min_version", "tls_cipher_suites"),
        )
    }


_TLS_PART = obj(
    ca_file=_CA_FILE,
    ca_path=_CA_PATH,
    cert_file=_CERT_FILE,
    key_file=_KEY_FILE,
    tls_min_version=_MIN_VERSION,
    tls_cipher_suites=_CIPHERS,
    verify_incoming=_VERIFY_INCOMING,
    verify_outgoing=_VERIFY_OUTGOING,
    verify_server_hostname=_VERIFY_NAMES,
)
_TLS = obj(
    defaults=_TLS_PART,
    internal_rpc=Obj(
        {
            **_instead("the RPC port"),
            "verify_incoming": _VERIFY_RPC,
            "verify_outgoing": _VERIFY_OUTGOING,
            "verify_server_hostname": _VERIFY_NAMES,
        },
        {},
    ),
    https=Obj(
        {
            **_instead("HTTPS"),
            "verify_incoming": _VERIFY_HTTPS,
            "verify_outgoing": B("", idle("HTTPS only answers")),
            "verify_server_hostname": B("", idle("HTTPS only answers")),
        },
        {},
    ),
    grpc=Obj(
        {
            **_instead("the gRPC ports"),
            "verify_incoming": B(
                "Whether Envoys have to show a certificate of `ca_file`.",
                default="false",
            ),
            "verify_outgoing": B("", idle("the gRPC ports only answer")),
            "verify_server_hostname": B("", idle("the gRPC ports only answer")),
            "use_auto_cert": B(
                "", idle("a certificate of the servers is used without a `cert_file`")
            ),
        },
        {},
    ),
)
_UI = obj(
    enabled=B("Serves the web UI.", default="false; true with `-dev`"),
    dir=S("A folder of files served in place of the web UI."),
    content_path=S("Path of the web UI.", default="/ui/"),
    metrics_provider=S("", UI),
    metrics_provider_files=LS("", UI),
    metrics_provider_options_json=S("", UI),
    metrics_proxy=obj(
        fate=UI,
        base_url=S,
        add_headers=ListOf(obj(name=S, value=S)),
        path_allowlist=LS,
    ),
    dashboard_url_templates=MS("", UI),
)
_AUTO_CONFIG = obj(
    enabled=B("Asks servers for the settings that a new client agent needs."),
    intro_token=S("The JWT that introduces it; else `CONSUL_INTRO_TOKEN`."),
    intro_token_file=S("The file with that JWT."),
    server_addresses=LS("Whom to ask, at the port for RPC."),
    dns_sans=LS("Further names in the agent's certificate."),
    ip_sans=LS("Further addresses in the agent's certificate."),
    authorization=obj(
        enabled=B("Tells new client agents their settings."),
        static=obj(
            allow_reuse=B("", idle("a token may introduce an agent again")),
            claim_mappings=MS("Names for claims, by claim."),
            list_claim_mappings=MS("Names for claims that are lists, by claim."),
            claim_assertions=LS(
                'Filters that claims have to pass, such as `value.node == "${node}"`.'
            ),
            jwt_supported_algs=LS("Algorithms that tokens may be signed with."),
            bound_audiences=LS("Tokens have to be for one of these."),
            bound_issuer=S("Tokens have to be of this issuer."),
            jwks_url=S("Where the issuer's keys are."),
            jwks_ca_cert=S("PEM of the authority of that server."),
            jwt_validation_pub_keys=LS("The issuer's keys, as PEM."),
            oidc_discovery_url=S("The issuer's URL, where it tells of its keys."),
            oidc_discovery_ca_cert=S("PEM of the authority of that server."),
            expiration_leeway=S("How long tokens hold beyond their end."),
            not_before_leeway=S("How long tokens hold before their time."),
            clock_skew_leeway=S("How far clocks may differ."),
        ),
    ),
)
_LOG_STORE = obj(
    fate=idle("the log has a form of its own"),
    backend=S,
    disable_log_cache=B,
    boltdb=obj(no_freelist_sync=B),
    wal=obj(segment_size_mb=I),
    verification=obj(enabled=B, interval=S),
)


def _gossip(*defaults: str) -> Obj:
    nodes, interval, probe, timeout, suspicion, retransmit = defaults
    return obj(
        gossip_nodes=I("Members that news is sent to in a round.", default=nodes),
        gossip_interval=DURATION(
            "Time between rounds; a shorter one spreads news faster, by more packets.",
            default=interval,
        ),
        probe_interval=DURATION(
            "Time between two probes of other members.", default=probe
        ),
        probe_timeout=DURATION(
            "How long a probe's answer may take before others probe, too.",
            default=timeout,
        ),
        suspicion_mult=I(
            "How patient others are with a silent member before it has failed.",
            default=suspicion,
        ),
        retransmit_mult=I("How often news is passed on.", default=retransmit),
    )


SCHEMA = obj(
    {"non_voting_server": "read_replica"},
    acl=obj(
        enabled=B("Requests need tokens with the right for what they do."),
        default_policy=S(
            "`allow` or `deny`: what no rule is about.", default="`allow`"
        ),
        down_policy=S(
            "Where no server answers: `allow`, `deny`, or `extend-cache` and "
            "`async-cache`: what was known.",
            default="`extend-cache`",
        ),
        token_ttl=S("How long clients keep the rights of a token.", default="30s"),
        policy_ttl=S("", idle("`token_ttl` is for all that a token has")),
        role_ttl=S("", idle("`token_ttl` is for all that a token has")),
        enable_key_list_policy=B("Listing keys needs the level `list`."),
        enable_token_replication=B(
            "Outside `primary_datacenter`: copies its global tokens, and allows local "
            "tokens and auth methods."
        ),
        enable_token_persistence=B("Tokens set by the API outlive a restart."),
        first_tokens=ListOf(obj(name=S, secret=S, rules=S))(
            "Tokens that the first leader makes, each with a policy of that name."
        ),
        tokens=obj(
            master=S("Old name of `initial_management`."),
            initial_management=S(
                "A token with every right, which the first leader makes."
            ),
            replication=S("Sent with what is copied from `primary_datacenter`."),
            agent_master=S("Old name of `agent_recovery`."),
            agent_recovery=S("Steers this agent also while no server answers."),
            default=S("Sent with requests that bring no token."),
            agent=S("Sent with what the agent itself asks of servers."),
            config_file_service_registration=S(
                "Registers services and checks of files without a token; else "
                "`default`."
            ),
            dns=S("Sent with what DNS asks; else `default`."),
            managed_service_provider=ListOf(obj(accessor_id=S, secret_id=S))(
                "", ENTERPRISE
            ),
        ),
    ),
    acl_datacenter=S("Old name of `primary_datacenter`; switches ACLs on."),
    acl_default_policy=S("Old name of `acl.default_policy`."),
    acl_down_policy=S("Old name of `acl.down_policy`."),
    acl_ttl=S("Old name of `acl.token_ttl`."),
    acl_token=S("Old name of `acl.tokens.default`."),
    acl_agent_token=S("Old name of `acl.tokens.agent`."),
    acl_agent_master_token=S("Old name of `acl.tokens.agent_recovery`."),
    acl_master_token=S("Old name of `acl.tokens.initial_management`."),
    acl_replication_token=S("Old name of `acl.tokens.replication`."),
    acl_enable_key_list_policy=B("Old name of `acl.enable_key_list_policy`."),
    acl_enforce_version_8=B("", idle("deprecated; says so")),
    enable_acl_replication=B("Old name of `acl.enable_token_replication`."),
    addresses=obj(
        dns=S(
            "Where DNS listens; several with blanks between.", default="`client_addr`"
        ),
        http=S("Where HTTP listens, also `unix:///path`.", default="`client_addr`"),
        https=S("Where HTTPS listens.", default="`client_addr`"),
        grpc=S("Where Envoys are told what to do.", default="`client_addr`"),
        grpc_tls=S("Where `ports.grpc_tls` listens.", default="`client_addr`"),
    ),
    advertise_addr=S(
        "The address other agents use.", default="`bind_addr`, or found out"
    ),
    advertise_addr_wan=S(
        "The address agents of other datacenters use.", default="`advertise_addr`"
    ),
    advertise_addr_ipv4=S("The agent's IPv4 address, where it has both kinds."),
    advertise_addr_ipv6=S("The agent's IPv6 address, where it has both kinds."),
    advertise_addr_wan_ipv4=S("The agent's IPv4 address for other datacenters."),
    advertise_addr_wan_ipv6=S("The agent's IPv6 address for other datacenters."),
    advertise_reconnect_timeout=DURATION(
        "How long others remember this client agent once it failed; 0: their "
        "`reconnect_timeout` holds."
    ),
    alt_domain=S("A second domain that DNS answers for."),
    audit=ANY("", ENTERPRISE),
    auto_config=_AUTO_CONFIG,
    auto_encrypt=obj(
        allow_tls=B(
            "Signs the certificates of client agents, and lets those in that have one."
        ),
        tls=B("Gets the agent's certificate from the servers of `retry_join`."),
        dns_san=LS("Further names in that certificate."),
        ip_san=LS("Further addresses in that certificate."),
    ),
    auto_reload_config=B("Reloads when a configuration file has changed."),
    autopilot=obj(
        cleanup_dead_servers=B(
            "Removes failed servers from Raft once others took their place."
        ),
        disable_upgrade_migration=B("", ENTERPRISE),
        last_contact_threshold=DURATION(
            "A server that has not heard the leader for longer is not healthy."
        ),
        max_trailing_logs=I("A server that is more entries behind is not healthy."),
        min_quorum=I("Servers that stay in Raft though they failed."),
        redundancy_zone_tag=S("", ENTERPRISE),
        server_stabilization_time=DURATION(
            "How long a new server has to be healthy before it votes."
        ),
        upgrade_version_tag=S("", ENTERPRISE),
    ),
    bind_addr=S("Where gossip and RPC listen: one IP address."),
    bootstrap=B("Lets this server lead alone; for one server of a new cluster."),
    bootstrap_expect=I("Founds the cluster once so many servers have met."),
    ca_file=_CA_FILE,
    ca_path=_CA_PATH,
    cache=obj(
        entry_fetch_rate=RATE("How often servers are asked for one cached answer."),
        entry_fetch_max_burst=I(
            "How many such questions may follow at once, with `cache.entry_fetch_rate`."
        ),
    ),
    cert_file=_CERT_FILE,
    check=CHECK("A check of the node; each file may have one."),
    checks=ListOf(CHECK)("Checks of the node, or with `service_id` of a service."),
    check_output_max_size=BYTES(
        "How much of a check's output is kept; the rest is cut."
    ),
    check_update_interval=DURATION(
        "How long a new output waits to be told while the status is the same; longer: "
        "fewer writes. 0: it is told at once."
    ),
    client_addr=S(
        "Where HTTP and DNS listen; several with blanks between.", default="127.0.0.1"
    ),
    cloud=ANY("", idle("there is no HCP to link to")),
    config_entries=obj(
        bootstrap=ListOf(ANY)("Config entries a leader writes where there are none.")
    ),
    connect=obj(
        enabled=B(
            "Has the leader keep a certificate authority for services and agents.",
            default="false, with `-dev` true",
        ),
        ca_provider=S(
            'Who has the key of the root: "consul", which is the cluster itself, '
            'or "vault".',
            default='"consul"',
        ),
        ca_config=ANY(
            "Settings of the authority in a new cluster; later "
            "`PUT /v1/connect/ca/configuration` changes them."
        ),
        enable_mesh_gateway_wan_federation=B("", MESH),
        test_ca_leaf_root_change_spread=S("", MESH),
    ),
    data_dir=S("The agent's folder; needed but with `-dev`."),
    datacenter=S("The agent's datacenter."),
    default_intention_policy=S("", MESH),
    default_query_time=DURATION("How long a blocking query without `wait` waits."),
    disable_anonymous_signature=B("", idle("nothing is ever sent home")),
    disable_coordinates=B("Measures no distances: `rtt` and `?near` have no data."),
    disable_host_node_id=B("Draws the node's ID instead of taking the machine's."),
    disable_http_unprintable_char_filter=B(
        "Takes paths with control characters, for keys that have them.", default="false"
    ),
    disable_keyring_file=B("Keeps the keys of gossip in memory alone."),
    disable_remote_exec=B("Refuses `pyconsul exec`."),
    disable_update_check=B("", idle("no update is ever looked for")),
    discard_check_output=B("Keeps no output of checks, which change often."),
    discovery_max_stale=DURATION(
        "Lets any server answer reads of services and health if it is no older; 0: the "
        "leader answers."
    ),
    dns_config=obj(
        allow_stale=B("Lets any server answer; else the leader does."),
        a_record_limit=I("Most addresses in an answer; 0: all."),
        cache_max_age=DURATION("How old an answer of `use_cache` may be; 0: any age."),
        disable_compression=B("Writes names in full."),
        enable_additional_node_meta_txt=B("Adds the node's metadata as TXT records."),
        enable_truncate=B("Marks answers that were cut, so that clients ask by TCP."),
        max_stale=DURATION("The leader is asked where an answer is older."),
        node_ttl=DURATION("TTL of answers about nodes."),
        only_passing=B("Leaves out instances with warnings, too."),
        prefer_namespace=B("", ENTERPRISE),
        recursor_strategy=S("`sequential` or `random`: the order of `recursors`."),
        recursor_timeout=DURATION("How long one of `recursors` may take."),
        service_ttl=MS("TTL by service: a name, `prefix*` or `*`, as durations."),
        soa=obj(
            refresh=SECONDS("`refresh` of the SOA record.", default="3600"),
            retry=SECONDS("`retry` of the SOA record.", default="600"),
            expire=SECONDS("`expire` of the SOA record.", default="86400"),
            min_ttl=SECONDS("TTL of answers that a name does not exist.", default="0"),
        ),
        udp_answer_limit=I("Most records sent by UDP to clients without EDNS."),
        use_cache=B("Answers from data that a client agent follows."),
    ),
    domain=S("The domain that DNS answers for."),
    enable_agent_tls_for_checks=B(
        "Gives HTTPS checks the agent's certificates.", default="false"
    ),
    enable_central_service_config=B(
        "Puts what config entries say under what proxies were registered with.",
        default="true",
    ),
    enable_debug=B("Serves profiles below `/debug/pprof`."),
    enable_local_script_checks=B("Allows checks that run programs, from files alone."),
    enable_script_checks=B(
        "Allows checks that run programs from the API, too: who reaches it can run any."
    ),
    enable_syslog=B("Logs to syslog, too."),
    encrypt=S("Key of gossip, from `pyconsul keygen`."),
    encrypt_verify_incoming=B("Drops gossip that is not encrypted."),
    encrypt_verify_outgoing=B("Encrypts gossip; false while a cluster takes up a key."),
    experiments=LS("", idle("there are none")),
    gossip_lan=_gossip("3", "200ms", "1s", "500ms", "4", "4"),
    gossip_wan=_gossip("4", "500ms", "5s", "3s", "6", "4"),
    http_config=obj(
        block_endpoints=LS("Beginnings of paths that are answered by 403."),
        allow_write_http_from=LS("Networks that may write; others get a 403."),
        response_headers=MS("Headers added to each answer."),
        use_cache=B("Answers `?cached` from the agent's cache."),
        max_header_bytes=BYTES(
            "Largest head of a request, its line and headers; 0: 1 MiB."
        ),
    ),
    key_file=_KEY_FILE,
    leave_on_terminate=B(
        "Leaves the cluster at SIGTERM.", default="clients true, servers false"
    ),
    license_path=S("", ENTERPRISE),
    limits=obj(
        http_max_conns_per_client=I(
            "HTTP connections that one address may have; more get a 429."
        ),
        https_handshake_timeout=DURATION(
            "How long the handshake of an HTTPS connection may take."
        ),
        rpc_handshake_timeout=DURATION(
            "How long a new connection may take to say what it is for."
        ),
        rpc_client_timeout=DURATION("How long a server's answer may take."),
        rpc_max_burst=I("Calls that may follow at once, with `rpc_rate`."),
        rpc_max_conns_per_client=I("RPC connections that one address may have."),
        rpc_rate=RATE("Calls of a client agent to servers; more get a 429. -1: any."),
        kv_max_value_size=BYTES("Largest value of a key; larger ones get a 413."),
        txn_max_req_len=BYTES("Largest transaction; larger ones get a 413."),
        request_limits=obj(
            mode=S(
                "`enforcing` refuses calls above the rates, `permissive` logs them.",
                default="disabled",
            ),
            read_rate=RATE("Reads that a server answers; -1: any.", default="-1"),
            write_rate=RATE("Writes that a server takes; -1: any.", default="-1"),
        ),
    ),
    locality=obj(fate=idle("not shown anywhere"), region=S, zone=S),
    log_file=S(
        "Logs to a file, too; a folder gets files with the time in their names."
    ),
    log_json=B("Logs JSON."),
    log_level=S("`TRACE`, `DEBUG`, `INFO`, `WARN` or `ERROR`."),
    log_rotate_bytes=BYTES("Size at which a new log file is begun; 0: no limit."),
    log_rotate_duration=DURATION(
        "Age at which a new log file is begun.", default="24h0m0s"
    ),
    log_rotate_max_files=I("Old log files that stay; 0: all, -1: none."),
    max_query_time=DURATION("The longest `wait` of a blocking query."),
    node_id=S("The node's ID, a UUID.", default="made once"),
    node_meta=MS("Metadata of the node, up to 64 pairs."),
    node_name=S("The node's name, unique in its cluster.", default="the host's"),
    peering=obj(fate=MESH, enabled=B),
    performance=obj(
        leave_drain_time=DURATION("How long a server that left still answers."),
        raft_multiplier=I(
            "Stretches the timers of elections, 1 to 10; larger: slow machines lead "
            "longer, a dead leader is replaced later."
        ),
        rpc_hold_timeout=DURATION("How long a call waits for a new leader."),
        grpc_keepalive_interval=S("", GRPC),
        grpc_keepalive_timeout=S("", GRPC),
    ),
    pid_file=S("A file that has the process's ID while it runs."),
    ports=obj(
        dns=PORT("DNS, UDP and TCP; -1: off."),
        expose_max_port=PORT("Last port for paths that checks need of a proxy."),
        expose_min_port=PORT("First port for paths that checks need of a proxy."),
        grpc=PORT(
            "For Envoys (xDS); -1: off. 8502 with `-dev`. Has TLS when HTTPS is on "
            "and `grpc_tls` is not."
        ),
        grpc_tls=PORT("For Envoys, by TLS alone; -1: off."),
        http=PORT("HTTP; -1: off."),
        https=PORT("HTTPS; -1: off."),
        proxy_max_port=I("", idle("unused in Consul, too")),
        proxy_min_port=I("", idle("unused in Consul, too")),
        serf_lan=PORT("Gossip in the datacenter, UDP and TCP."),
        serf_wan=PORT("Gossip among datacenters, of servers; -1: off."),
        server=PORT("RPC of servers."),
        sidecar_max_port=PORT("Last port given to a sidecar that names none."),
        sidecar_min_port=PORT("First port given to a sidecar that names none."),
    ),
    primary_datacenter=S("The datacenter where config entries are written."),
    primary_gateways=LS("", MESH),
    primary_gateways_interval=S("", MESH),
    protocol=I("", idle("gossip speaks versions 2 and 3 alike")),
    raft_logstore=_LOG_STORE,
    raft_prevote_disabled=B("", idle("pre-votes are asked of all that know them")),
    raft_protocol=I("3 is the only one taken.", default="3"),
    raft_snapshot_interval=DURATION(
        "How often the server looks whether a snapshot is due."
    ),
    raft_snapshot_threshold=I("Entries of the log after which a snapshot is due."),
    raft_trailing_logs=I("Entries kept after a snapshot, for servers that are behind."),
    read_replica=B("", ENTERPRISE),
    reconnect_timeout=DURATION("How long a failed member is remembered; at least 8h."),
    reconnect_timeout_wan=DURATION(
        "How long a failed member of the WAN pool is remembered; at least 8h."
    ),
    recursors=LS("DNS servers that are asked about all other domains."),
    rejoin_after_leave=B("Joins again after it has left."),
    retry_interval=DURATION("Time between attempts of `retry_join`."),
    retry_interval_wan=DURATION("Time between attempts of `retry_join_wan`."),
    retry_join=LS("Agents to join, tried until one answers; also `provider=...`."),
    retry_join_wan=LS("Servers of other datacenters to join, tried until one answers."),
    retry_max=I("Attempts before the agent gives up and ends; 0: no end."),
    retry_max_wan=I(
        "Attempts of `retry_join_wan` before the agent gives up and ends; 0: no end."
    ),
    rpc=obj(
        fate=idle("equal blocking reads share one query to the servers instead"),
        enable_streaming=B,
    ),
    segment=S("The network segment that a client agent is in."),
    segments=ListOf(obj(advertise=S, bind=S, name=S, port=I, rpc_listener=B))(
        "Network segments, the same on all servers: `name` and `port`, and if wanted "
        "`bind`, `advertise`, `rpc_listener` (RPC at `bind`, too)."
    ),
    serf_lan=S("Where gossip in the datacenter listens.", default="`bind_addr`"),
    serf_lan_allowed_cidrs=LS("Networks the LAN pool takes packets from; none: all."),
    serf_wan=S("Where gossip among datacenters listens.", default="`bind_addr`"),
    serf_wan_allowed_cidrs=LS("Networks the WAN pool takes packets from; none: all."),
    server=B("Makes the agent a server."),
    server_name=S(
        "What certificates of checked services have to name, where the check does not "
        "say it; with `enable_agent_tls_for_checks`."
    ),
    server_rejoin_age_max=DURATION("A server that was away for longer does not start."),
    service=SERVICE("A service of the agent; each file may have one."),
    services=ListOf(SERVICE)("Services of the agent."),
    session_ttl_min=DURATION("The least TTL of a session."),
    skip_leave_on_interrupt=B(
        "Stays in the cluster at SIGINT.", default="clients false, servers true"
    ),
    snapshot_agent=ANY("", idle("for shared configuration directories")),
    start_join=LS("Agents of which one has to be joined for the agent to start."),
    start_join_wan=LS(
        "Servers of other datacenters of which one has to be joined to start."
    ),
    syslog_facility=S("Where `enable_syslog` logs to."),
    tagged_addresses=MS("More addresses of the node, by name."),
    telemetry=_TELEMETRY,
    tls=_TLS,
    tls_cipher_suites=_CIPHERS,
    tls_min_version=_MIN_VERSION,
    tls_prefer_server_cipher_suites=B("", idle("deprecated; the library decides")),
    translate_wan_addrs=B(
        "Answers about other datacenters have their `wan` addresses."
    ),
    ui=B("Old name of `ui_config.enabled`."),
    ui_config=_UI,
    ui_content_path=S("Old name of `ui_config.content_path`."),
    ui_dir=S("Old name of `ui_config.dir`."),
    unix_sockets=obj(
        group=S("Group of the sockets HTTP listens on, name or number."),
        mode=S('Mode of the sockets HTTP listens on, such as `"0770"`.'),
        user=S("Owner of the sockets HTTP listens on, name or number."),
    ),
    use_streaming_backend=B("", idle("equal blocking reads share one query instead")),
    verify_incoming=_VERIFY_INCOMING,
    verify_incoming_https=_VERIFY_HTTPS,
    verify_incoming_rpc=_VERIFY_RPC,
    verify_outgoing=_VERIFY_OUTGOING,
    verify_server_hostname=_VERIFY_NAMES,
    watches=ListOf(ANY)("Programs or URLs called when data changes."),
    xds=obj(fate=GRPC, update_max_per_second=RATE),
)
