"""Reject a write that an older server would store incompletely.

Consul 1.7 to 1.10 and pyconsul 0.1 drop the record fields that later versions added.
Such a server would hold different data than the others, and would lose the fields for
good if it became the leader and sent a snapshot. Endpoints therefore call
``OlderServers.check`` before they propose a command with such a field.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from pyconsul.serf.consul import ServerInfo, server_info, stores_newer_fields
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.types.errors import BadRequestError


class OlderServers:
    """Tracks the servers that do not store the fields of Consul 1.11 and later.

    A failed server counts until it is removed, because it can return at any time.
    """

    def __init__(self, wan_members: Callable[[], Iterable[Member]]) -> None:
        self._wan_members = wan_members
        # The LAN pool can have thousands of members, so it is not scanned per write.
        self._local: dict[str, ServerInfo] = {}

    def on_members(self, event: MemberEvent) -> None:
        """Update the list of older servers from a LAN membership event."""
        for member in event.members:
            server = None if event.kind == "reap" else _as_older_server(member)
            if server is None:
                self._local.pop(member.name, None)
            else:
                self._local[member.name] = server

    def find(self, *, replicated: bool = False) -> ServerInfo | None:
        """Return an older server of this datacenter, or ``None`` if there is none.

        With ``replicated``, the servers of the other datacenters count too.
        """
        found = next(iter(self._local.values()), None)
        if found is None and replicated:
            return next(filter(None, map(_as_older_server, self._wan_members())), None)
        return found

    def check(self, field: str, *, replicated: bool = False) -> None:
        """Raise ``BadRequestError`` if an older server would drop ``field``.

        Pass ``replicated`` for a record that secondary datacenters replicate, such as
        an ACL token or a config entry.
        """
        server = self.find(replicated=replicated)
        if server is not None:
            version = ".".join(map(str, server.build))
            raise BadRequestError(
                f'{field} cannot be stored, because server "{server.name}" (version '
                f"{version}) would drop it; upgrade or remove that server first"
            )


def _as_older_server(member: Member) -> ServerInfo | None:
    server = server_info(member)
    if server is None or server.status is Status.LEFT or stores_newer_fields(server):
        return None
    return server
