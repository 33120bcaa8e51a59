"""Generate the contents of the files that ``pyconsul secure-init`` writes."""

from __future__ import annotations

import contextlib
import hmac
import ipaddress
import json
import os
import re
import shlex
import uuid
from binascii import b2a_base64
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from cryptography import x509

from pyconsul.cli import ports
from pyconsul.cli.target_agent import CLUSTER_ADDRESS
from pyconsul.lib.ip_addresses import is_ip
from pyconsul_support.redaction import SecretStr, hide_secrets

from .certificates import CertificateAuthority, issue_certificate

KEEP = "keep"
SETTINGS = "cluster.json"
CA = "tls/ca.pem"
"""Relative path of the CA certificate. It is in a subdirectory, because agents try to
load every file in the configuration directory itself.
"""
CERT, _KEY = "tls/cert.pem", "tls/key.pem"
CREDENTIALS = {
    "CONSUL_CACERT": CA,
    "CONSUL_CLIENT_CERT": CERT,
    "CONSUL_CLIENT_KEY": _KEY,
    "CONSUL_HTTP_TOKEN_FILE": "management.token",
}
"""The files in ``keep`` that ``env.sh`` exports."""
HTTPS_PORT = int(ports.HTTPS.number)
GRPC_TLS_PORT = int(ports.GRPC_TLS.number)
_DATACENTER = re.compile(r"[a-z0-9_-]+")
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?")
_AGENTS = 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }'
_DNS = (
    'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } '
    'query_prefix "" { policy = "read" }'
)

Files = dict[str, bytes]
"""File contents, keyed by relative path."""


def _uuid() -> str:
    return str(uuid.uuid4())


def _gossip_key() -> str:
    return b2a_base64(os.urandom(32), newline=False).decode()


@hide_secrets
@dataclass(slots=True, kw_only=True)
class Cluster:
    """The settings and secrets shared by all machines; stored as ``cluster.json``.

    Secrets that are not passed to the constructor are generated.
    """

    datacenter: str
    domain: str
    founders: list[str]
    """Addresses of the initial servers, which bootstrap the cluster."""
    servers: list[str]
    encrypt: SecretStr = field(default_factory=_gossip_key)
    management: str = field(default_factory=_uuid)
    agents: str = field(default_factory=_uuid)
    dns: str = field(default_factory=_uuid)
    signs_clients: bool = False
    """Whether client agents obtain and renew certificates through ``auto_encrypt``.

    It is false for clusters created by older versions, which use certificate files.
    """
    grpc_tls: bool = False
    """Whether the servers open ``ports.grpc_tls``."""
    secondaries: dict[str, dict[str, list[str]]] = field(default_factory=lambda: {})
    """The ``founders`` and ``servers`` of each secondary datacenter."""
    areas: list[str] = field(default_factory=list[str])
    """The secondaries that reach the primary through a network area."""
    primary: Cluster | None = None
    """The primary datacenter, if this is a secondary. It is not stored."""

    def __post_init__(self) -> None:
        """Raise ``ValueError`` for an invalid datacenter, domain or server name."""
        if _DATACENTER.fullmatch(self.datacenter) is None:
            raise ValueError(
                f'-datacenter "{self.datacenter}": only a-z, 0-9, - and _ are allowed'
            )
        for name in (self.domain, *self.servers):
            check_host(name)

    def datacenters(self) -> list[Cluster]:
        """Return this datacenter and its secondaries, which share its address lists."""
        return [self, *map(self._secondary, self.secondaries)]

    def add_secondary(self, name: str, servers: Sequence[str]) -> Cluster:
        """Add and return a datacenter; raise ``ValueError`` if a name is invalid."""
        self.secondaries[name] = {"founders": list(servers), "servers": list(servers)}
        return self._secondary(name)

    def _secondary(self, name: str) -> Cluster:
        lists = self.secondaries[name]
        return replace(self, datacenter=name, secondaries={}, primary=self, **lists)

    def wan_peers(self) -> list[Cluster]:
        """Return the datacenters that this one joins, and that join this one.

        Both sides must join: a server stops after its first success, so a datacenter
        that has lost its data must find the others itself.
        """
        return [peer for peer in self._peers() if not self._shares_area(peer)]

    def area_peers(self) -> list[Cluster]:
        """Return the datacenters with which this one has a network area."""
        return [peer for peer in self._peers() if self._shares_area(peer)]

    def _peers(self) -> list[Cluster]:
        return [self.primary] if self.primary else self.datacenters()[1:]

    def _shares_area(self, peer: Cluster) -> bool:
        return (self if self.primary else peer).datacenter in self.areas

    @property
    def wan_servers(self) -> list[str]:
        """The addresses for ``retry_join_wan`` on this datacenter's servers."""
        return [address for peer in self.wan_peers() for address in peer.servers]

    def server_folder(self, address: str) -> str:
        """Return the relative path of a server's directory."""
        return self._folder(server_directory(address))

    @property
    def client_folder(self) -> str:
        """The relative path of the client agents' directory."""
        return self._folder("client")

    def _folder(self, name: str) -> str:
        return f"{self.datacenter}-{name}" if self.primary else name

    @property
    def script(self) -> str:
        """The name of the script in ``keep`` that points the CLI at this datacenter."""
        return f"env-{self.datacenter}.sh" if self.primary else "env.sh"

    def dump(self) -> bytes:
        """Serialize the cluster as the contents of ``cluster.json``."""
        stored = asdict(self)
        del stored["primary"]
        for key in ("secondaries", "areas"):
            if not stored[key]:
                del stored[key]  # Older releases reject the key.
        return json.dumps(stored, indent=2).encode() + b"\n"

    @classmethod
    def load(cls, data: bytes) -> Cluster:
        """Parse the contents of ``cluster.json``; raise ``ValueError`` if invalid."""
        try:
            config: dict[str, Any] = json.loads(data)
            return cls(**config)
        except (TypeError, ValueError) as error:
            raise ValueError(f"{KEEP}/{SETTINGS} is invalid: {error}") from None

    @property
    def is_local_trial(self) -> bool:
        """Whether all servers have loopback addresses, as in a single-machine trial."""
        return all(map(is_loopback, self.servers))


def check_host(name: str) -> None:
    """Raise ``ValueError`` unless ``name`` is an IP address or a host name."""
    if not is_ip(name) and _HOST.fullmatch(name) is None:
        raise ValueError(f'"{name}" is not a valid IP address or host name')


def is_loopback(text: str) -> bool:
    """Return whether the string is a loopback IP address."""
    return is_ip(text) and ipaddress.ip_address(text).is_loopback


def server_directory(address: str) -> str:
    """Return the name of the directory that contains a server's files."""
    return f"server-{address.replace(':', '-')}"


def certificate(
    cluster: Cluster,
    authority: CertificateAuthority,
    kind: str,
    days: int,
    host: str = "",
    old: bytes = b"",
) -> Files:
    """Issue a certificate and private key, and return the contents of both files.

    ``host`` is a server's DNS name or IP address to add to the certificate's SANs.
    The names in the ``old`` certificate are kept, because operators add their own.
    """
    names = {host}
    with contextlib.suppress(ValueError, x509.ExtensionNotFound):
        extensions = x509.load_pem_x509_certificate(old).extensions
        found = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        names.update(found.get_values_for_type(x509.DNSName))
        names.update(map(str, found.get_values_for_type(x509.IPAddress)))
    role = f"{kind}.{cluster.datacenter}.{cluster.domain}"
    if kind == "server":
        # Mesh gateways address a server by its node name, which is not known yet.
        names.add(f"*.{role}")
    extra = sorted(names - {"", "localhost", "127.0.0.1", role})
    pair = issue_certificate(
        authority,
        kind,
        cluster.datacenter,
        cluster.domain,
        days,
        addresses=[name for name in extra if is_ip(name)],
        dns_names=[name for name in extra if not is_ip(name)],
    )
    return {CERT: pair.certificate, _KEY: pair.key}


def server_config(cluster: Cluster, address: str, replication: str = "") -> bytes:
    """Return the HCL configuration file for the server at ``address``."""
    bootstraps = address in cluster.founders
    tokens = list(_agent_tokens(cluster, cluster.server_folder(address)))
    if replication:
        tokens.append(f"    replication = {_text(replication)}")
    lines = [
        f"# Server {address} in datacenter {cluster.datacenter}. This file contains "
        "secrets.",
        "server = true",
        *([f"bootstrap_expect = {len(cluster.founders)}"] if bootstraps else []),
        *_common(cluster, address),
        *_certificates(cluster, server=True),
        "",
        "# HTTPS API for operators. It requires a client certificate and an ACL token.",
        f"ports {{ https = {HTTPS_PORT} }}",
        f"addresses {{ https = {_text(_listening(address))} }}",
        "",
        *_acl(cluster, tokens, bootstraps=bootstraps and not cluster.primary),
    ]
    return _joined(lines)


def grpc_config(cluster: Cluster, address: str) -> Files:
    """Return the file that opens a server's gRPC TLS port, if the cluster uses it.

    It is a separate file, so that adding it later keeps the edits to ``pyconsul.hcl``.
    """
    lines = [
        "# gRPC over TLS. Clients prove themselves with a token, not a certificate.",
        f"ports {{ grpc_tls = {GRPC_TLS_PORT} }}",
        f"addresses {{ grpc_tls = {_text(_listening(address))} }}",
    ]
    return {"grpc.hcl": _joined(lines)} if cluster.grpc_tls else {}


def area_file(peer: Cluster) -> str:
    """Return the name of the file that declares the network area with ``peer``."""
    return f"area-{peer.datacenter}.hcl"


def area_config(peer: Cluster) -> Files:
    """Return the file with which a server declares its network area with ``peer``."""
    lines = [
        f"# The network area with {peer.datacenter}, which uses only the RPC port.",
        "areas = [{",
        f"  peer_datacenter = {_text(peer.datacenter)}",
        f"  retry_join = {json.dumps(peer.servers)}",
        "}]",
    ]
    return {area_file(peer): _joined(lines)}


def recovery_config(removed: Sequence[str]) -> bytes:
    """Return the file with which a new server joins the servers that it replaces."""
    return _joined(
        [
            "# This server copies the data from the servers that it replaces.",
            "# Do not start it with this file if you want to restore a snapshot.",
            f"retry_join = {json.dumps(removed)}",
        ]
    )


def client_config(cluster: Cluster) -> bytes:
    """Return the HCL configuration file that all client agents share."""
    head = (
        f"# Client agent in datacenter {cluster.datacenter}. This file contains "
        "secrets."
    )
    return _joined(
        [
            head,
            *_common(cluster, ""),
            *_certificates(cluster, server=False),
            "",
            *_acl(cluster, (), bootstraps=False),
        ]
    )


def client_tokens(cluster: Cluster) -> bytes:
    """Return the contents of ``tokens.hcl``, which holds a client agent's ACL tokens.

    It is a separate file so that each machine can be given different tokens.
    """
    head = "# Agent tokens. To restrict a machine, give it a separate token here."
    tokens = _agent_tokens(cluster, cluster.client_folder)
    return _joined([head, "acl {", "  tokens {", *tokens, "  }", "}"])


def _common(cluster: Cluster, address: str) -> Iterator[str]:
    yield f"datacenter = {_text(cluster.datacenter)}"
    yield f"domain = {_text(cluster.domain)}"
    yield 'data_dir = "/var/lib/pyconsul"'
    if is_ip(address):
        yield f"bind_addr = {_text(address)}"
    if is_loopback(address):
        yield f"client_addr = {_text(address)}"
        yield f"node_name = {_text(server_directory(address).replace('.', '-'))}"
    yield f"retry_join = {json.dumps(cluster.servers)}"
    if cluster.primary:
        yield f"primary_datacenter = {_text(cluster.primary.datacenter)}"
    if address and cluster.wan_servers:
        yield f"retry_join_wan = {json.dumps(cluster.wan_servers)}"
    yield ""
    yield "# Gossip is encrypted, and agents verify each other with TLS certificates."
    yield f"encrypt = {_text(cluster.encrypt)}"
    yield f"ca_file = {_text(CA)}"
    yield "verify_server_hostname = true"


def _certificates(cluster: Cluster, *, server: bool) -> Iterator[str]:
    if server or not cluster.signs_clients:
        yield f"cert_file = {_text(CERT)}"
        yield f"key_file = {_text(_KEY)}"
        yield "verify_incoming = true"
    if cluster.signs_clients:
        yield "# The servers issue certificates to client agents, which renew them."
        yield f"auto_encrypt {{ {'allow_tls' if server else 'tls'} = true }}"


def _agent_tokens(cluster: Cluster, folder: str) -> Iterator[str]:
    yield f"    agent = {_text(cluster.agents)}"
    yield "    # Registers the services and checks defined in this directory."
    yield f"    config_file_service_registration = {_text(cluster.agents)}"
    # It is derived, so that repeating an interrupted run writes the same file. Client
    # agents lack the first secret, and a rotation replaces the second.
    key = (cluster.management + cluster.agents).encode()
    recovery = uuid.UUID(bytes=hmac.digest(key, folder.encode(), "sha256")[:16])
    yield "    # The commands leave and reload use it with -config-dir."
    yield f"    agent_recovery = {_text(str(recovery))}"


def _acl(cluster: Cluster, tokens: Iterable[str], *, bootstraps: bool) -> Iterator[str]:
    yield "acl {"
    yield "  enabled = true"
    yield '  default_policy = "deny"'
    yield "  enable_token_persistence = true"
    if cluster.primary:
        yield "  enable_token_replication = true"
    yield "  tokens {"
    yield from tokens
    yield f"    dns = {_text(cluster.dns)}"
    if bootstraps:
        yield f"    initial_management = {_text(cluster.management)}"
    yield "  }"
    if bootstraps:
        yield "  # These tokens are created once, when the cluster is bootstrapped."
        yield "  first_tokens = ["
        for name, secret, rules in (
            ("agents", cluster.agents, _AGENTS),
            ("dns", cluster.dns, _DNS),
        ):
            yield (
                f"    {{ name = {_text(name)}, secret = {_text(secret)}, "
                f"rules = {_text(rules)} }},"
            )
        yield "  ]"
    yield "}"


def environment(cluster: Cluster, directory: str) -> bytes:
    """Return the contents of ``env.sh``, which gives the CLI admin access.

    The script exports the first server's address, the TLS files and the path of the
    management token.
    """
    values = {"CONSUL_HTTP_ADDR": https_url(cluster.servers[0])}
    values |= {
        name: os.path.join(directory, file) for name, file in CREDENTIALS.items()
    }
    exports = (f"export {name}={shlex.quote(value)}" for name, value in values.items())
    return with_cluster_address(_joined(exports))


def with_cluster_address(script: bytes) -> bytes:
    """Mark the address in ``env.sh``, so that ``leave`` does not stop that server."""
    if CLUSTER_ADDRESS.encode() in script:
        return script
    mark = f'\nexport {CLUSTER_ADDRESS}="$CONSUL_HTTP_ADDR"\n'
    return script.removesuffix(b"\n") + mark.encode()


def https_url(address: str) -> str:
    """Return the URL of a server's HTTPS API."""
    host = f"[{address}]" if ":" in address else address
    return f"https://{host}:{HTTPS_PORT}"


def _listening(address: str) -> str:
    return address if is_ip(address) else "0.0.0.0"


def _text(value: str) -> str:
    return json.dumps(value)


def _joined(lines: Iterator[str] | list[str]) -> bytes:
    return "\n".join([*lines, ""]).encode()
