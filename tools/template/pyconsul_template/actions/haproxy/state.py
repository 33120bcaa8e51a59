"""Parse the servers of a running HAProxy from ``show servers state``."""

from __future__ import annotations

from msgspec import Struct

from pyconsul_template.actions.haproxy.servers import Server
from pyconsul_template.hosts import parse_host

_FORCED_MAINTENANCE = 0x01
_FORCED_DRAIN = 0x08
_CHECK_ENABLED = 0x04


class ServerState(Struct, frozen=True):
    """A server's runtime state."""

    address: str
    port: int
    weight: int
    admin_state: int
    check_state: int
    id: int
    is_down: bool
    """Whether the server has failed its checks, or is in maintenance mode."""

    @property
    def in_maintenance(self) -> bool:
        """Whether a command or the configuration put the server in maintenance mode."""
        return bool(self.admin_state & _FORCED_MAINTENANCE)

    @property
    def is_withdrawn(self) -> bool:
        """Whether the server is in maintenance or drain mode."""
        return bool(self.admin_state & (_FORCED_MAINTENANCE | _FORCED_DRAIN))

    @property
    def is_checked(self) -> bool:
        """Whether health checks are enabled."""
        return bool(self.check_state & _CHECK_ENABLED)

    def has_state(self, *, is_disabled: bool | None) -> bool:
        """Return whether the server is disabled or enabled as in the configuration."""
        return self.in_maintenance if is_disabled else not self.is_withdrawn

    def is_at(self, server: Server) -> bool:
        """Return whether the server has the configured IP address and port, if any."""
        host = parse_host(self.address)
        return server.endpoint in (None, (host and host[0], self.port))


def parse_state(text: str) -> dict[str, dict[str, ServerState]]:
    """Parse one or more responses into servers by backend and name.

    Raises ``ValueError`` for any other text.
    """
    columns: list[str] = []
    backends: dict[str, dict[str, ServerState]] = {}
    for line in text.split("\n"):
        if line.startswith("# "):
            columns = line[2:].split()
        elif line and not line.isdecimal():
            row = dict(zip(columns, line.split(), strict=False))
            try:
                backends.setdefault(row["be_name"], {})[row["srv_name"]] = ServerState(
                    row["srv_addr"],
                    int(row["srv_port"]),
                    int(row["srv_uweight"]),
                    int(row["srv_admin_state"]),
                    int(row["srv_check_state"]),
                    int(row["srv_id"]),
                    row["srv_op_state"] == "0",
                )
            except KeyError:
                raise ValueError(line[:200]) from None
    if not columns:
        raise ValueError("no response")
    return backends
