"""``Internal.Changes``: this server's change history, filtered by ACL."""

from __future__ import annotations

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.state.memdb.watch import Read
from pyconsul.types.internal import Change, Changes
from pyconsul.types.messages import DCSpecificRequest


def changes(server: Context, args: DCSpecificRequest, authz: Authorizer) -> Read:
    """``Internal.Changes``: return the readable recent changes, newest first."""
    history = server.history
    found, since = history.changes(), history.since
    if not authz.allows_all:
        found = [change for change in found if _can_read(authz, change)]
        since = {
            name: at
            for name, at in since.items()
            if authz.node_read(name.partition("/")[0])
        }
    value = Changes(started=history.started, since=since, changes=found)
    return Read(value, history.index, (history.cell,))


def _can_read(authz: Authorizer, change: Change) -> bool:
    if change.kind in ("key", "lock"):
        return authz.key_read(change.name)
    if change.kind == "leader":
        return True
    if change.kind == "node":
        return authz.node_read(change.name)
    return authz.node_read(change.node) and (
        not change.service or authz.service_read(change.service)
    )


READS = {"Internal.Changes": changes}
