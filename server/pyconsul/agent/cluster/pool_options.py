"""Derivation of gossip pool options from the agent configuration."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Any
from urllib.parse import quote

from msgspec.structs import replace

from pyconsul import __version__
from pyconsul.agent.tls_files import RPC, tls_files
from pyconsul.config.addresses import ANY
from pyconsul.config.model import AgentConfig, Gossip, Segment
from pyconsul.gossip.messages import LAN, WAN, MergeRefusedError, Settings
from pyconsul.net.gossip.options import PoolOptions
from pyconsul.serf.consul import (
    ACLS_DISABLED,
    ACLS_ENABLED,
    PYCONSUL_TAG,
    UNSYNCED_TAG,
    AgentTags,
    ServerTags,
    area_merge_check,
    client_tags,
    lan_merge_check,
    lan_tags,
    wan_merge_check,
    wan_name,
    wan_tags,
)
from pyconsul.serf.delegate import MergeCheck
from pyconsul.serf.member import Member
from pyconsul.serf.settings import CONSUL
from pyconsul.serf.tags import encode_tags
from pyconsul.types.areas import Area
from pyconsul.types.durations import SECOND, format_duration
from pyconsul.types.errors import StartError, TooLargeError
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.platform.permissions import make_directories
from pyconsul_support.system import file_types

DEAD_NODE_RECLAIM_S = 30.0
"""Seconds after which a failed node's name can be reused with a new ID and address."""
Known = Callable[[str], Member | None]
"""A function that looks up a pool member by name."""


def _networks(cidrs: Sequence[str]) -> tuple[IPv4Network | IPv6Network, ...]:
    return tuple(ip_network(text, strict=False) for text in cidrs)


def _within(cidrs: Sequence[str], name: str, check: MergeCheck) -> MergeCheck:
    """Return a function that validates the members that join a gossip pool.

    The function rejects a member whose IP address is outside the networks in ``cidrs``.
    The local member, whose name is ``name``, is exempt. If no member is rejected, the
    function calls ``check`` for further validation. An empty ``cidrs`` allows every
    address.
    """
    networks = _networks(cidrs)
    if not networks:
        return check

    def checked(members: Sequence[Member]) -> None:
        for member in members:
            if member.name == name:
                continue
            if not any(ip_address(member.host) in network for network in networks):
                raise MergeRefusedError(
                    f"Rejected node {member.name} ({member.host}): "
                    "its address is not allowed"
                )
        check(members)

    return checked


def lan_options(config: AgentConfig, known: Known) -> PoolOptions:
    """Return the options of the LAN gossip pool that this agent belongs to.

    Raises ``StartError`` if the options are invalid, for example because the network
    segments do not fit in the gossip tags.
    """
    if config.server:
        own = config.advertise_addr
        listeners = {
            segment.name: join_host_port(
                "" if segment.advertise == own else segment.advertise, segment.port
            )
            for segment in config.segments
        }
        tags = lan_tags(replace(_server_tags(config), segments=listeners))
        snapshot = _file(config, "local.snapshot")
        has_run = snapshot is not None and file_types.exists(snapshot)
        tags = _fitted(tags | {UNSYNCED_TAG: "1"} if has_run else tags)
    else:
        rejoin = config.advertise_reconnect_timeout
        tags = client_tags(
            AgentTags(
                datacenter=config.datacenter,
                node_id=config.node_id,
                version=config.version,
                pyconsul_version=__version__,
                segment=config.segment,
                acls=_acls(config),
                reconnect_timeout=format_duration(rejoin) if rejoin else "",
            )
        )
        tags[UNSYNCED_TAG] = "1"
    return PoolOptions(
        name=config.node_name,
        bind_host=config.serf_lan or config.bind_addr,
        port=config.ports.serf_lan,
        advertise_host=config.advertise_addr,
        tags=tags,
        memberlist=lan_settings(config),
        serf=replace(
            CONSUL,
            reconnect_timeout_s=config.reconnect_timeout / SECOND,
            server_reconnect_interval_s=0.0 if config.server else 1.0,
        ),
        encrypt=config.encrypt,
        keyring_file=_file(config, "local.keyring"),
        snapshot_file=_file(config, "local.snapshot"),
        rejoin_after_leave=config.rejoin_after_leave,
        allowed=_networks(config.serf_lan_allowed_cidrs),
        merge=_lan_merge(config, config.segment, known),
        disable_coordinates=config.disable_coordinates,
    )


def _fitted(tags: dict[str, str]) -> dict[str, str]:
    """Remove optional tags from a server's gossip tags until they fit the size limit.

    Return the remaining tags. The limit can be exceeded because network segments add
    tags. Raises ``StartError`` if the required tags alone are too large.
    """
    optional = [UNSYNCED_TAG, "grpc_port", "grpc_tls_port", PYCONSUL_TAG]
    while True:
        try:
            encode_tags(tags)
        except TooLargeError as error:
            if not optional:
                raise StartError(
                    f"segments: too many, or their names too long: {error}"
                ) from None
            tags.pop(optional.pop(0), None)
        else:
            return tags


def segment_options(config: AgentConfig, segment: Segment, known: Known) -> PoolOptions:
    """Return the options of a server's gossip pool for a network segment."""
    tags = replace(_server_tags(config), segment=segment.name)
    if not serves_rpc(config, segment):
        tags = replace(tags, rpc_host=config.advertise_addr)
    return replace(
        lan_options(config, known),
        segment=segment.name,
        bind_host=segment.bind,
        port=segment.port,
        advertise_host=segment.advertise,
        tags=lan_tags(tags),
        snapshot_file=_file(config, f"segment-{quote(segment.name, safe='')}.snapshot"),
        merge=_lan_merge(config, segment.name, known),
    )


def serves_rpc(config: AgentConfig, segment: Segment) -> bool:
    """Return whether this server accepts RPC on a network segment's address.

    It does if the segment sets ``rpc_listener``, or if the agent's bind address is the
    segment's address or a wildcard address.
    """
    return segment.rpc_listener or config.bind_addr in (segment.bind, *ANY)


def _lan_merge(config: AgentConfig, segment: str, known: Known) -> MergeCheck:
    return _within(
        config.serf_lan_allowed_cidrs,
        config.node_name,
        lan_merge_check(
            datacenter=config.datacenter,
            segment=segment,
            node_id=config.node_id,
            node_name=config.node_name,
            known=known,
        ),
    )


def wan_options(config: AgentConfig) -> PoolOptions:
    """Return the options of a server's WAN pool."""
    timeout = config.reconnect_timeout_wan
    return PoolOptions(
        name=wan_name(config.node_name, config.datacenter),
        bind_host=config.serf_wan or config.bind_addr,
        port=config.ports.serf_wan,
        advertise_host=config.advertise_addr_wan,
        wan=True,
        tags=wan_tags(_server_tags(config)),
        memberlist=wan_settings(config),
        serf=replace(CONSUL, reconnect_timeout_s=timeout / SECOND, round_trips=True),
        encrypt=config.encrypt,
        keyring_file=_file(config, "remote.keyring"),
        snapshot_file=_file(config, "remote.snapshot"),
        rejoin_after_leave=config.rejoin_after_leave,
        allowed=_networks(config.serf_wan_allowed_cidrs),
        merge=_within(
            config.serf_wan_allowed_cidrs,
            wan_name(config.node_name, config.datacenter),
            wan_merge_check,
        ),
        disable_coordinates=config.disable_coordinates,
    )


def area_options(config: AgentConfig, area: Area, *, use_tls: bool) -> PoolOptions:
    """Return the options of a network area's gossip pool.

    They are based on the WAN pool's options, but the pool uses the server's RPC port
    and no gossip encryption key.
    """
    return replace(
        wan_options(config),
        tags=wan_tags(replace(_server_tags(config), use_tls=use_tls)),
        port=config.ports.server,
        allowed=(),
        # Areas use RPC connections, optionally with TLS, and no gossip key.
        encrypt="",
        keyring_file=None,
        snapshot_file=_file(config, f"area-{area.id}.snapshot"),
        # The area record defines membership, even after a graceful leave.
        rejoin_after_leave=True,
        merge=area_merge_check(config.datacenter, area.peer_datacenter),
    )


def _server_tags(config: AgentConfig) -> ServerTags:
    return ServerTags(
        datacenter=config.datacenter,
        node_id=config.node_id,
        version=config.version,
        pyconsul_version=__version__,
        acls=_acls(config),
        port=config.ports.server,
        wan_join_port=config.ports.serf_wan,
        grpc_port=config.ports.grpc,
        grpc_tls_port=config.ports.grpc_tls,
        use_tls=tls_files(config, RPC).complete,
        bootstrap=config.bootstrap,
        expect=config.bootstrap_expect,
        read_replica=bool(config.raw.get("read_replica")),
    )


def _acls(config: AgentConfig) -> str:
    return ACLS_ENABLED if config.acl_enabled else ACLS_DISABLED


def lan_settings(config: AgentConfig) -> Settings:
    """Return the memberlist settings of the LAN pools."""
    return _tuned(LAN, config, config.gossip_lan)


def wan_settings(config: AgentConfig) -> Settings:
    """Return the memberlist settings of the WAN pool and of network areas."""
    # Consul's configuration defaults to the LAN value of gossip_nodes here.
    return _tuned(replace(WAN, gossip_nodes=3), config, config.gossip_wan)


def _tuned(preset: Settings, config: AgentConfig, given: Gossip) -> Settings:
    """Return the gossip protocol settings for one pool.

    ``preset`` holds the pool's defaults. The nonzero values in ``given``, the
    ``gossip_lan`` or ``gossip_wan`` section, override the defaults. The encryption
    verification settings come from ``config``.
    """
    changes: dict[str, Any] = {
        "dead_node_reclaim_time": DEAD_NODE_RECLAIM_S,
        "verify_incoming": config.encrypt_verify_incoming,
        "verify_outgoing": config.encrypt_verify_outgoing,
    }
    for name in ("gossip_interval", "probe_interval", "probe_timeout"):
        if value := getattr(given, name):
            changes[name] = value / SECOND
    for name in ("gossip_nodes", "suspicion_mult", "retransmit_mult"):
        if value := getattr(given, name):
            changes[name] = value
    return replace(preset, **changes)


def _file(config: AgentConfig, name: str) -> Path | None:
    """Return the path of a keyring or snapshot file in ``data_dir/serf``.

    Return ``None`` if there is no ``data_dir`` or, for a keyring, if
    ``disable_keyring_file`` is set.
    """
    if not config.data_dir:
        return None
    if name.endswith(".keyring") and config.disable_keyring_file:
        return None
    directory = Path(config.data_dir) / "serf"
    make_directories(directory, 0o700)
    return directory / name
