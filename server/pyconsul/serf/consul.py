"""Consul's conventions on top of Serf.

They cover the tags that agents advertise, the checks that decide which nodes can join a
pool, and the encoding of user events.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn, cast

import msgspec

from pyconsul.gossip.messages import MergeRefusedError
from pyconsul.serf.member import Member, Status
from pyconsul.serf.member import UserEvent as SerfEvent
from pyconsul.types import gomsgpack
from pyconsul.types.consul_versions import LATEST, Version
from pyconsul.types.records import UserEvent
from pyconsul_support.bounded import memoize
from pyconsul_support.formats.host_port import split_host_port

EVENT_PREFIX: Final = "consul:event:"
NEW_LEADER_EVENT: Final = "consul:new-leader"
ROLE_SERVER: Final = "consul"
ROLE_CLIENT: Final = "node"
PROTOCOL_VERSION: Final = 2
PROTOCOL_MIN: Final = 2
PROTOCOL_MAX: Final = 3
RAFT_VERSION: Final = 3
ACLS_DISABLED: Final = "0"
ACLS_ENABLED: Final = "1"
ACLS_LEGACY: Final = "2"
ACLS_UNKNOWN: Final = "3"
"""The ACL mode assumed if a member's ``acls`` tag is missing or invalid.

This value is never sent in a tag.
"""
PYCONSUL_TAG: Final = "pyconsul"
"""The tag that holds pyconsul's own version. Consul and pyconsul 0.1 do not send it."""
UNSYNCED_TAG: Final = "unsynced"
"""The tag of an agent whose services in the catalog can be out of date.

The leader does not mark a failed node as alive while it has this tag.
"""
UNVERSIONED_BUILD: Final = "1.10.11:"
"""The ``build`` tag of pyconsul 0.1. Consul's tag also has a revision."""
_UNIQUE_IDS_SINCE: Final = (0, 8, 5)
"""The first Consul version that generates unique node IDs."""
_HOLDERS_MAX: Final = 1 << 16
"""The most node IDs that the duplicate ID check for joining members remembers.

Above this number, the check forgets all IDs. A limit is needed because the IDs come
from untrusted peers.
"""
_RPC_HOST: Final = "rpc_host"
_SEGMENT: Final = "sl_"
_BUILD = re.compile(r"[0-9]{1,9}\.[0-9]{1,9}\.[0-9]{1,9}")
_INTEGER = re.compile(r"[+-]?[0-9]{1,18}")
_WITH_PEERING = 2
"""The value of the feature flag ``nf`` since pyconsul supports cluster peering."""
FEATURE_LEVEL: Final = 5
"""This release's value of the feature flag ``nf``, which Consul does not send.

A release that adds to ``state/features.py`` raises it. pyconsul 0.2 sends 1.
"""


class AgentTags(msgspec.Struct, frozen=True, kw_only=True):
    """The information that every agent advertises in its Serf tags."""

    datacenter: str
    node_id: str
    version: str
    """The Consul version, such as ``1.22.0``.

    The ``build`` tag consists of this version and the revision.
    """
    revision: str = ""
    pyconsul_version: str = ""
    segment: str = ""
    acls: str = ACLS_DISABLED
    reconnect_timeout: str = ""
    """How long peers keep this client agent after it fails, as a Go duration."""


class ServerTags(AgentTags, frozen=True, kw_only=True):
    """The information that a server advertises in its Serf tags."""

    port: int
    """The server's RPC port."""
    wan_join_port: int = 0
    bootstrap: bool = False
    expect: int = 0
    grpc_port: int = 0
    grpc_tls_port: int = 0
    use_tls: bool = False
    read_replica: bool = False
    rpc_host: str = ""
    """The RPC host, if it differs from the server's address in the gossip pool."""
    segments: Mapping[str, str] = {}
    """The ``ip:port`` of the server's gossip listener in each network segment.

    The server's own segment is not included. The IP is omitted if it equals the
    server's member address, because tags are limited to 512 bytes in total.
    """


class ServerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A server's identity and capabilities, parsed from its Serf tags."""

    name: str
    """The member name, which is ``NODE.DATACENTER`` in the WAN pool."""
    id: str
    datacenter: str
    segment: str
    host: str
    """The host on which the server serves RPC at ``port``."""
    port: int
    wan_join_port: int
    bootstrap: bool
    expect: int
    build: tuple[int, int, int]
    version: int
    """Consul's protocol version."""
    acls: str
    non_voter: bool
    use_tls: bool
    feature_flags: Mapping[str, int]
    status: Status
    is_consul: bool = False

    @property
    def address(self) -> tuple[str, int]:
        """The server's RPC address as (host, port)."""
        return (self.host, self.port)


def client_tags(agent: AgentTags) -> dict[str, str]:
    """Return the tags of a client agent."""
    tags = _common(agent, ROLE_CLIENT)
    if agent.reconnect_timeout:
        tags["rc_tm"] = agent.reconnect_timeout
    return tags


def lan_tags(server: ServerTags) -> dict[str, str]:
    """Return a server's tags in its LAN pool."""
    tags = wan_tags(server)
    tags["segment"] = server.segment
    if server.rpc_host:
        tags[_RPC_HOST] = server.rpc_host
    for name, address in server.segments.items():
        tags[_SEGMENT + name] = address
    if server.wan_join_port > 0:
        tags["wan_join_port"] = str(server.wan_join_port)
    return tags


def wan_tags(server: ServerTags) -> dict[str, str]:
    """Return a server's tags in the WAN pool."""
    tags = _common(server, ROLE_SERVER)
    tags["segment"] = ""
    tags["port"] = str(server.port)
    tags["raft_vsn"] = str(RAFT_VERSION)
    tags["ft_fs"] = "1"
    tags["ft_si"] = "1"
    tags["ft_nf"] = str(FEATURE_LEVEL)
    if server.bootstrap or server.expect == 1:
        tags["bootstrap"] = "1"
    elif server.expect > 1:
        tags["expect"] = str(server.expect)
    if server.read_replica:
        tags["nonvoter"] = "1"
        tags["read_replica"] = "1"
    if server.use_tls:
        tags["use_tls"] = "1"
    if server.grpc_port > 0:
        tags["grpc_port"] = str(server.grpc_port)
    if server.grpc_tls_port > 0:
        tags["grpc_tls_port"] = str(server.grpc_tls_port)
    return tags


def storage_version(server: ServerInfo) -> Version:
    """Return the Consul version whose fields and records a server can store.

    pyconsul servers use the feature flag ``nf``, because operators can change the
    version that they advertise.
    """
    return LATEST if "nf" in server.feature_flags else server.build[:2]


def supports_peering(server: ServerInfo) -> bool:
    """Return whether a server can apply the Raft commands of cluster peering."""
    level = server.feature_flags.get("nf")
    return server.build[:2] >= (1, 14) if level is None else level >= _WITH_PEERING


def wan_name(node_name: str, datacenter: str) -> str:
    """Return a server's name in the WAN pool."""
    return f"{node_name}.{datacenter}"


def server_info(member: Member) -> ServerInfo | None:
    """Parse a server's tags; return ``None`` for a client or for invalid tags."""
    tags = member.tags
    if tags.get("role") != ROLE_SERVER:
        return None
    port = _integer(tags.get("port"))
    version = _integer(tags.get("vsn"))
    raft_version = _integer(tags.get("raft_vsn"))
    expect = _integer(tags.get("expect"), absent=0)
    wan_join_port = _integer(tags.get("wan_join_port"), absent=0)
    build = build_version(tags.get("build", ""))
    flags = {
        name[len("ft_") :]: _integer(value)
        for name, value in tags.items()
        if name.startswith("ft_")
    }
    if (
        port is None
        or not 0 < port < 1 << 16
        or version is None
        or raft_version is None
        or expect is None
        or wan_join_port is None
        or build is None
        or None in flags.values()
    ):
        return None
    datacenter = tags.get("dc", "")
    return ServerInfo(
        name=member.name,
        id=tags.get("id", ""),
        datacenter=datacenter,
        segment=tags.get("segment", ""),
        host=tags.get(_RPC_HOST) or member.host,
        port=port,
        wan_join_port=wan_join_port,
        bootstrap="bootstrap" in tags,
        expect=expect,
        build=build,
        version=version,
        acls=acl_mode(member),
        non_voter="nonvoter" in tags or "read_replica" in tags,
        use_tls="use_tls" in tags,
        feature_flags=cast(dict[str, int], flags),
        status=member.status,
        is_consul=runs_consul(tags),
    )


def segment_listener(member: Member, segment: str) -> tuple[str, int] | None:
    """Return a server's gossip host and port in a network segment, from its tags.

    Return ``None`` if the server advertises no valid address for that segment.
    """
    text = member.tags.get(_SEGMENT + segment)
    if not text:
        return None
    try:
        host, port = split_host_port(text)
    except ValueError:
        return None
    return host or member.host, port


@memoize()
def build_version(text: str) -> tuple[int, int, int] | None:
    """Return the (major, minor, patch) version in a ``build`` tag, or ``None``."""
    match = _BUILD.search(text)
    if match is None:
        return None
    major, minor, patch = map(int, match.group().split("."))
    return major, minor, patch


def pyconsul_version(member: Member) -> tuple[int, int, int] | None:
    """Return the version of pyconsul that a member runs, as (major, minor, patch).

    Return ``None`` if the member runs Consul or pyconsul 0.1. The version comes from a
    pyconsul-specific tag. The ``build`` tag is not used, because operators can set it
    to any value with the config key ``version``.
    """
    return build_version(member.tags.get(PYCONSUL_TAG, ""))


def runs_consul(tags: Mapping[str, str]) -> bool:
    """Return whether a member's tags are those of Consul and not of pyconsul."""
    is_marked = PYCONSUL_TAG in tags or "ft_nf" in tags
    return not is_marked and tags.get("build") != UNVERSIONED_BUILD


def acl_mode(member: Member) -> str:
    """Return a member's ACL mode from its ``acls`` tag.

    Return ``ACLS_UNKNOWN`` if the tag is missing or invalid.
    """
    mode = member.tags.get("acls", "")
    known = (ACLS_DISABLED, ACLS_ENABLED, ACLS_LEGACY)
    return mode if mode in known else ACLS_UNKNOWN


def lan_merge_check(
    *,
    datacenter: str,
    segment: str,
    node_id: str,
    node_name: str,
    known: Callable[[str], Member | None] = lambda _: None,
) -> Callable[[Sequence[Member]], None]:
    """Return a function that checks whether members may join a LAN gossip pool.

    The function raises ``MergeRefusedError`` for a member of another datacenter or
    segment. It also rejects a member that has the node ID of another live member,
    because a duplicate ID in the pool would prevent all further joins.

    ``node_id`` and ``node_name`` identify the local agent. ``known(name)`` returns the
    current pool member with that name, or ``None``.
    """
    holders: dict[str, str] = {}

    def check(members: Sequence[Member]) -> None:
        names: dict[str, str] = {}
        for member in members:
            if member.status not in (Status.FAILED, Status.LEFT):
                _check_id(member, node_id, node_name, names)
            role = member.tags.get("role")
            theirs = member.tags.get("dc", "")
            if role in (ROLE_SERVER, ROLE_CLIENT) and theirs != datacenter:
                raise MergeRefusedError(
                    f"Member '{member.name}' part of wrong datacenter '{theirs}'"
                )
            other = member.tags.get("segment", "")
            if other != segment:
                raise MergeRefusedError(
                    f"Member '{member.name}' part of wrong segment '{other}'"
                    f" (expected '{segment}')"
                )
        for theirs, name in names.items():
            holder = known(holders.get(theirs, ""))
            if holder is not None and _holds(holder, theirs, but=name):
                _reject_duplicate_id(name, theirs, holder.name)
        if len(holders) > _HOLDERS_MAX:
            holders.clear()
        holders.update(names)

    return check


def wan_merge_check(members: Sequence[Member]) -> None:
    """Raise ``MergeRefusedError`` if a member does not belong in the WAN pool.

    Without this check, joining a LAN port by mistake would merge the whole LAN pool.
    """
    for member in members:
        server = server_info(member)
        if server is None:
            raise MergeRefusedError(f"Member '{member.name}' is not a server")
        if not member.name.endswith(f".{server.datacenter}"):
            raise MergeRefusedError(
                f"Member '{member.name}' is part of a LAN pool: use the serf_wan port "
                "to join a WAN pool"
            )


def area_merge_check(*datacenters: str) -> Callable[[Sequence[Member]], None]:
    """Return a function that checks whether members may join a network area.

    A network area is a gossip pool for the servers of two datacenters. The function
    raises ``MergeRefusedError`` unless each member is a server in one of the given
    ``datacenters``.
    """

    def check(members: Sequence[Member]) -> None:
        wan_merge_check(members)
        for member in members:
            theirs = member.tags.get("dc", "")
            if theirs not in datacenters:
                raise MergeRefusedError(
                    f"Member '{member.name}' part of wrong datacenter '{theirs}'"
                )

    return check


def encode_user_event(event: UserEvent) -> tuple[str, bytes]:
    """Return the Serf event name and payload for a Consul user event.

    Unlike the rest of gossip, the payload uses the new msgpack format. Empty filters
    and payloads are omitted, and so is the Lamport time, which Serf assigns.
    """
    fields: dict[str, Any] = {
        "ID": event.id,
        "n": event.name,
        "nf": event.node_filter,
        "p": event.payload,
        "sf": event.service_filter,
        "tf": event.tag_filter,
        "v": event.version,
    }
    kept = {
        key: value for key, value in fields.items() if value or key in ("ID", "n", "v")
    }
    return EVENT_PREFIX + event.name, msgspec.msgpack.encode(kept)


def decode_user_event(event: SerfEvent) -> UserEvent | None:
    """Decode a Consul user event; return ``None`` for other or malformed events."""
    if not event.name.startswith(EVENT_PREFIX):
        return None
    try:
        # This decoder accepts both msgpack formats.
        plain = gomsgpack.decode(event.payload, _EventPayload)
    except gomsgpack.MsgpackError, RecursionError:
        return None
    return UserEvent(
        id=plain.id,
        name=plain.name,
        payload=plain.payload,
        node_filter=plain.node_filter,
        service_filter=plain.service_filter,
        tag_filter=plain.tag_filter,
        version=plain.version,
        l_time=event.ltime,
    )


class _EventPayload(msgspec.Struct, frozen=True, kw_only=True):
    id: str = msgspec.field(name="ID", default="")
    name: str = msgspec.field(name="n", default="")
    payload: bytes = msgspec.field(name="p", default=b"")
    node_filter: str = msgspec.field(name="nf", default="")
    service_filter: str = msgspec.field(name="sf", default="")
    tag_filter: str = msgspec.field(name="tf", default="")
    version: int = msgspec.field(name="v", default=0)


def _common(agent: AgentTags, role: str) -> dict[str, str]:
    tags = {
        "role": role,
        "dc": agent.datacenter,
        "segment": agent.segment,
        "id": agent.node_id,
        "vsn": str(PROTOCOL_VERSION),
        "vsn_min": str(PROTOCOL_MIN),
        "vsn_max": str(PROTOCOL_MAX),
        "build": f"{agent.version}:{agent.revision}",
        "acls": agent.acls,
    }
    if agent.pyconsul_version:
        tags[PYCONSUL_TAG] = agent.pyconsul_version
    return tags


def _check_id(
    member: Member, node_id: str, node_name: str, names: dict[str, str]
) -> None:
    """Raise ``MergeRefusedError`` if a member's node ID belongs to another node name.

    ``node_id`` and ``node_name`` identify the local agent. ``names`` maps the node IDs
    seen so far to their names, and this member is added to it.
    """
    theirs = member.tags.get("id", "")
    build = build_version(member.tags.get("build", ""))
    if not theirs or build is None or build < _UNIQUE_IDS_SINCE:
        return
    if theirs == node_id and member.name != node_name:
        raise MergeRefusedError(
            f"Member '{member.name}' has conflicting node ID '{theirs}'"
            " with this agent's ID"
        )
    other = names.setdefault(theirs, member.name)
    if other != member.name:
        _reject_duplicate_id(member.name, theirs, other)


def _holds(member: Member, node_id: str, *, but: str) -> bool:
    """Return whether ``member`` is alive, has ``node_id`` and is not named ``but``."""
    return (
        member.name != but
        and member.status is Status.ALIVE
        and member.tags.get("id") == node_id
    )


def _reject_duplicate_id(name: str, node_id: str, other: str) -> NoReturn:
    raise MergeRefusedError(
        f"Member '{name}' has conflicting node ID '{node_id}' with member '{other}'"
    )


def _integer(text: str | None, *, absent: int | None = None) -> int | None:
    if text is None:
        return absent
    return int(text) if _INTEGER.fullmatch(text) else None
