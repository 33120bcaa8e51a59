"""``auto_config``, through which a client agent gets its settings from the servers.

This module has both the server side and the client side. The RPC response uses Consul's
field names, which ``fetch_auto_config`` converts to configuration file keys. An agent
persists the settings that it receives, because its intro token is valid for only one
start.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import msgspec

from pyconsul.agent.cluster.pools import retry_delay_s
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import tls_settings
from pyconsul.endpoints.auto_config import check
from pyconsul.endpoints.context import AutoConfigOptions
from pyconsul.lib.operations import Operation
from pyconsul.net.rpc.insecure_client import call_without_certificate
from pyconsul.serf.member import Status
from pyconsul.types.auto_config import AutoConfigRequest, AutoConfigResponse
from pyconsul.types.durations import SECOND, format_duration
from pyconsul.types.errors import ConsulError, StartError, format_os_error
from pyconsul_support.errors import reason_of
from pyconsul_support.formats.host_port import join_host_port, split_host_port
from pyconsul_support.secret_values import quotable_path
from pyconsul_support.system.atomic_files import replace_file

if TYPE_CHECKING:
    from pyconsul.agent.cluster.pools import Pools

log = logging.getLogger("agent.auto_config")
_Config = dict[str, Any]
FILE = "auto-config.json"
VARIABLE = "CONSUL_INTRO_TOKEN"
_METHOD = {
    "bound_audiences": "BoundAudiences",
    "bound_issuer": "BoundIssuer",
    "claim_mappings": "ClaimMappings",
    "clock_skew_leeway": "ClockSkewLeeway",
    "expiration_leeway": "ExpirationLeeway",
    "jwks_ca_cert": "JWKSCACert",
    "jwks_url": "JWKSURL",
    "jwt_supported_algs": "JWTSupportedAlgs",
    "jwt_validation_pub_keys": "JWTValidationPubKeys",
    "list_claim_mappings": "ListClaimMappings",
    "not_before_leeway": "NotBeforeLeeway",
    "oidc_discovery_ca_cert": "OIDCDiscoveryCACert",
    "oidc_discovery_url": "OIDCDiscoveryURL",
}
"""Maps configuration file keys to the keys of a JWT auth method's ``Config``."""
_FILE_KEYS = {
    ("Datacenter",): "datacenter",
    ("PrimaryDatacenter",): "primary_datacenter",
    ("SegmentName",): "segment",
    ("ACL", "Enabled"): "acl.enabled",
    ("ACL", "DefaultPolicy"): "acl.default_policy",
    ("ACL", "DownPolicy"): "acl.down_policy",
    ("ACL", "TokenTTL"): "acl.token_ttl",
    ("ACL", "EnableKeyListPolicy"): "acl.enable_key_list_policy",
    ("ACL", "EnableTokenPersistence"): "acl.enable_token_persistence",
    ("ACL", "Tokens", "Agent"): "acl.tokens.agent",
    ("Gossip", "Encryption", "Key"): "encrypt",
    ("Gossip", "Encryption", "VerifyIncoming"): "encrypt_verify_incoming",
    ("Gossip", "Encryption", "VerifyOutgoing"): "encrypt_verify_outgoing",
    ("Gossip", "RetryJoinLAN"): "retry_join",
    ("TLS", "VerifyOutgoing"): "verify_outgoing",
    ("TLS", "VerifyServerHostname"): "verify_server_hostname",
    ("TLS", "MinVersion"): "tls_min_version",
    ("TLS", "CipherSuites"): "tls_cipher_suites",
}
"""Maps each field path in an auto-config response to its configuration file key."""


# -- servers


def auto_config_options(config: AgentConfig, pools: Pools) -> AutoConfigOptions:
    """Return a server's auto-config options from ``auto_config.authorization``.

    Raises ``StartError`` if the settings are invalid.
    """
    values: Mapping[str, Any] = config.raw.get("auto_config", {}).get(
        "authorization", {}
    )
    static: Mapping[str, Any] = values.get("static", {})
    tls = tls_settings(config.raw, "internal_rpc")

    def settings() -> dict[str, Any]:
        return {
            "Datacenter": config.datacenter,
            "PrimaryDatacenter": config.primary_datacenter or config.datacenter,
            "ACL": {
                "Enabled": config.acl_enabled,
                "DefaultPolicy": config.acl_default_policy,
                "DownPolicy": config.acl_down_policy,
                "TokenTTL": format_duration(config.acl_token_ttl),
                "EnableKeyListPolicy": config.acl_key_lists,
                "EnableTokenPersistence": config.acl_keeps_tokens,
            },
            "Gossip": {
                "Encryption": {
                    "Key": pools.lan.encryption_key,
                    "VerifyIncoming": config.encrypt_verify_incoming,
                    "VerifyOutgoing": config.encrypt_verify_outgoing,
                },
                "RetryJoinLAN": [
                    join_host_port(member.host, member.port)
                    for member in pools.lan.servers()
                    if member.status is Status.ALIVE
                    and member.tags.get("role") == "consul"
                ],
            },
            "TLS": {
                "VerifyOutgoing": tls.verify_outgoing,
                "VerifyServerHostname": tls.verify_server_hostname,
                "MinVersion": tls.min_version,
                "CipherSuites": tls.cipher_suites,
            },
        }

    options = AutoConfigOptions(
        enabled=bool(values.get("enabled")),
        method={_METHOD[key]: static[key] for key in _METHOD.keys() & static.keys()},
        assertions=tuple(static.get("claim_assertions", ())),
        settings=settings,
    )
    try:
        check(options)
    except ConsulError as error:
        raise StartError(str(error)) from None
    return options


# -- new agents


async def fetch_auto_config(config: AgentConfig) -> dict[str, Any]:
    """Return this agent's auto-config settings in the form of a configuration file.

    Settings in ``auto-config.json`` are used if that file exists. Otherwise the servers
    are queried until one responds, and the result is saved there. Raises ``StartError``
    if the file cannot be read or written.
    """
    path = Path(config.data_dir) / FILE if config.data_dir else None
    if path is not None and path.exists():
        try:
            return as_settings(msgspec.json.decode(path.read_bytes(), type=_Config))
        except (OSError, msgspec.DecodeError) as error:
            raise StartError(
                f"{path}: {error}: remove it to request the settings again"
            ) from None
    requests = Operation(
        "auto-config", "auto-config failed, will retry", level=logging.ERROR
    )
    while (values := await _request_settings(config)) is None:
        requests.failed("No servers successfully responded to the auto-config request")
        await asyncio.sleep(
            retry_delay_s(requests.failures, config.retry_interval / SECOND)
        )
    requests.succeeded()
    if path is not None:
        try:
            replace_file(path, msgspec.json.encode(values))
        except OSError as error:
            raise StartError(f"{path}: {format_os_error(error)}") from None
    return as_settings(values)


def as_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    """Convert the settings in an auto-config response to configuration file form."""
    settings: dict[str, Any] = {}
    for path, key in _FILE_KEYS.items():
        value: Any = values
        for part in path:
            known = isinstance(value, dict)
            value = cast("_Config", value).get(part) if known else None
        if value in (None, "", []):
            continue
        *sections, name = key.split(".")
        section = settings
        for block in sections:
            section = section.setdefault(block, {})
        section[name] = value
    return settings


def _token(config: AgentConfig) -> str:
    """Return the intro token, the JWT that authorizes the auto-config request.

    Raises ``ConsulError`` if ``intro_token_file`` cannot be read.
    """
    settings: Mapping[str, Any] = config.raw["auto_config"]
    if given := settings.get("intro_token") or os.environ.get(VARIABLE, ""):
        return str(given)
    path = str(settings.get("intro_token_file", ""))
    try:
        return Path(path).read_text("utf-8").strip()
    except (OSError, ValueError) as error:
        why = reason_of(error) if isinstance(error, OSError) else error
        shown = quotable_path(path)
        raise ConsulError(f"auto_config.intro_token_file: {shown}: {why}") from None


async def _request_settings(config: AgentConfig) -> dict[str, Any] | None:
    """Request the auto-config settings from each configured server in turn.

    Return the first settings received, or ``None`` if no server provides them.
    """
    try:
        token = await asyncio.to_thread(_token, config)
    except ConsulError as error:
        log.error("%s", error)
        return None
    tls = AgentTls(config).outgoing()
    args = AutoConfigRequest(
        datacenter=config.datacenter,
        node=config.node_name,
        segment=config.segment,
        jwt=token,
    )
    for entry in config.raw["auto_config"].get("server_addresses", ()):
        address = join_host_port(*split_host_port(entry, config.ports.server))
        method = "AutoConfig.InitialConfiguration"
        try:
            response: AutoConfigResponse = (
                await call_without_certificate(address, tls, method, args)
            ).value
        except ConsulError as error:
            log.error('%s RPC failed: addr=%s error="%s"', method, address, error)
        else:
            log.info("discovered settings: addr=%s", address)
            return response.config or {}
    return None
