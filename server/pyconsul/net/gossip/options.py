"""The options of a gossip pool and the result of a Serf query."""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Network, IPv6Network, ip_address
from pathlib import Path

import msgspec

from pyconsul.gossip.messages import LAN, WAN
from pyconsul.gossip.messages import Settings as MemberlistSettings
from pyconsul.serf.delegate import MergeCheck
from pyconsul.serf.member import MemberEvent, UserEvent
from pyconsul.serf.outputs import QueryEvent
from pyconsul.serf.settings import CONSUL, Settings
from pyconsul.types.coordinates import Coord
from pyconsul_support.redaction import SecretStr, hide_secrets

PoolEvent = MemberEvent | UserEvent | QueryEvent


@hide_secrets
class PoolMemory(msgspec.Struct, frozen=True):
    """What a restart in place keeps of this node, in addition to the pool's files."""

    coordinate: Coord
    encrypt: SecretStr
    """The configured gossip encryption key."""
    keys: list[SecretStr]
    """The keyring in base64, with the primary key first, unless it has a file."""


@hide_secrets
class PoolOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of one gossip pool. Times are in seconds and sizes in bytes."""

    name: str
    bind_host: str
    """The IP address to bind to, which can be ``0.0.0.0`` or ``::``."""
    port: int = 8301
    """The UDP and TCP port; 0 picks a port that is free for both."""
    advertise_host: str = ""
    """The IP address advertised to other members; empty means ``bind_host``."""
    advertise_port: int = 0
    """The port advertised to other members; 0 means the bound port."""
    wan: bool = False
    segment: str = ""
    """The pool's network segment, if it is not the agent's own segment."""
    tags: Mapping[str, str] = msgspec.field(default_factory=dict[str, str])
    memberlist: MemberlistSettings | None = None
    """The memberlist settings; ``None`` selects the LAN or WAN defaults."""
    serf: Settings = CONSUL
    encrypt: SecretStr = ""
    """A base64 gossip encryption key that seeds a missing keyring file."""
    keyring_file: Path | None = None
    """The keyring's path; ``None`` keeps the keyring only in memory."""
    snapshot_file: Path | None = None
    rejoin_after_leave: bool = False
    merge: MergeCheck | None = None
    allowed: tuple[IPv4Network | IPv6Network, ...] = ()
    """Networks from which packets and streams are accepted; empty allows all."""
    disable_coordinates: bool = False

    def allows(self, host: str) -> bool:
        """Return whether the pool accepts traffic from the IP address ``host``."""
        if not self.allowed:
            return True
        try:
            address = ip_address(host.partition("%")[0])
        except ValueError:
            return False
        mapped = getattr(address, "ipv4_mapped", None)
        return any((mapped or address) in network for network in self.allowed)

    @property
    def pool_name(self) -> str:
        """The pool's name in messages: ``LAN``, ``WAN`` or the LAN segment."""
        if self.segment:
            return f'LAN segment "{self.segment}"'
        return "WAN" if self.wan else "LAN"

    def memberlist_settings(self) -> MemberlistSettings:
        """Return the configured memberlist settings, or the LAN or WAN defaults."""
        if self.memberlist is not None:
            return self.memberlist
        return WAN if self.wan else LAN

    def serf_settings(self) -> Settings:
        """Return the pool's Serf settings.

        They reflect the ``disable_coordinates`` and ``rejoin_after_leave`` options.
        """
        return msgspec.structs.replace(
            self.serf,
            coordinates=self.serf.coordinates and not self.disable_coordinates,
            rejoin_after_leave=self.rejoin_after_leave,
        )


class QueryResult(msgspec.Struct):
    """The acknowledgements and responses that a Serf query received."""

    acks: list[str] = msgspec.field(default_factory=list[str])
    responses: dict[str, bytes] = msgspec.field(default_factory=dict[str, bytes])
    awaited: set[str] = msgspec.field(default_factory=set[str])
    """The expected members that have not responded."""
