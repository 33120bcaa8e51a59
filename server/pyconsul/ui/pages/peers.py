"""Pages that list the cluster peerings, and show what one of them replicates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from pyconsul.acl.permissions import PEERING_READ
from pyconsul.types.errors import NotFoundError
from pyconsul.types.internal import ServiceDump
from pyconsul.types.peering.records import Peering, PeeringState
from pyconsul.ui.filters import rank
from pyconsul.ui.models.health import state_of
from pyconsul.ui.page import Outcome, Page, PageRequest, TemplateResponse
from pyconsul.ui.tables import table

_MAX_AGE_S = 3.0
"""How often the pages refresh, because the state of a stream has no index."""


async def _read(request: PageRequest, name: str = "") -> Sequence[Peering]:
    request.max_age_s = _MAX_AGE_S
    return await request.read("Peering.List", name=name, rule='peering = "read"')


def _context(**values: Any) -> Mapping[str, Any]:
    return {
        "states": {s.value: s.name for s in PeeringState},
        **values,
    }


async def show_all(request: PageRequest) -> Outcome:
    """List the peerings with the state of their streams."""
    peerings = await _read(request)
    return TemplateResponse("peers.html", lambda: _context(peerings=peerings))


async def show(request: PageRequest) -> Outcome:
    """Show a peering with its imported and exported services."""
    name = request.names[0]
    if not (peerings := await _read(request, name)):
        raise NotFoundError(f"There is no peering named {name}")
    dump: ServiceDump = await request.read("Internal.ServiceDump", peer_name=name)

    def make() -> Mapping[str, Any]:
        health: dict[str, list[str]] = {}
        for row in dump.rows:
            states = health.setdefault(row.record.service.service, [])
            states.append(state_of(row.record.checks))
        imported = table(
            [(name, sorted(states, key=rank)) for name, states in health.items()],
            request.query,
            names=lambda item: (item[0],),
            sorts={"name": lambda item: item[0]},
            priority=lambda item: rank(item[1][0]) * 2 + (item[1][-1] != "critical"),
        )
        return _context(peering=peerings[0], table=imported)

    return TemplateResponse("peer.html", make)


PAGES = (
    Page("peers", show_all, menu="Peers", place=65, acl=PEERING_READ),
    Page("peers/{}", show, acl=PEERING_READ),
)
