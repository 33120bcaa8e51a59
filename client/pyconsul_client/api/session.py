"""Client methods for sessions, ``/v1/session``."""

from __future__ import annotations

import builtins
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ..arguments import duration, name_in, strings
from ..caller import PLAIN, Caller, Found, Read, decode, encode
from ..errors import ApiError
from ..records import Session
from .health import HealthApi


class _Created(msgspec.Struct, rename="pascal"):
    id: str = msgspec.field(name="ID")


_CREATED = msgspec.json.Decoder(_Created)
_SESSIONS = msgspec.json.Decoder(list[Session] | None)
_BOOL = msgspec.json.Decoder(bool)
_UNKNOWN_NODE = "Missing node registration"


class SessionApi:
    """Client methods for sessions, which hold locks on KV entries."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def create(
        self,
        name: str = "",
        *,
        ttl: float | str = "",
        lock_delay: float | str = "",
        behavior: str = "",
        node: str = "",
        node_checks: Sequence[str] | None = None,
        dc: str = "",
    ) -> str:
        """Create a session and return its ID.

        ``ttl`` and ``lock_delay`` are seconds, or Go durations such as ``"15s"``.
        ``behavior`` is ``release`` or ``delete``, and applies to the locked keys when
        the session is invalidated.

        ``node`` defaults to the agent's node, which other datacenters do not know. If
        you create a session with a TTL in another datacenter, it is therefore attached
        to a healthy server there. That session has no node checks, and it lasts as long
        as its TTL is renewed.
        """
        body = {
            "Name": name or None,
            "TTL": duration(ttl or None) or None,
            "LockDelay": duration(lock_delay) or None,
            "Behavior": behavior or None,
            "Node": node or None,
            "NodeChecks": None if node_checks is None else strings(node_checks),
        }
        try:
            return await self._create(body, dc)
        except ApiError as error:
            remote_dc = dc or self._caller.datacenter
            if node or not ttl or not remote_dc or _UNKNOWN_NODE not in error.text:
                raise
            servers = await HealthApi(self._caller).service(
                "consul", passing=True, how=Read(dc=dc)
            )
            if not servers.value:
                raise
        body |= {"Node": servers.value[0].node.node, "NodeChecks": ()}
        return await self._create(body, dc)

    async def _create(self, body: Mapping[str, Any], dc: str) -> str:
        created = await self._caller.write(
            "PUT", "/v1/session/create", _CREATED, body=encode(body), dc=dc
        )
        return created.id

    async def destroy(self, id: str, dc: str = "") -> None:
        """Destroy a session. Its keys can be locked again after the lock delay."""
        await self._caller.write(
            "PUT", name_in("/v1/session/destroy/", id), _BOOL, dc=dc
        )

    async def renew(self, id: str, dc: str = "") -> Session | None:
        """Renew a session's TTL and return the session.

        Returns ``None`` if the session no longer exists, in which case its locks are
        lost.
        """
        response = await self._caller.send(
            "PUT", name_in("/v1/session/renew/", id), dc=dc
        )
        if response.status == 404:
            return None
        sessions = decode(_SESSIONS, response)
        return sessions[0] if sessions else None

    async def info(self, id: str, how: Read = PLAIN) -> Found[Session | None]:
        """Return a session by ID; the result's value is ``None`` if it is missing."""
        result = await self._list(name_in("/v1/session/info/", id), how)
        return result.with_value(result.value[0] if result.value else None)

    async def list(self, how: Read = PLAIN) -> Found[builtins.list[Session]]:
        """Return all sessions."""
        return await self._list("/v1/session/list", how)

    async def node(self, name: str, how: Read = PLAIN) -> Found[builtins.list[Session]]:
        """Return the sessions of a node."""
        return await self._list(name_in("/v1/session/node/", name), how)

    async def _list(self, path: str, how: Read) -> Found[builtins.list[Session]]:
        result = await self._caller.read(path, _SESSIONS, (), how, missing=[])
        return result.with_value(result.value or [])
