"""The API responses that the checks of ``pyconsul doctor`` examine."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import datetime
from functools import cached_property
from typing import Any
from urllib.parse import quote

import msgspec

from pyconsul.serf.diagnostics import AgentReport
from pyconsul.serf.member import Status
from pyconsul.types.errors import UNKNOWN_RPC_PREFIX, starts_with_acl_denial
from pyconsul.types.operator import ServerIdentity
from pyconsul_client.override_names import draining_rules
from pyconsul_client.records import KVPair, Override

TIMEOUT_S = 40.0
"""The request timeout, which allows for two Serf queries in a pool of 10,000
members.
"""
Response = tuple[int, dict[str, str], bytes]
"""An HTTP status, the headers with lower-case names, and the body.

The status is 0 if the request failed, and the body then has the reason.
"""
_SYNC_S = 0.5
"""Seconds that an agent gets to sync a registration before the catalog is reread."""
CATALOG = "internal/ui/nodes"
_MEMBERS = "agent/members?segment=_all"
_SESSIONS = "session/list"
_FILTERED = "x-consul-results-filtered-by-acls"


class UnavailableError(Exception):
    """A check cannot run; the message says why."""


class _Record(msgspec.Struct, frozen=True, rename="pascal"):
    pass


class Member(_Record, frozen=True):
    """A member of the LAN gossip pool."""

    name: str
    status: int
    tags: dict[str, str]
    addr: str = ""
    port: int = 0


class ServerHealth(_Record, frozen=True):
    """Autopilot's assessment of one server."""

    name: str
    healthy: bool
    voter: bool
    serf_status: str = ""
    last_index: int = 0
    leader: bool = False


class ClusterHealth(_Record, frozen=True):
    """Autopilot's assessment of the servers."""

    failure_tolerance: int
    servers: list[ServerHealth] | None = None


class RaftPeer(_Record, frozen=True):
    """A server in the Raft configuration."""

    node: str


class RaftPeers(_Record, frozen=True):
    """The Raft configuration."""

    servers: list[RaftPeer]


class LostServer(_Record, frozen=True):
    """A server that failed, was removed and has not been replaced."""

    name: str
    address: str
    failed_at: datetime


class Token(_Record, frozen=True):
    """An ACL token without its secret."""

    accessor_id: str = msgspec.field(name="AccessorID")
    description: str = ""
    auth_method: str = ""
    create_time: datetime | None = None
    expiration_time: datetime | None = None


class Root(_Record, frozen=True):
    """A root certificate of the mesh CA."""

    active: bool
    not_after: datetime
    root_cert: str = ""
    intermediate_certs: list[str] | None = None
    signing_key_id: str = msgspec.field(name="SigningKeyID", default="")


class Roots(_Record, frozen=True):
    """The root certificates of the mesh CA."""

    roots: list[Root] | None = None


class Service(_Record, frozen=True):
    """A service instance in the catalog."""

    id: str = msgspec.field(name="ID")
    meta: dict[str, str] | None = None


class Check(_Record, frozen=True):
    """A health check in the catalog."""

    check_id: str = msgspec.field(name="CheckID")
    service_id: str = msgspec.field(name="ServiceID", default="")
    status: str = ""
    output: str = ""


class Node(_Record, frozen=True):
    """A node in the catalog, with its services and checks."""

    node: str
    id: str = msgspec.field(name="ID", default="")
    services: list[Service] | None = None
    checks: list[Check] | None = None

    @property
    def registered_checks(self) -> list[Check]:
        """The checks without those that overrides add."""
        checks = self.checks or ()
        return [one for one in checks if not draining_rules(one.check_id, one.output)]


class StreamStatus(_Record, frozen=True):
    """The problems of a peering's stream."""

    last_error: str = ""
    stale_since: datetime | None = None
    rejected: list[str] | None = None


class Peering(_Record, frozen=True):
    """A peering with another cluster."""

    name: str
    state: str
    stream_status: StreamStatus = StreamStatus()


class Session(_Record, frozen=True):
    """A session, whose name shows whether it belongs to a rollout."""

    name: str = ""
    node: str = ""
    ttl: str = msgspec.field(name="TTL", default="")
    node_checks: list[str] | None = None
    service_checks: list[dict[str, Any]] | None = None


class Identity(_Record, frozen=True):
    """The response of ``/v1/status/identity``."""

    datacenter_id: str = msgspec.field(name="DatacenterID")
    from_scratch: bool = False
    primary: str = ""
    paused_for: str = ""


def _listing(prefix: str) -> str:
    return f"kv/{quote(prefix)}?recurse"


class Cluster:
    """Reads a cluster through one agent. Each response is requested once.

    The properties raise ``UnavailableError`` if their request fails.
    """

    def __init__(self, get: Callable[[str], Response], key_prefix: str = "") -> None:
        """``get`` sends a GET request for a path and waits for the response.

        ``key_prefix`` limits ``key_names``, for a caller that runs the checks often.
        """
        self._key_listing = f"kv/{quote(key_prefix)}?keys"
        self._request = get
        self._responses: dict[str, Response] = {}

    def _get(self, path: str) -> Response:
        if path not in self._responses:
            self._responses[path] = self._request(f"/v1/{path}")
        return self._responses[path]

    def _read[T](
        self, path: str, form: type[T] | Any, needs: str, also: int = 200
    ) -> T:
        status, _, body = self._get(path)
        label = f"GET /v1/{path.partition('?')[0]}"
        if status in (200, also):
            try:
                return msgspec.json.decode(body, type=form)
            except msgspec.DecodeError as error:
                text = f"{label} returned an invalid response: {error}"
                raise UnavailableError(text) from None
        text = body[:300].decode("utf-8", "replace").strip()
        if status == 403 and starts_with_acl_denial(text):
            raise self._denied(needs)
        raise UnavailableError(f"{label}: {status} {text}" if status else text)

    def _denied(self, needs: str) -> UnavailableError:
        if self.rpc_error:
            return UnavailableError("the agent reaches no server to resolve the token")
        return UnavailableError(f"the token needs {needs}")

    def _is_off(self, path: str, message: bytes) -> bool:
        status, _, body = self._get(path)
        return status != 200 and message in body

    @cached_property
    def leader(self) -> str:
        """The leader's address, or ``""`` if the agent has no leader or no servers."""
        if self.rpc_error:
            return ""
        return self._read("status/leader", str, "no permission")

    @property
    def rpc_error(self) -> str:
        """Why the agent cannot reach any server, or ``""`` if it can."""
        status, _, body = self._get("status/leader")
        text = body[:300].decode("utf-8", "replace").strip() or "unknown error"
        return text if status == 500 else ""

    def _require_leader(self) -> None:
        # Otherwise each request would wait for an election.
        if not self.leader:
            raise UnavailableError("the cluster has no leader")

    @cached_property
    def health(self) -> ClusterHealth:
        """Autopilot's report on the health of the servers.

        HTTP status 429 is accepted, because it only means that a server is unhealthy.
        """
        path = "operator/autopilot/health"
        return self._read(path, ClusterHealth, "operator:read", also=429)

    @cached_property
    def raft_peers(self) -> set[str]:
        """The node names of the servers in the Raft configuration."""
        path = "operator/raft/configuration"
        peers: RaftPeers = self._read(path, RaftPeers, "operator:read")
        return {peer.node for peer in peers.servers}

    @cached_property
    def lost_servers(self) -> list[LostServer]:
        """The servers that failed, were removed and have not been replaced."""
        path = "operator/autopilot/lost-servers?stale"
        if self._get(path)[0] == 404:
            raise UnavailableError("this agent's version does not list lost servers")
        return self._read(path, list[LostServer], "operator:read")

    @cached_property
    def members(self) -> list[Member]:
        """The members that the token can read."""
        members: list[Member] = self._read(_MEMBERS, list[Member], "node:read")
        if not members:
            raise self._denied("node:read")
        return members

    @cached_property
    def members_by_name(self) -> dict[str, Member]:
        """The members that the token can read, by name."""
        return {member.name: member for member in self.members}

    @property
    def hides_members(self) -> bool:
        """Whether ACLs hid any gossip members from the token in the member list."""
        return _FILTERED in self._get(_MEMBERS)[1]

    @property
    def alive(self) -> list[Member]:
        """The members that are alive."""
        return [member for member in self.members if member.status == Status.ALIVE]

    @cached_property
    def reports(self) -> dict[str, AgentReport]:
        """The diagnostic report of each agent that responded, by node name."""
        # Read the catalog first. Otherwise, an entry that is registered between the
        # two requests would appear to be unknown to its agent.
        if self.leader:
            self._get(CATALOG)
        path = "operator/diagnostics"
        if self._get(path)[0] == 404:
            raise UnavailableError("this agent's version does not provide diagnostics")
        reports: dict[str, AgentReport]
        reports = self._read(path, dict[str, AgentReport], "operator:read")
        if not reports:
            raise self._denied("agent:read")
        return reports

    @cached_property
    def nodes(self) -> list[Node]:
        """The nodes in the catalog, with their services and checks."""
        self._require_leader()
        needs = "node:read and service:read"
        nodes: list[Node] = self._read(CATALOG, list[Node], needs)
        if not nodes:
            raise UnavailableError(f"the token needs {needs}")
        return nodes

    @cached_property
    def later_nodes(self) -> list[Node]:
        """The nodes in the catalog, read again after the agents' reports."""
        _ = self.nodes, self.reports
        time.sleep(_SYNC_S)
        del self._responses[CATALOG]
        return self._read(CATALOG, list[Node], "node:read and service:read")

    @property
    def hides_entries(self) -> bool:
        """Whether ACLs hid any catalog nodes, services or checks from the token."""
        return _FILTERED in self._get(CATALOG)[1]

    @cached_property
    def tokens(self) -> list[Token]:
        """The ACL tokens; there are none if ACLs are disabled."""
        self._require_leader()
        if self._is_off("acl/tokens", b"ACL support disabled"):
            return []
        return self._read("acl/tokens", list[Token], "acl:read")

    @cached_property
    def conflicting_policies(self) -> list[str]:
        """The names of the ACL policies that repeat an attribute.

        There are none if ACLs are disabled, or if the agent lacks or blocks the route.
        """
        path = "internal/acl/conflicts"
        if self._get(path)[0] in (401, 403, 404):
            return []
        return self._read(path, list[str], "acl:read")

    @cached_property
    def peerings(self) -> list[Peering]:
        """The cluster peerings; there are none if the agent does not support them."""
        self._require_leader()
        is_unknown = self._get("peerings")[0] == 404
        if is_unknown or self._is_off("peerings", b"peering must be enabled"):
            return []
        return self._read("peerings", list[Peering], "peering:read")

    @cached_property
    def datacenters(self) -> list[str]:
        """The names of the known datacenters."""
        return self._read("catalog/datacenters", list[str], "no permission")

    def identity(self, datacenter: str = "") -> Identity | None:
        """Return a datacenter's identity, or ``None`` if it does not report one."""
        # With ?stale, the leader responds, but the request waits for no election.
        path = f"status/identity?stale&dc={quote(datacenter)}"
        if self._get(path)[0] != 200:
            return None
        return self._read(path, Identity, "no permission")

    @cached_property
    def server_identities(self) -> list[ServerIdentity]:
        """The IDs of all datacenters' live servers; earlier releases report none."""
        path = "operator/identities?stale"
        return self._read_newer(path, list[ServerIdentity] | None, "operator:read")

    @cached_property
    def overrides(self) -> list[Override]:
        """The readable overrides; Consul and earlier releases have none."""
        self._require_leader()
        return self._read_newer("overrides", list[Override], "service:read")

    def _read_newer(self, path: str, form: Any, needs: str) -> list[Any]:
        unknown = UNKNOWN_RPC_PREFIX.encode()
        if self._get(path)[0] == 404 or self._is_off(path, unknown):
            return []
        return self._read(path, form, needs) or []

    def config_entries(self, kind: str) -> tuple[list[dict[str, Any]], bool]:
        """Return the config entries of a kind, and whether ACLs hid any."""
        self._require_leader()
        path = f"config/{kind}"
        if self._is_off(path, b"invalid config entry kind"):
            return [], False
        entries: list[dict[str, Any]] | None
        entries = self._read(path, list[dict[str, Any]] | None, "service:read")
        return entries or [], _FILTERED in self._get(path)[1]

    @cached_property
    def sessions(self) -> list[Session]:
        """The sessions that the token can read."""
        self._require_leader()
        return self._read(_SESSIONS, list[Session] | None, "session:read") or []

    @property
    def hides_sessions(self) -> bool:
        """Whether ACLs hid any sessions from the token."""
        return _FILTERED in self._get(_SESSIONS)[1]

    @property
    def key_names(self) -> list[str]:
        """The names of the KV entries that the token can list."""
        if self._get(self._key_listing)[0] in (403, 404):
            return []
        return self._read(self._key_listing, list[str] | None, "key:read") or []

    def keys(self, prefix: str) -> list[KVPair]:
        """Return the KV entries under a prefix that the token can read."""
        if self._get(_listing(prefix))[0] in (403, 404):
            return []
        return self._read(_listing(prefix), list[KVPair], "key:read")

    def hides_keys(self, prefix: str) -> bool:
        """Return whether ACLs hid any keys under a prefix from the token."""
        status, headers, _ = self._get(f"kv/{quote(prefix)}?keys")
        return status == 403 or _FILTERED in headers

    @cached_property
    def mesh_root(self) -> Root | None:
        """The active root of the mesh CA, or ``None`` if the mesh is disabled."""
        self._require_leader()
        if self._is_off("connect/ca/roots", b"Connect must be enabled"):
            return None
        roots: Roots = self._read("connect/ca/roots", Roots, "no permission")
        return next((root for root in roots.roots or () if root.active), None)
