"""The files of a cluster with every door locked, for ``pyconsul secure-init``."""

from __future__ import annotations

import ipaddress
import json
import os
import re
import shlex
import uuid
from binascii import b2a_base64
from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field
from typing import Any

from .certificates import Authority, make_certificate

SETTINGS = "cluster.json"
CA = "tls/ca.pem"
"""In a folder of its own: agents read all files of the configuration's."""
_CERT, _KEY = "tls/cert.pem", "tls/key.pem"
HTTPS_PORT = 8501
_DATACENTER = re.compile(r"[a-z0-9_-]+")
_HOST = re.compile(r"[A-Za-z0-9]([A-Za-z0-9.-]*[A-Za-z0-9])?")
_AGENTS = 'node_prefix "" { policy = "write" } service_prefix "" { policy = "write" }'
_DNS = (
    'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" } '
    'query_prefix "" { policy = "read" }'
)

Files = dict[str, bytes]
"""Contents by name."""


def _uuid() -> str:
    return str(uuid.uuid4())


def _gossip_key() -> str:
    return b2a_base64(os.urandom(32), newline=False).decode()


@dataclass(slots=True, kw_only=True)
class Cluster:
    """What all machines have in common; secrets are made with it."""

    datacenter: str
    domain: str
    founders: list[str]
    """Addresses of the servers that begin the cluster."""
    servers: list[str]
    encrypt: str = field(default_factory=_gossip_key)
    management: str = field(default_factory=_uuid)
    agents: str = field(default_factory=_uuid)
    dns: str = field(default_factory=_uuid)
    signs_clients: bool = False
    """Client agents get certificates from the servers, and renew them themselves.
    Clusters of before this was there have them as files.
    """

    def __post_init__(self) -> None:
        """Raise ``ValueError`` for names that could not be."""
        if _DATACENTER.fullmatch(self.datacenter) is None:
            raise ValueError(
                f'-datacenter "{self.datacenter}": only a-z, 0-9, - and _ are allowed'
            )
        for name in (self.domain, *self.servers):
            if not is_address(name) and _HOST.fullmatch(name) is None:
                raise ValueError(f'"{name}" is neither an address nor a name')

    def dump(self) -> bytes:
        """Return all of it for ``cluster.json``."""
        return json.dumps(asdict(self), indent=2).encode() + b"\n"

    @classmethod
    def load(cls, data: bytes) -> Cluster:
        """Return what ``dump`` has written; raises ``ValueError``."""
        try:
            found: dict[str, Any] = json.loads(data)
            return cls(**found)
        except TypeError as error:
            raise ValueError(str(error)) from None

    @property
    def tried_out(self) -> bool:
        """All servers run on this machine, each at a loopback address of its own."""
        return all(map(is_loopback, self.servers))


def is_address(text: str) -> bool:
    """Tell whether a text is an IP address."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def is_loopback(text: str) -> bool:
    """Tell whether a text is an address of this machine alone."""
    return is_address(text) and ipaddress.ip_address(text).is_loopback


def server_folder(address: str) -> str:
    """Return the name of a server's folder."""
    return f"server-{address.replace(':', '-')}"


def certificate(
    cluster: Cluster, authority: Authority, kind: str, days: int, host: str = ""
) -> Files:
    """Return a certificate and its key, for a server of the name or address."""
    by_address = is_address(host)
    made = make_certificate(
        authority,
        kind,
        cluster.datacenter,
        cluster.domain,
        days,
        addresses=[host] if by_address and host != "127.0.0.1" else [],
        dns_names=[host] if host and not by_address else [],
    )
    return {_CERT: made.certificate, _KEY: made.key}


def server_config(cluster: Cluster, address: str) -> bytes:
    """Return the configuration of a server."""
    founds = address in cluster.founders
    lines = [
        f"# Server {address} of {cluster.datacenter}. There are secrets in this file.",
        "server = true",
        *([f"bootstrap_expect = {len(cluster.founders)}"] if founds else []),
        *_common(cluster, address),
        *_certificates(cluster, server=True),
        "",
        "# For people: it asks for a certificate and a token.",
        f"ports {{ https = {HTTPS_PORT} }}",
        f"addresses {{ https = {_text(_listening(address))} }}",
        "",
        *_acl(cluster, _agent_tokens(cluster), founds=founds),
    ]
    return _joined(lines)


def client_config(cluster: Cluster) -> bytes:
    """Return the configuration of all client agents."""
    head = f"# A client agent of {cluster.datacenter}. There are secrets in this file."
    return _joined(
        [
            head,
            *_common(cluster, ""),
            *_certificates(cluster, server=False),
            "",
            *_acl(cluster, (), founds=False),
        ]
    )


def client_tokens(cluster: Cluster) -> bytes:
    """Return a file of its own, so that a machine can have another one there."""
    head = "# What this machine may register. A token of its own can take this place."
    return _joined([head, "acl {", "  tokens {", *_agent_tokens(cluster), "  }", "}"])


def _common(cluster: Cluster, address: str) -> Iterator[str]:
    yield f"datacenter = {_text(cluster.datacenter)}"
    yield f"domain = {_text(cluster.domain)}"
    yield 'data_dir = "/var/lib/pyconsul"'
    if is_address(address):
        yield f"bind_addr = {_text(address)}"
    if is_loopback(address):
        yield f"client_addr = {_text(address)}"
        yield f"node_name = {_text(server_folder(address).replace('.', '-'))}"
    yield f"retry_join = {json.dumps(cluster.servers)}"
    yield ""
    yield "# Gossip is encrypted, and agents believe each other by certificates alone."
    yield f"encrypt = {_text(cluster.encrypt)}"
    yield f"ca_file = {_text(CA)}"
    yield "verify_server_hostname = true"


def _certificates(cluster: Cluster, *, server: bool) -> Iterator[str]:
    if server or not cluster.signs_clients:
        yield f"cert_file = {_text(_CERT)}"
        yield f"key_file = {_text(_KEY)}"
        yield "verify_incoming = true"
    if cluster.signs_clients:
        yield "# Servers sign the certificates of client agents, which renew them."
        yield f"auto_encrypt {{ {'allow_tls' if server else 'tls'} = true }}"


def _agent_tokens(cluster: Cluster) -> Iterator[str]:
    yield f"    agent = {_text(cluster.agents)}"
    yield "    # Services and checks of the files in this folder."
    yield f"    config_file_service_registration = {_text(cluster.agents)}"


def _acl(cluster: Cluster, tokens: Iterable[str], *, founds: bool) -> Iterator[str]:
    yield "acl {"
    yield "  enabled = true"
    yield '  default_policy = "deny"'
    yield "  enable_token_persistence = true"
    yield "  tokens {"
    yield from tokens
    yield f"    dns = {_text(cluster.dns)}"
    if founds:
        yield f"    initial_management = {_text(cluster.management)}"
    yield "  }"
    if founds:
        yield "  # Made once, when the cluster begins."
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


def environment(cluster: Cluster, folder: str) -> bytes:
    """Return what a shell reads to have all commands ask the first server."""
    host = cluster.servers[0]
    host = f"[{host}]" if ":" in host else host
    values = {
        "CONSUL_HTTP_ADDR": f"https://{host}:{HTTPS_PORT}",
        "CONSUL_CACERT": os.path.join(folder, CA),
        "CONSUL_CLIENT_CERT": os.path.join(folder, _CERT),
        "CONSUL_CLIENT_KEY": os.path.join(folder, _KEY),
        "CONSUL_HTTP_TOKEN_FILE": os.path.join(folder, "management.token"),
    }
    return _joined(f"export {name}={shlex.quote(one)}" for name, one in values.items())


def _listening(address: str) -> str:
    return address if is_address(address) else "0.0.0.0"


def _text(value: str) -> str:
    return json.dumps(value)


def _joined(lines: Iterator[str] | list[str]) -> bytes:
    return "\n".join([*lines, ""]).encode()
