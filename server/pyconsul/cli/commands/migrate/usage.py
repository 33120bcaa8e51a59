"""Find the connections to a cluster that depend on its servers' program or ports."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from pyconsul.endpoints.federation.areas import PREFIX as AREA_PREFIX
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.state.commands import KVS, REGISTER
from pyconsul.state.snapshot_records import split_state, unpack_for_display
from pyconsul.state.tables.catalog import SERF_CHECK
from pyconsul.state.tables.peerings import PEERINGS
from pyconsul.state.unused_records import imported_from
from pyconsul.types.gomsgpack import unpack


@dataclass(frozen=True, slots=True)
class Usage:
    """The names of what connects to the servers, apart from agents."""

    dialing_peers: list[str]
    agentless_nodes: list[str]
    """The nodes that have proxies but no agent, as with consul-dataplane."""
    areas: list[str]
    """The datacenters that are federated through a network area."""


def read_usage(chunks: Iterable[bytes]) -> Usage:
    """Examine a ``state.bin``; raises ``MsgpackError``."""
    peers, areas = list[str](), list[str]()
    with_proxies, with_agent = set[str](), set[str]()
    area_prefix = AREA_PREFIX.encode()
    for number, packed in split_state(chunks)[2]:
        if number == REGISTER:
            fields = as_map(unpack_for_display(packed))
            if imported_from(fields):
                continue
            if as_map(fields.get("Service")).get("Kind"):
                with_proxies.add(str(fields.get("Node")))
            if as_map(fields.get("Check")).get("CheckID") == SERF_CHECK:
                with_agent.add(str(fields.get("Node")))
        elif number == PEERINGS.number:
            peering = PEERINGS.read(unpack(packed))
            if peering.is_active and not peering.is_dialer:
                peers.append(peering.name)
        elif number == KVS and area_prefix in packed:
            key = str(as_map(unpack_for_display(packed)).get("Key"))
            if key.startswith(AREA_PREFIX):
                areas.append(key.removeprefix(AREA_PREFIX))
    return Usage(peers, sorted(with_proxies - with_agent), areas)
