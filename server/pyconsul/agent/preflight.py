"""Configuration checks that run before startup and in ``pyconsul validate``."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from pyconsul.agent.cluster.bootstrap_entries import BootstrapEntries
from pyconsul.agent.join_providers import DiscoverError, is_provider, parse_entry
from pyconsul.agent.local.from_files import validate_definitions
from pyconsul.agent.watches.plans import read_watches
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import tls_settings
from pyconsul.mesh.server_names import covers, server_name
from pyconsul.net.gossip.addresses import AddressError, parse_target
from pyconsul.types.errors import StartError
from pyconsul_support.platform.files import HAS_DURABLE_LOG
from pyconsul_support.platform.host import HAS_SYSLOG
from pyconsul_support.platform.sockets import HAS_UNIX_SOCKETS, NO_UNIX_SOCKETS
from pyconsul_toolkit.watches.plans import WatchPlan


def validate_config(config: AgentConfig, warnings: list[str]) -> list[WatchPlan]:
    """Validate an agent configuration and return its parsed watch definitions.

    Warnings are appended to ``warnings``. Raises ``StartError`` if the configuration is
    invalid.
    """
    validate_platform(config)
    plans = read_watches(config.watches, warnings)
    _validate_policies(config)
    if config.wan_through_gateways:
        _validate_wan_gateways(config, warnings)
    BootstrapEntries(config)
    validate_definitions(config)
    return plans


def validate_platform(config: AgentConfig) -> None:
    """Raise ``StartError`` for a setting that cannot work on this operating system."""
    if config.server and not config.dev_mode and not HAS_DURABLE_LOG:
        raise StartError(
            "a server that stores data cannot run on Windows: run the servers on Linux "
            "and a client agent here, or use 'pyconsul agent -dev' to try it in memory"
        )
    if config.enable_syslog and not HAS_SYSLOG:
        raise StartError("Syslog is not available on Windows; use -log-file instead")
    if not HAS_UNIX_SOCKETS:
        addresses: Mapping[str, Any] = config.raw.get("addresses") or {}
        for name, address in addresses.items():
            if "unix://" in str(address):
                raise StartError(f"addresses.{name}: {NO_UNIX_SOCKETS}")
        if "unix://" in str(config.raw.get("client_addr")):
            raise StartError(f"client_addr: {NO_UNIX_SOCKETS}")


def validate_join_entries(config: AgentConfig) -> list[str]:
    """Return a warning for each join entry that can never lead to an agent.

    Raises ``StartError`` if a setting has only such entries. Only ``pyconsul validate``
    calls this. A running agent logs such an entry on every join attempt instead.
    """
    entries = {
        "primary_gateways": config.primary_gateways,
        "retry_join": config.retry_join,
        "retry_join_wan": config.retry_join_wan,
        "start_join": config.start_join,
        "start_join_wan": config.start_join_wan,
        "auto_config.server_addresses": config.auto_config_servers,
    }
    warnings: list[str] = []
    for key, texts in entries.items():
        given = [*filter(None, texts)]
        problems: list[str] = []
        for text in given:
            try:
                if is_provider(text):
                    parse_entry(text)
                else:
                    _validate_address(text)
            except (DiscoverError, AddressError) as error:
                problems.append(f"{key}: {error}")
        if problems and len(problems) == len(given):
            raise StartError(problems[0])
        warnings += problems
    return warnings


def _validate_address(text: str) -> None:
    if "=" in text:  # The entry can have credentials, so the error does not show it.
        raise AddressError("an entry with settings needs provider=NAME")
    try:
        is_valid = not {*" ,/"} & {*parse_target(text, 0).host}
    except AddressError:
        is_valid = False
    if not is_valid:
        raise AddressError(f'"{text}" is not one address of the form HOST or HOST:PORT')


def _validate_wan_gateways(config: AgentConfig, warnings: list[str]) -> None:
    """Raise ``StartError`` for what would otherwise fail only at a connection."""
    from cryptography import x509

    for text in config.primary_gateways:
        try:
            if not is_provider(text):
                parse_target(text, 0)
        except AddressError as error:
            raise StartError(f"primary_gateways: {error}") from None
    if config.primary_datacenter != config.datacenter and not config.primary_gateways:
        warnings.append("Without primary_gateways, this server cannot join the primary")
    prefix = "'connect.enable_mesh_gateway_wan_federation = true' requires"
    tls = tls_settings(config.raw, "internal_rpc")
    if not (tls.cert_file and tls.key_file and (tls.ca_file or tls.ca_path)):
        raise StartError(f"{prefix} mutual TLS: set ca_file, cert_file and key_file")
    try:
        certificate = x509.load_pem_x509_certificate(Path(tls.cert_file).read_bytes())
        extensions = certificate.extensions
        listed = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names = [name.lower() for name in listed.get_values_for_type(x509.DNSName)]
    except x509.ExtensionNotFound:
        names = []
    except OSError, ValueError:
        return  # Loading the TLS files reports this.
    for node in ("", config.node_name):
        if not covers(
            names, name := server_name(config.datacenter, config.domain, node)
        ):
            raise StartError(
                f"{prefix} the name {name} in {tls.cert_file}: create the certificate "
                f"with 'pyconsul tls cert create -server -dc={config.datacenter} "
                f"-node={config.node_name}', or renew it with 'pyconsul secure-init "
                "-renew' if that command issued it"
            )


def _validate_policies(config: AgentConfig) -> None:
    """Raise ``StartError`` for an invalid ACL default policy or down policy."""
    acl: Mapping[str, Any] = config.raw.get("acl") or {}
    kind = "server" if config.server else "client"
    down = ("allow", "deny", "extend-cache", "async-cache")
    for name, known in (("default", ("allow", "deny")), ("down", down)):
        key = f"{name}_policy"
        policy = acl.get(key, config.raw.get(f"acl_{key}"))
        if policy == "":  # A template's variable was probably unset.
            raise StartError(
                f"{'acl.' if key in acl else 'acl_'}{key} is empty; set it to "
                f"{' or '.join(known)}, or remove the key"
            )
        if policy and policy not in known:
            raise StartError(
                f"Failed to start Consul {kind}: Unsupported {name} ACL policy: "
                f"{policy}"
            )
