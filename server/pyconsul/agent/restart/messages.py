"""The handover format: the messages between an agent and its successor.

    successor            agent that serves
    Hello      ------>
               <------   Offer     The successor prepares, and can still fail.
    Ready      ------>             The agent finishes its requests, and freezes.
               <------   State
    Started    ------>             Until here, a failure lets the agent continue.
               <------   Commit    Only now does the successor read from clients.

The two sides are different releases. A new field therefore needs a default, and any
other change to these records or the records in them needs a new ``FORMAT``.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from pyconsul.agent.api.remote_exec import JobState
from pyconsul.agent.checks.status import CheckState
from pyconsul.agent.local.tokens import SetToken
from pyconsul.agent.mesh.leaf_certs import LeafState
from pyconsul.agent.mesh.service_config import ProxyState
from pyconsul.agent.tls_files import CertificateState
from pyconsul.agent.watches.configured import WatchState
from pyconsul.dns.handover import DnsState
from pyconsul.net.gossip.options import PoolMemory
from pyconsul.serf.handover import MemberRecord, PoolChanges
from pyconsul.types.records import HealthCheck, UserEvent
from pyconsul_support.system.listen import Listener

FORMAT = 1
Renumber = Callable[[int], int]


class Status(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """The latest restart, as ``/v1/agent/restart`` reports it."""

    id: str = msgspec.field(name="ID", default="")
    status: str = "none"
    """``none``, ``running``, ``complete`` or ``failed``."""
    error: str = ""
    previous_version: str = ""
    version: str = ""
    """The version of the installed program, once that has loaded."""
    ports: dict[str, int] = {}
    """The ``HTTP`` and ``HTTPS`` ports of the new configuration."""


class Message(msgspec.Struct, kw_only=True, tag=True):
    """A message, which can have descriptors."""

    def renumber(self, renumber: Renumber) -> None:
        """Replace each descriptor with the function's result, in a fixed order."""


class Hello(Message):
    """The successor has read its configuration."""

    format: int
    version: str
    ports: dict[str, int]


class Offer(Message):
    """What the successor needs to prepare, while the agent still serves."""

    identity: dict[str, str]
    """The settings that must not change."""
    lock: int
    """The descriptor that has the lock of ``data_dir``."""
    listeners: list[tuple[Listener, int]] = []
    servers: list[str] = []
    """The RPC addresses, with the preferred one first."""
    tokens: list[SetToken] = []
    certificate: CertificateState | None = None
    leader_caches: list[str] = []
    """The names of the caches in use that only a leader can fill again."""
    stale_caches: list[str] = []
    """The names of those that stale reads can fill again."""
    join_addresses: list[str] = []
    sends_ports: bool = False
    """Whether the state has ``sidecar_ports``, which version 0.10 omits."""
    members: list[MemberRecord] | None = None
    """The other members of the pool, which version 0.10 omits."""

    def renumber(self, renumber: Renumber) -> None:
        """Replace each descriptor with the function's result, in a fixed order."""
        self.lock = renumber(self.lock)
        self.listeners = [(key, renumber(number)) for key, number in self.listeners]


class Ready(Message):
    """The successor has bound its ports and reached a server."""

    has_members: bool = False
    """Whether it has restored the offer's members, and so needs only their changes."""


class State(Message):
    """What the frozen agent has only in memory."""

    restart: Status
    must_reload: bool = False
    """Whether the successor might have read its configuration before a reload."""
    gossip: bytes = b""
    """The members and clocks, as a push/pull message, if one side is version 0.10."""
    pool_changes: PoolChanges | None = None
    """What has changed since the offer, if the successor ``has_members``."""
    tokens: list[SetToken] = []
    member: PoolMemory | None = None
    sidecar_ports: dict[str, int] = {}
    tags: dict[str, list[str] | None] = {}
    """The catalog's tags of the services that have ``enable_tag_override``."""
    checks: dict[str, CheckState] = {}
    drains: dict[str, HealthCheck] = {}
    leaves: list[LeafState] = []
    proxies: dict[str, ProxyState] = {}
    events: list[tuple[UserEvent, bool]] = []
    watches: list[WatchState] = []
    jobs: list[JobState] = []
    http: list[int] = []
    """The descriptors of the idle connections."""
    dns: list[tuple[Listener, DnsState]] = []

    def renumber(self, renumber: Renumber) -> None:
        """Replace each descriptor with the function's result, in a fixed order."""
        self.http = [renumber(number) for number in self.http]
        for _, dns in self.dns:
            dns.connections = [(renumber(one), data) for one, data in dns.connections]
        self.jobs = [
            msgspec.structs.replace(job, pipe=renumber(job.pipe)) if job.pid else job
            for job in self.jobs
        ]


class Started(Message):
    """No step of the successor's start that can fail is left."""


class Commit(Message):
    """The agent will never serve again."""


class Failed(Message):
    """The successor cannot start."""

    reason: str


class Stopped(Message):
    """The bridge was told to leave or stop, so the main process must exit too."""

    exit_status: int


AnyMessage = Hello | Offer | Ready | State | Started | Commit | Failed | Stopped
