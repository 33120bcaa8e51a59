"""What nouns and duties know of the server they are part of.

``Server`` (``server.py``) is the one ``Context`` there is, and knows them all; they
know only this file.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from pyconsul.acl.resolver import Resolver
from pyconsul.calls.acl_cache import AclCacheSettings
from pyconsul.calls.forwarding import RPC_HOLD_TIMEOUT_S
from pyconsul.calls.rate_limit import NO_LIMITS, RequestLimits
from pyconsul.endpoints.authmethod.jwks import JwksCache
from pyconsul.endpoints.change_history import History
from pyconsul.endpoints.lock_delay import LockDelays
from pyconsul.raft.messages import Configuration
from pyconsul.state.store import StateStore
from pyconsul.types.operator import DEFAULT_AUTOPILOT, AutopilotConfig


class Log(Protocol):
    """The replicated log as endpoints see it (``net/raft/driver.py``)."""

    @property
    def is_leader(self) -> bool:
        """This server leads and holds its lease."""
        ...

    @property
    def leader_address(self) -> str:
        """``ip:port`` of the leader, or empty."""
        ...

    @property
    def configuration(self) -> Configuration:
        """The latest membership."""
        ...

    on_leader_change: list[Callable[[bool], None]]
    on_leader_known: list[Callable[[str], None]]
    """Called with the leader's address when another one is known."""

    @property
    def has_leader_contact(self) -> bool:
        """This server has ever led or heard a leader."""
        ...

    @property
    def applied_index(self) -> int:
        """The index up to which the state has taken the log in."""
        ...

    def has_lease(self) -> bool:
        """Tell whether reads may be answered without asking a quorum."""
        ...

    def peers(self) -> list[str]:
        """Addresses of the Raft configuration."""
        ...

    def propose(self, command: bytes) -> Future[object]:
        """Resolve with the command's result once committed and applied."""
        ...

    def verify_leader(self) -> Future[None]:
        """Resolve once a quorum confirmed our leadership."""
        ...

    def last_contact_ms(self) -> int:
        """Milliseconds since the leader was heard; 0 on the leader."""
        ...

    def change_membership(
        self, change: Callable[[Configuration], Configuration], /
    ) -> Future[object]:
        """Resolve once the configuration, changed by one server, is committed."""
        ...

    def transfer_leadership(self, target: str = "", /) -> str:
        """Begin to hand over to a voter; return its id. Raises ``ConsulError``."""
        ...

    def stats(self) -> dict[str, str]:
        """The ``raft`` section of ``consul info``."""
        ...


@dataclass(slots=True, frozen=True)
class FirstToken:
    """A token to begin with; ``name`` is that of its policy, too."""

    name: str
    secret: str
    rules: str


@dataclass(slots=True, frozen=True, kw_only=True)
class AclOptions:
    """Settings of ACLs."""

    asked: AclCacheSettings = field(default_factory=AclCacheSettings)
    """For servers of secondary datacenters."""

    enabled: bool = False
    opens: bool = True
    """The default policy allows."""
    copies_tokens: bool = False
    """Outside the primary datacenter: its global tokens are copied, and there are
    local ones (``enable_token_replication``)."""
    key_lists: bool = False
    """Lists of keys need a right of their own (``enable_key_list_policy``)."""
    initial_management: str = ""
    """The secret of a token with every right, which the first leader makes."""
    first_tokens: Sequence[FirstToken] = ()
    """Further tokens, which are made with the first one, and never again."""
    reset_file: str = ""
    """Where the operator allows a further bootstrap, by the index of the last."""


@dataclass(slots=True, frozen=True, kw_only=True)
class ConnectOptions:
    """Settings of the mesh."""

    enabled: bool = False
    provider: str = "consul"
    ca_config: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """What the first leader gives the authority; the stored settings rule then."""
    signs_agents: bool = False
    """Agents get certificates for TLS (``auto_encrypt.allow_tls``)."""
    ca_file: str = ""
    ca_path: str = ""
    """Authorities of the servers' own certificates, of which those agents hear."""
    verify_server_hostname: bool = False


@dataclass(slots=True, frozen=True, kw_only=True)
class AutoConfigOptions:
    """Whom new agents' settings are told, and which."""

    enabled: bool = False
    method: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """How tokens are judged, as the ``Config`` of an auth method of type ``jwt``."""
    assertions: tuple[str, ...] = ()
    """Filter expressions about the claims, with ``${node}`` and ``${segment}``."""
    settings: Callable[[], dict[str, Any]] = dict
    """Returns ``AutoConfigResponse.config``, but for what is the agent's own."""


@dataclass(slots=True, frozen=True, kw_only=True)
class ServerOptions:
    """Settings of the endpoints; times in seconds."""

    datacenter: str
    primary_datacenter: str = ""
    """Owns config entries; empty: the own."""
    node_name: str
    node_id: str = ""
    address: str = ""
    server_port: int = 8300
    version: str = ""
    acl: AclOptions = AclOptions()
    connect: ConnectOptions = ConnectOptions()
    auto_config: AutoConfigOptions = field(default_factory=AutoConfigOptions)
    session_ttl_min_s: float = 10.0
    default_query_time_s: float = 300.0
    max_query_time_s: float = 600.0
    coordinate_period_s: float = 5.0
    rpc_hold_timeout_s: float = RPC_HOLD_TIMEOUT_S
    heartbeat_s: float = 0.15
    """How often an idle leader is heard: no follower hears it sooner."""
    autopilot: AutopilotConfig = DEFAULT_AUTOPILOT
    """What the first leader writes; the stored settings rule from then on."""
    request_limits: RequestLimits = NO_LIMITS


class Context(Protocol):
    """This server: its log, its state, its settings, its clock."""

    log: Log
    state: StateStore
    options: ServerOptions
    resolver: Resolver
    lock_delays: LockDelays
    key_sets: JwksCache
    history: History

    def now(self) -> float:
        """Seconds on a monotonic clock."""
        ...
