"""``Internal.Changes``: what the asked server remembers, as far as a token may read."""

from __future__ import annotations

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.context import Context
from pyconsul.state.memdb.watch import Read
from pyconsul.types.internal import Change, Changes
from pyconsul.types.messages import DCSpecificRequest


def changes(server: Context, args: DCSpecificRequest, who: Authorizer) -> Read:
    """``Internal.Changes``: ``Changes``, the latest first."""
    history = server.history
    found, since = history.changes(), history.since
    if not who.allows_all:
        found = [change for change in found if _may_see(who, change)]
        since = {
            name: at
            for name, at in since.items()
            if who.node_read(name.partition("/")[0])
        }
    value = Changes(started=history.started, since=since, changes=found)
    return Read(value, history.index, (history.cell,))


def _may_see(who: Authorizer, change: Change) -> bool:
    if change.kind in ("key", "lock"):
        return who.key_read(change.name)
    if change.kind == "leader":
        return True
    if change.kind == "node":
        return who.node_read(change.name)
    return who.node_read(change.node) and (
        not change.service or who.service_read(change.service)
    )


READS = {"Internal.Changes": changes}
