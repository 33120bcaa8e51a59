"""Peering tokens, and the names and addresses in them. Error texts are Consul's."""

from __future__ import annotations

import base64
import re

import msgspec

from pyconsul.types.errors import ConsulError
from pyconsul.types.peering.records import RemoteInfo
from pyconsul.types.records import Record
from pyconsul_support.formats.host_port import split_host_port
from pyconsul_support.limits import Limit
from pyconsul_support.redaction import SecretStr, hide_secrets

ADDRESSES_MAX = Limit(256, "peering_addresses")
"""Server addresses of a cluster peer; a longer list is rejected."""
ROOTS_MAX = Limit(64, "peering_roots")
"""CA certificates of a cluster peer; a token or trust bundle with more is rejected."""
_ROOT_LENGTH_MAX = 16 << 10
_TOKEN_LENGTH_MAX = 1 << 20
_PEER_NAME = re.compile(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?")
_HOST = re.compile(r"[A-Za-z0-9_.:%-]{1,255}")
_LABEL = re.compile(r"[A-Za-z0-9_.-]{0,253}")
_INFIX = ".peering."


@hide_secrets
class Token(Record, frozen=True, kw_only=True):
    """What the dialer needs to reach and authenticate the acceptor."""

    ca: list[str] | None = msgspec.field(name="CA", default=None)
    manual_server_addresses: list[str] | None = None
    server_addresses: list[str] | None = None
    server_name: str = ""
    peer_id: str = msgspec.field(name="PeerID", default="")
    establishment_secret: SecretStr = ""
    remote: RemoteInfo = RemoteInfo()


def encode_token(token: Token) -> str:
    """Return the text that an operator gives to the peer."""
    return base64.b64encode(msgspec.json.encode(token)).decode()


def decode_token(text: str) -> Token:
    """Decode and validate a token; raises ``ConsulError``."""
    if len(text) > _TOKEN_LENGTH_MAX:
        raise _undecodable("it is too long")
    try:
        data = base64.b64decode("".join(text.split()), validate=True)
    except ValueError:
        raise _undecodable("it is incomplete or is not base64") from None
    try:
        token = msgspec.json.decode(data, type=Token)
    except ValueError, RecursionError, msgspec.DecodeError:
        raise _undecodable("it is incomplete or has other content") from None
    if not (token.server_addresses or token.manual_server_addresses):
        raise ConsulError("peering token server addresses value is empty")
    check_addresses(token.server_addresses or [])
    check_addresses(token.manual_server_addresses or [])
    if not token.peer_id:
        raise ConsulError("peering token peer ID value is empty")
    try:
        check_roots(token.ca or [])
    except ConsulError as error:
        raise ConsulError(f"peering token invalid CA: {error}") from None
    if not (trust_domain_of(token.server_name) and is_dns_name(token.server_name)):
        raise ConsulError("peering token server name value is empty or invalid")
    check_remote(token.remote)
    return token


def _undecodable(reason: str) -> ConsulError:
    return ConsulError(
        f"failed to decode token: the peering token is invalid, because {reason}. Use "
        "the whole output of 'peering generate-token' in the other cluster"
    )


def check_peer_name(name: str) -> None:
    """Raise ``ConsulError`` unless ``name`` can name a peering."""
    if not _PEER_NAME.fullmatch(name):
        raise ConsulError(
            f"{name} is not a valid peer name: a valid peering name must consist of "
            "lower case alphanumeric characters or '-', and must start and end with an "
            "alphanumeric character"
        )


def check_addresses(addresses: list[str]) -> None:
    """Raise ``ConsulError`` unless each address has the form ``HOST:PORT``."""
    if ADDRESSES_MAX.is_below(len(addresses)):
        raise ConsulError(f"a peering can have at most {ADDRESSES_MAX} addresses")
    for address in addresses:
        try:
            host, port = split_host_port(address)
        except ValueError:
            host, port = "", 0
        if not (port and _HOST.fullmatch(host)):
            raise ConsulError(f"{address[:300]} is not a valid peering server address")


def check_roots(pems: list[str]) -> None:
    """Raise ``ConsulError`` unless ``pems`` is a usable list of CA certificates."""
    from pyconsul.mesh import certificates  # This import is slow.

    if not pems or ROOTS_MAX.is_below(len(pems)):
        raise ConsulError(f"there must be from 1 to {ROOTS_MAX} CA certificates")
    for pem in pems:
        if len(pem) > _ROOT_LENGTH_MAX or not pem.isascii():
            raise ConsulError("a CA certificate is too large or is not PEM")
        try:
            certificates.read_certificates(pem)
        except ValueError as error:
            raise ConsulError(str(error)) from None


def check_remote(remote: RemoteInfo) -> None:
    """Raise ``ConsulError`` unless the location that a peer reports is plausible."""
    place = remote.locality.region + remote.locality.zone if remote.locality else ""
    names = remote.partition + remote.datacenter
    if not (_LABEL.fullmatch(names) and place.isprintable() and len(place) <= 512):
        raise ConsulError("the peer's datacenter, partition or locality is invalid")


def is_dns_name(name: str) -> bool:
    """Return whether ``name`` has the syntax of a host name."""
    labels = name.split(".")
    return bool(_LABEL.fullmatch(name)) and all(0 < len(part) < 64 for part in labels)


def server_name(datacenter: str, trust_domain: str) -> str:
    """Return the TLS name of a cluster's servers for peering."""
    return f"server.{datacenter}{_INFIX}{trust_domain}"


def trust_domain_of(name: str) -> str:
    """Return the trust domain in a ``server_name``, or ``""`` for any other name."""
    head, _, domain = name.lower().rpartition(_INFIX)
    return domain if head.startswith("server.") else ""
