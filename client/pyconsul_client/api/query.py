"""Client methods and records for prepared queries, ``/v1/query``."""

from __future__ import annotations

import builtins
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.json import Decoder

from pyconsul_support.redaction import SecretStr, hide_secrets

from ..arguments import name_in
from ..caller import PLAIN, Caller, Found, Read, encode, given
from ..records import Record, ServiceEntry


@hide_secrets
class PreparedQuery(Record, frozen=True, kw_only=True):
    """The definition of a prepared query. Its ``repr`` hides ``token``."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    session: str = ""
    token: SecretStr = ""
    service: dict[str, Any] | None = None
    template: dict[str, Any] | None = None
    dns: dict[str, Any] | None = msgspec.field(name="DNS", default=None)
    create_index: int = 0
    modify_index: int = 0


class PreparedQueryResult(Record, frozen=True, kw_only=True):
    """The instances that a prepared query found, and the datacenter that has them."""

    service: str = ""
    nodes: list[ServiceEntry] | None = None
    datacenter: str = ""
    failovers: int = 0


class _Explained(Record, frozen=True):
    query: PreparedQuery


_QUERY = Decoder(PreparedQuery)
_QUERIES = Decoder(list[PreparedQuery])
_RESULT = Decoder(PreparedQueryResult)
_EXPLAINED = Decoder(_Explained)


class PreparedQueryApi:
    """Prepared queries. Definitions use the HTTP API's field names."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def create(self, definition: Mapping[str, Any], *, dc: str = "") -> str:
        """Create a prepared query and return its ID."""
        body = encode(definition)
        query = await self._caller.write("POST", "/v1/query", _QUERY, body=body, dc=dc)
        return query.id

    async def get(self, id: str, how: Read = PLAIN) -> Found[PreparedQuery | None]:
        """Return a definition; the result's value is ``None`` if it does not exist."""
        found = await self._caller.find(name_in("/v1/query/", id), _QUERIES, how)
        return found.with_value(found.value[0] if found.value else None)

    async def replace(
        self, id: str, definition: Mapping[str, Any], *, dc: str = ""
    ) -> None:
        """Replace the whole definition of a prepared query."""
        await self._caller.done(
            name_in("/v1/query/", id), body=encode(definition), dc=dc
        )

    async def delete(self, id: str, *, dc: str = "") -> None:
        """Delete a prepared query."""
        await self._caller.done(name_in("/v1/query/", id), method="DELETE", dc=dc)

    async def list(self, how: Read = PLAIN) -> Found[builtins.list[PreparedQuery]]:
        """Return all prepared queries."""
        return await self._caller.read("/v1/query", _QUERIES, (), how)

    async def execute(
        self, name: str, how: Read = PLAIN, *, limit: int | None = None
    ) -> Found[PreparedQueryResult]:
        """Run the query with a name or ID, and return at most ``limit`` instances."""
        path = name_in("/v1/query/", name) + "/execute"
        return await self._caller.read(path, _RESULT, given(limit=limit), how)

    async def explain(self, name: str, how: Read = PLAIN) -> PreparedQuery:
        """Return the query that a name or ID selects, with its template filled in."""
        path = name_in("/v1/query/", name) + "/explain"
        return (await self._caller.read(path, _EXPLAINED, (), how)).value.query
