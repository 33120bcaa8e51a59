"""Read the catalog's tags of the services that have ``enable_tag_override``."""

from __future__ import annotations

from pyconsul.agent.local.identities import Identity
from pyconsul.agent.local.state import LocalState
from pyconsul.calls.forwarding import is_unreachable
from pyconsul.calls.watch import await_call
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Caller, NodeSpecificRequest, record_of
from pyconsul.types.records import NodeService, NodeServices


async def read_catalog_tags(local: LocalState, caller: Caller) -> bool:
    """Update the services that await their tags; return whether a server responded.

    A service keeps its tags if neither the agent's token nor its own finds it.
    """
    own = local.options
    by_token: dict[str, dict[str, NodeService]] = {}
    for entry, service in [(each, each.service) for each in local.awaiting_tags()]:
        for token in (
            own.token_for(Identity.NODE, ""),
            own.token_for(Identity.REGISTRATION, entry.token),
        ):
            if token not in by_token:
                if (services := await _read(local, caller, token)) is None:
                    return False
                by_token[token] = services
            if remote := by_token[token].get(entry.service.id):
                # Sending an unchanged service again could overwrite newer tags.
                if entry.service is service and not entry.deleted:
                    local.compare_service(entry, remote)
                else:
                    entry.adopt_tags(remote)
                break
        entry.awaits_tags = False
    return True


async def _read(
    local: LocalState, caller: Caller, token: str
) -> dict[str, NodeService] | None:
    own = local.options
    args = NodeSpecificRequest(node=own.node, datacenter=own.datacenter, token=token)
    try:
        reply = await await_call(caller, "Catalog.NodeServices", args)
    except ConsulError as error:
        return None if is_unreachable(error) else {}
    remote: NodeServices | None = record_of(reply.value)
    return {service.id: service for service in remote.services} if remote else {}
