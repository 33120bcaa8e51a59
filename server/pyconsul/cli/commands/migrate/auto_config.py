"""Check the ``auto_config`` and ``auto_encrypt`` settings, and the saved file."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric import ec, rsa

from pyconsul.acl import jwts
from pyconsul.agent.cluster.auto_config import authorization_options
from pyconsul.agent.cluster.auto_config_client import has_unconfigured_cas
from pyconsul.agent.cluster.auto_config_file import FILE, Form, read_file
from pyconsul.agent.main import validated_config
from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.config.flags import ParsedFlags
from pyconsul.config.model import AgentConfig
from pyconsul.config.tls import alternative_names, wants_certificate
from pyconsul.endpoints.authmethod.jwks import JwksCache
from pyconsul.mesh.server_names import is_server_name
from pyconsul.types.errors import ConsulError, StartError


def with_auto_config(
    flags: ParsedFlags, config: AgentConfig, *, is_in_place: bool = False
) -> tuple[AgentConfig, list[Finding]]:
    """Return the configuration including the saved settings, and the findings."""
    path = Path(config.data_dir, FILE)
    try:
        if (options := authorization_options(config)).enabled:
            method = jwts.read_config(options.method)
            return config, [*_check_issuer(method, may_fetch=is_in_place)]
        is_enabled = config.raw.get("auto_config", {}).get("enabled")
        if not is_enabled or (saved := read_file(path)) is None:
            return config, []
        config, _ = validated_config(flags, saved.settings())
    except ConsulError as error:
        text = f"The agent would not start with auto_config: {error}"
        return config, [Finding(Severity.BLOCKER, text)]
    if saved.signed is None or not has_unconfigured_cas(config, saved.signed):
        return config, []
    text = (
        f"{path} has a CA certificate of the servers that this agent's ca_file and "
        "ca_path lack. pyconsul does not trust it at startup, so add it there if it "
        "has signed the servers' certificates"
    )
    return config, [Finding(Severity.WARNING, text)]


def _check_issuer(method: jwts.JwtConfig, *, may_fetch: bool) -> Iterator[Finding]:
    """Load the keys that verify intro tokens, and compare them with the algorithms."""
    keys = jwts.read_keys(method.public_keys)
    try:
        if may_fetch and not keys:
            keys = asyncio.run(JwksCache().find(method)).keys
    except ConsulError as error:
        yield Finding.unchecked(f"auto_config's JWT issuer was not checked: {error}")
    possible = {name for key in keys for name in _algorithms_of(key)}
    rejected = (possible if keys else jwts.ALGORITHMS) - {*method.algorithms}
    if rejected and method.algorithms and not method.discovery_url:
        # A key does not show whether the issuer uses it, or with which RSA algorithm.
        yield Finding(
            Severity.BLOCKER if rejected == possible else Severity.NOTE,
            "Unlike Consul, pyconsul enforces auto_config's jwt_supported_algs. Add "
            f"the issuer's algorithm if it is one of these: {listed([*rejected], 10)}",
        )


def _algorithms_of(key: object) -> list[str]:
    if isinstance(key, ec.EllipticCurvePublicKey):
        return [f"ES{min(key.key_size, 512)}"]  # ES512 uses the curve P-521.
    prefixes = ("RS", "PS") if isinstance(key, rsa.RSAPublicKey) else "Ed"
    return [name for name in jwts.ALGORITHMS if name.startswith(prefixes)]


def check_names(config: AgentConfig) -> Iterator[Finding]:
    """Report the DNS names for which this agent would get no certificate."""
    names = alternative_names(config.raw)[0] if wants_certificate(config.raw) else []
    for name in names:
        if is_server_name(name, config.domain, [config.datacenter]):
            text = f"pyconsul signs the DNS name {name} only for servers. Remove it"
            yield Finding(Severity.BLOCKER, f"{text} from dns_san or dns_sans")


def check_saved_file(data_dir: str, *, is_for_consul: bool) -> Iterator[Finding]:
    """Report a running agent's ``auto-config.json`` if the next program rejects it."""
    path = Path(data_dir, FILE)
    try:
        saved = read_file(path)
    except StartError as error:
        text = f"An agent that runs as this user would not start: {error}"
        yield Finding(Severity.BLOCKER, text)
        return
    if is_for_consul and saved is not None and saved.signed is None:
        is_old = saved.form is Form.SETTINGS_ONLY
        reason = (
            "pyconsul 0.11 or earlier wrote it" if is_old else "it has no certificate"
        )
        yield Finding(
            Severity.BLOCKER,
            f"Consul cannot read {path}, because {reason}. Delete it before you start "
            "Consul, and give the agent a valid intro token for auto_config",
        )
