"""Write a config entry to a cluster."""

from __future__ import annotations

from typing import Any

from endpoints_fakes import Cluster

from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest


async def write(cluster: Cluster, kind: str, name: str, **fields: Any) -> None:
    entry = ConfigEntry(kind=kind, name=name, fields=fields)
    reply = await cluster.ask("ConfigEntry.Apply", ConfigEntryRequest(entry=entry))
    assert reply.value is True
