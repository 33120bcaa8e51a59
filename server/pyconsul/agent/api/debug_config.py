"""The ``DebugConfig`` section of ``/v1/agent/self``, which lists effective settings.

Names and formats match Consul's runtime configuration. Durations are strings, and
listeners have the form ``tcp://host:port``. Secrets are replaced with the string
``hidden``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from pyconsul import BUILD_DATE
from pyconsul.agent.cluster.pool_options import lan_settings, wan_settings
from pyconsul.config.model import AgentConfig
from pyconsul.config.redaction import redact_setting
from pyconsul.config.tls import grpc_accepts_tls, tls_settings, wants_certificate
from pyconsul.config.zeroes import NEVER
from pyconsul.gossip.messages import Settings
from pyconsul.types.durations import SECOND, format_duration
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.secrecy import MASK


def debug_config(config: AgentConfig) -> dict[str, Any]:
    """Return the ``DebugConfig`` section of ``/v1/agent/self``, sorted by key."""
    fields = {
        **_node(config),
        **_network(config),
        **_cluster(config),
        **_dns(config),
        **_http(config),
        **_limits(config),
        **_security(config),
        **_agent(config),
        **_gossip("GossipLAN", lan_settings(config)),
        **_gossip("GossipWAN", wan_settings(config)),
    }
    return dict(sorted(fields.items()))


def _node(config: AgentConfig) -> dict[str, Any]:
    return {
        "AutoConfig": {
            "Enabled": bool(config.raw.get("auto_config", {}).get("enabled"))
        },
        "BuildDate": BUILD_DATE,
        "ConnectMeshGatewayWANFederationEnabled": config.wan_through_gateways,
        "DataDir": config.data_dir,
        "Datacenter": config.datacenter,
        "DevMode": config.dev_mode,
        "DisableHostNodeID": config.disable_host_node_id,
        "Locality": config.locality and msgspec.to_builtins(config.locality),
        "NodeID": config.node_id,
        "NodeMeta": dict(config.node_meta),
        "NodeName": config.node_name,
        "PeeringEnabled": config.peering_enabled,
        "PidFile": config.pid_file,
        "PrimaryDatacenter": config.primary_datacenter,
        "PrimaryGateways": redact_setting("primary_gateways", config.primary_gateways),
        "PrimaryGatewaysInterval": _time(config.primary_gateways_interval),
        "Revision": "",
        "SegmentName": config.segment,
        "Segments": [
            {
                "Advertise": _tcp(segment.advertise, segment.port),
                "Bind": _tcp(segment.bind, segment.port),
                "Name": segment.name,
                "RPCListener": segment.rpc_listener,
            }
            for segment in config.segments
        ],
        "ServerMode": config.server,
        "TaggedAddresses": dict(config.tagged_addresses),
        "TranslateWANAddrs": config.translate_wan_addrs,
        "UseStreamingBackend": config.use_streaming_backend,
        "Version": config.version,
        "VersionMetadata": "",
        "VersionPrerelease": "",
    }


def _network(config: AgentConfig) -> dict[str, Any]:
    ports, bind = config.ports, config.bind_addr
    sockets: Mapping[str, Any] = config.raw.get("unix_sockets") or {}
    lan, wan = config.serf_lan or bind, config.serf_wan or bind
    advertise, advertise_wan = config.advertise_addr, config.advertise_addr_wan
    tls_addrs, tls_port = config.grpc_tls_addrs, ports.grpc_tls
    if grpc_accepts_tls(config.raw):
        # Over HTTPS, Nomad reads only GRPCTLSPort from Consul 1.14 and later.
        tls_addrs, tls_port = config.grpc_addrs, ports.grpc
    return {
        "AdvertiseAddrLAN": advertise,
        "AdvertiseAddrWAN": advertise_wan,
        "BindAddr": bind,
        "ClientAddrs": list(config.client_addrs),
        "ExposeMaxPort": ports.expose_max_port,
        "ExposeMinPort": ports.expose_min_port,
        "GRPCAddrs": _listeners(config.grpc_addrs, ports.grpc),
        "GRPCPort": ports.grpc,
        "GRPCTLSAddrs": _listeners(tls_addrs, tls_port),
        "GRPCTLSPort": tls_port,
        "HTTPAddrs": _listeners(config.http_addrs, ports.http),
        "HTTPPort": ports.http,
        "HTTPSAddrs": _listeners(config.https_addrs, ports.https),
        "HTTPSPort": ports.https,
        "RPCAdvertiseAddr": _tcp(advertise, ports.server),
        "RPCBindAddr": _tcp(bind, ports.server),
        "SerfAdvertiseAddrLAN": _tcp(advertise, ports.serf_lan),
        "SerfAdvertiseAddrWAN": _tcp(advertise_wan, ports.serf_wan),
        "SerfAllowedCIDRsLAN": list(config.serf_lan_allowed_cidrs),
        "SerfAllowedCIDRsWAN": list(config.serf_wan_allowed_cidrs),
        "SerfBindAddrLAN": _tcp(lan, ports.serf_lan),
        "SerfBindAddrWAN": _tcp(wan, ports.serf_wan),
        "SerfPortLAN": ports.serf_lan,
        "SerfPortWAN": ports.serf_wan,
        "ServerPort": ports.server,
        "SidecarMaxPort": ports.sidecar_max_port,
        "SidecarMinPort": ports.sidecar_min_port,
        "UnixSocketGroup": sockets.get("group", ""),
        "UnixSocketMode": sockets.get("mode", ""),
        "UnixSocketUser": sockets.get("user", ""),
    }


def _cluster(config: AgentConfig) -> dict[str, Any]:
    autopilot, raw = config.autopilot, config.raw
    return {
        "AdvertiseReconnectTimeout": _time(config.advertise_reconnect_timeout),
        "AutopilotCleanupDeadServers": autopilot.cleanup_dead_servers,
        "AutopilotLastContactThreshold": _time(autopilot.last_contact_threshold),
        "AutopilotMaxTrailingLogs": autopilot.max_trailing_logs,
        "AutopilotMinQuorum": autopilot.min_quorum,
        "AutopilotServerStabilizationTime": _time(autopilot.server_stabilization_time),
        "Bootstrap": config.bootstrap or config.dev_mode,
        "BootstrapExpect": config.bootstrap_expect,
        "LeaveDrainTime": _time(config.performance.leave_drain_time),
        "LeaveOnTerm": config.leave_on_terminate,
        "RPCHoldTimeout": _time(config.performance.rpc_hold_timeout),
        "RPCProtocol": raw.get("protocol", 2),
        "RaftMultiplier": config.performance.raft_multiplier,
        "RaftProtocol": 3,
        "RaftSnapshotInterval": _time(config.raft_snapshot_interval),
        "RaftSnapshotThreshold": config.raft_snapshot_threshold,
        "RaftTrailingLogs": config.raft_trailing_logs,
        "ReadReplica": bool(raw.get("read_replica")),
        "ReconnectTimeoutLAN": _time(config.reconnect_timeout),
        "ReconnectTimeoutWAN": _time(config.reconnect_timeout_wan),
        "RejoinAfterLeave": config.rejoin_after_leave,
        "RetryJoinIntervalLAN": _time(config.retry_interval),
        "RetryJoinIntervalWAN": _time(config.retry_interval_wan),
        "RetryJoinLAN": redact_setting("retry_join", config.retry_join),
        "RetryJoinMaxAttemptsLAN": config.retry_max,
        "RetryJoinMaxAttemptsWAN": config.retry_max_wan,
        "RetryJoinWAN": redact_setting("retry_join_wan", config.retry_join_wan),
        "SessionTTLMin": _time(config.session_ttl_min),
        "SkipLeaveOnInt": config.skip_leave_on_interrupt,
        "StartJoinAddrsLAN": redact_setting("start_join", config.start_join),
        "StartJoinAddrsWAN": redact_setting("start_join_wan", config.start_join_wan),
    }


def _dns(config: AgentConfig) -> dict[str, Any]:
    dns, port = config.dns, config.ports.dns
    addresses: list[str] = []
    for host in config.dns_addrs if port > 0 else ():
        at = _tcp(host, port).removeprefix("tcp://")
        addresses += [f"tcp://{at}", f"udp://{at}"]
    return {
        "DNSARecordLimit": dns.a_record_limit,
        "DNSAddrs": addresses,
        "DNSAllowStale": dns.allow_stale,
        "DNSAltDomain": config.alt_domain,
        "DNSCacheMaxAge": _time(dns.cache_max_age),
        "DNSDisableCompression": dns.disable_compression,
        "DNSDomain": config.domain,
        "DNSEnableTruncate": dns.enable_truncate,
        "DNSMaxStale": _time(dns.max_stale),
        "DNSNodeMetaTXT": dns.enable_additional_node_meta_txt,
        "DNSNodeTTL": _time(dns.node_ttl),
        "DNSOnlyPassing": dns.only_passing,
        "DNSPort": port,
        "DNSRecursorStrategy": dns.recursor_strategy,
        "DNSRecursorTimeout": _time(dns.recursor_timeout),
        "DNSRecursors": list(config.recursors),
        "DNSSOA": {
            "Expire": dns.soa_expire,
            "Minttl": dns.soa_min_ttl,
            "Refresh": dns.soa_refresh,
            "Retry": dns.soa_retry,
        },
        "DNSServiceTTL": {name: _time(ttl) for name, ttl in dns.service_ttl.items()},
        "DNSUDPAnswerLimit": dns.udp_answer_limit,
        "DNSUseCache": dns.use_cache,
    }


def _http(config: AgentConfig) -> dict[str, Any]:
    http, raw = config.http, config.raw
    given: Mapping[str, Any] = redact_setting("ui_config", raw.get("ui_config") or {})
    ui = {
        "ContentPath": given.get("content_path") or raw.get("ui_content_path", "/ui/"),
        "DashboardURLTemplates": dict(given.get("dashboard_url_templates") or {}),
        "Dir": given.get("dir") or raw.get("ui_dir", ""),
        "Enabled": config.ui,
        "MetricsProvider": given.get("metrics_provider", ""),
        "MetricsProviderFiles": list(given.get("metrics_provider_files") or ()),
    }
    return {
        "AllowWriteHTTPFrom": list(http.allow_write_http_from),
        "DisableHTTPUnprintableCharFilter": bool(
            raw.get("disable_http_unprintable_char_filter")
        ),
        "DiscoveryMaxStale": _time(config.discovery_max_stale),
        "EnableDebug": config.enable_debug,
        "HTTPBlockEndpoints": list(http.block_endpoints),
        "HTTPMaxHeaderBytes": http.max_header_bytes,
        "HTTPResponseHeaders": dict(http.response_headers),
        "HTTPUseCache": http.use_cache,
        "UIConfig": ui,
    }


def _limits(config: AgentConfig) -> dict[str, Any]:
    limits = config.limits
    return {
        "DefaultQueryTime": _time(config.default_query_time),
        "HTTPMaxConnsPerClient": limits.http_max_conns_per_client,
        "HTTPSHandshakeTimeout": _time(limits.https_handshake_timeout),
        "KVMaxValueSize": limits.kv_max_value_size,
        "MaxQueryTime": _time(config.max_query_time),
        "RPCClientTimeout": _time(limits.rpc_client_timeout),
        "RPCHandshakeTimeout": _time(limits.rpc_handshake_timeout),
        "RPCMaxBurst": limits.rpc_max_burst,
        "RPCMaxConnsPerClient": limits.rpc_max_conns_per_client,
        "RPCRateLimit": limits.rpc_rate,
        "RequestLimitsMode": limits.request_limits_mode,
        "RequestLimitsReadRate": limits.request_limits_read_rate,
        "RequestLimitsWriteRate": limits.request_limits_write_rate,
        "TxnMaxReqLen": limits.txn_max_req_len,
    }


def _security(config: AgentConfig) -> dict[str, Any]:
    raw = config.raw
    acl: Mapping[str, Any] = raw.get("acl") or {}
    tokens = dict.fromkeys(
        (
            "ACLAgentMasterToken",
            "ACLAgentToken",
            "ACLDefaultToken",
            "ACLReplicationToken",
        ),
        MASK,
    )
    return {
        "ACLDefaultPolicy": acl.get("default_policy", "allow"),
        "ACLDownPolicy": acl.get("down_policy", "extend-cache"),
        "ACLInitialManagementToken": MASK,
        "ACLResolverSettings": {
            "ACLDefaultPolicy": config.acl_default_policy,
            "ACLDownPolicy": config.acl_down_policy,
            # One cache entry covers a token with its policies and roles.
            "ACLPolicyTTL": _time(config.acl_token_ttl),
            "ACLRoleTTL": _time(config.acl_token_ttl),
            "ACLTokenTTL": _time(config.acl_token_ttl),
            "ACLsEnabled": config.acl_enabled,
            "Datacenter": config.datacenter,
            "NodeName": config.node_name,
        },
        "ACLTokens": {**tokens, "EnablePersistence": config.acl_keeps_tokens},
        "ACLsEnabled": config.acl_enabled,
        "CAFile": raw.get("ca_file", ""),
        "CAPath": raw.get("ca_path", ""),
        "CertFile": raw.get("cert_file", ""),
        "DisableKeyringFile": config.disable_keyring_file,
        "DisableRemoteExec": config.disable_remote_exec,
        "EncryptKey": MASK,
        "EncryptVerifyIncoming": config.encrypt_verify_incoming,
        "EncryptVerifyOutgoing": config.encrypt_verify_outgoing,
        "KeyFile": MASK,
        "TLS": {
            "AutoTLS": wants_certificate(raw),
            "Domain": config.domain,
            "EnableAgentTLSForChecks": bool(raw.get("enable_agent_tls_for_checks")),
            "GRPC": _listener_tls(raw, "grpc"),
            "HTTPS": _listener_tls(raw, "https"),
            "InternalRPC": _listener_tls(raw, "internal_rpc"),
            "NodeName": config.node_name,
            "ServerMode": config.server,
            "ServerName": raw.get("server_name", ""),
        },
        "TLSCipherSuites": raw.get("tls_cipher_suites", ""),
        "TLSMinVersion": raw.get("tls_min_version", ""),
        "VerifyIncoming": bool(raw.get("verify_incoming")),
        "VerifyIncomingHTTPS": bool(raw.get("verify_incoming_https")),
        "VerifyIncomingRPC": bool(raw.get("verify_incoming_rpc")),
        "VerifyOutgoing": bool(raw.get("verify_outgoing")),
        "VerifyServerHostname": bool(raw.get("verify_server_hostname")),
    }


def _listener_tls(raw: Mapping[str, Any], listener: str) -> dict[str, Any]:
    tls = tls_settings(raw, listener)
    own: Mapping[str, Any] = raw.get("tls", {}).get(listener, {})
    return {
        "CAFile": tls.ca_file,
        "CAPath": tls.ca_path,
        "CertFile": tls.cert_file,
        "CipherSuites": tls.cipher_suites.replace(",", " ").split(),
        "KeyFile": MASK,
        "TLSMinVersion": "TLSv1_3" if tls.min_version == "tls13" else "TLSv1_2",
        "UseAutoCert": bool(own.get("use_auto_cert")),
        "VerifyIncoming": tls.verify_incoming,
        "VerifyOutgoing": tls.verify_outgoing,
        "VerifyServerHostname": tls.verify_server_hostname,
    }


def _agent(config: AgentConfig) -> dict[str, Any]:
    raw = config.raw
    return {
        "AutoReloadConfig": config.auto_reload_config,
        "CheckOutputMaxSize": config.check_output_max_size,
        "CheckUpdateInterval": _time(config.check_update_interval),
        "Checks": redact_setting("checks", msgspec.to_builtins(config.checks)),
        # Nomad reads this and does not place mesh jobs here if it is false.
        "ConnectEnabled": config.connect_enabled,
        "DisableAnonymousSignature": bool(raw.get("disable_anonymous_signature")),
        "DisableCoordinates": config.disable_coordinates,
        "DisableUpdateCheck": bool(raw.get("disable_update_check")),
        "DiscardCheckOutput": config.discard_check_output,
        "EnableAgentTLSForChecks": bool(raw.get("enable_agent_tls_for_checks")),
        "EnableCentralServiceConfig": raw.get("enable_central_service_config", True),
        "EnableLocalScriptChecks": (
            config.enable_local_script_checks or config.enable_script_checks
        ),
        "EnableRemoteScriptChecks": config.enable_script_checks,
        "Logging": {
            "EnableSyslog": config.enable_syslog,
            "LogFilePath": config.log_file,
            "LogJSON": config.log_json,
            "LogLevel": config.log_level,
            "LogRotateBytes": config.log_rotate_bytes,
            "LogRotateDuration": _time(config.log_rotate_duration),
            "LogRotateMaxFiles": config.log_rotate_max_files,
            "Name": "",
            "SyslogFacility": config.syslog_facility,
        },
        "Services": redact_setting("services", msgspec.to_builtins(config.services)),
        "Telemetry": _pascal(redact_setting("telemetry", raw.get("telemetry") or {})),
        "Watches": redact_setting("watches", config.watches),
    }


def _gossip(prefix: str, settings: Settings) -> dict[str, Any]:
    return {
        f"{prefix}GossipInterval": _time(round(settings.gossip_interval * SECOND)),
        f"{prefix}GossipNodes": settings.gossip_nodes,
        f"{prefix}ProbeInterval": _time(round(settings.probe_interval * SECOND)),
        f"{prefix}ProbeTimeout": _time(round(settings.probe_timeout * SECOND)),
        f"{prefix}RetransmitMult": settings.retransmit_mult,
        f"{prefix}SuspicionMult": settings.suspicion_mult,
    }


# -- formatting


def _time(nanoseconds: int) -> str:
    return format_duration(0 if nanoseconds == NEVER else nanoseconds)


def _tcp(host: str, port: int) -> str:
    if host.startswith("unix://"):
        return host
    return f"tcp://{join_host_port(host.strip('[]'), port)}"


def _listeners(hosts: Sequence[str], port: int) -> list[str]:
    return [_tcp(host, port) for host in hosts] if port > 0 else []


def _pascal(settings: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "".join(part.capitalize() for part in name.split("_")): value
        for name, value in settings.items()
    }
