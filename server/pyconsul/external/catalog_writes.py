"""Write a check's result without losing its definition or undoing a deregistration."""

from __future__ import annotations

import uuid
from typing import Any

import msgspec

from pyconsul_client.caller import Read
from pyconsul_client.client import Client
from pyconsul_client.errors import ApiError
from pyconsul_client.records import HealthCheck

_KEPT_BY_TRANSACTIONS = frozenset(
    (
        *("HTTP", "Header", "Method", "Body", "TLSSkipVerify", "TCP"),
        *("Interval", "Timeout", "DeregisterCriticalServiceAfter"),
    )
)
"""Consul's transactions drop other fields, such as ScriptArgs (observed in 1.7.3)."""
_FIELDS = (
    "Node",
    "CheckID",
    "Name",
    "Notes",
    "ServiceID",
    "ServiceName",
    "Type",
    "ModifyIndex",
)
"""Consul authorizes a transaction by its ServiceName (observed)."""


class ResultWriter:
    """Writes results with check-and-set, unless that would lose part of the check."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._keeps_type: bool | None = None
        """Whether transactions keep a check's Type, which Consul's drop (observed)."""

    async def write(self, stored: HealthCheck, status: str, output: str) -> bool:
        """Update a check; return ``False`` if it has changed since it was read."""
        fields = msgspec.to_builtins(stored)
        check: dict[str, Any] = {name: fields[name] for name in _FIELDS}
        definition = stored.definition or {}
        check |= {"Status": status, "Output": output, "Definition": definition}
        is_kept = definition.keys() <= _KEPT_BY_TRANSACTIONS
        if is_kept and stored.type and self._keeps_type is None:
            # The temporary check is never visible, because the transaction is atomic.
            trial = check | {"CheckID": f"_trial:{uuid.uuid4()}"}
            if written := await self._apply(trial, "set", "delete"):
                self._keeps_type = written.type == stored.type
        if is_kept and (self._keeps_type or not stored.type):
            written = await self._apply(check, "cas")
            if written is None or written.type or not stored.type:
                return written is not None
            # Consul has become the leader of a mixed cluster; restore the Type.
            self._keeps_type, stored = False, written
        # A registration has no check-and-set, so this read narrows the race.
        if not await _is_current(self._client, stored):
            return False
        await self._client.catalog.register(
            {"Node": stored.node, "SkipNodeUpdate": True, "Check": check}
        )
        return True

    async def _apply(self, check: dict[str, Any], *verbs: str) -> HealthCheck | None:
        """Return the check as it was written, or ``None`` if its index is stale."""
        operations = [{"Check": {"Verb": verb, "Check": check}} for verb in verbs]
        response = await self._client.txn.apply(operations)
        for error in response.errors or ():
            if "index is stale" not in error.what:
                raise ApiError(409, error.what)
        return response.results[0].check if response.results else None


async def deregister(client: Client, stored: HealthCheck) -> bool:
    """Deregister a check's service or node; return ``False`` if the check changed."""
    if not await _is_current(client, stored):
        return False
    await client.catalog.deregister(stored.node, service_id=stored.service_id)
    return True


async def _is_current(client: Client, stored: HealthCheck) -> bool:
    checks = await client.health.node(stored.node, Read(consistent=True))
    return any(
        (check.check_id, check.modify_index) == (stored.check_id, stored.modify_index)
        for check in checks.value
    )
