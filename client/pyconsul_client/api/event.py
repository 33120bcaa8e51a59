"""Client methods for user events, ``/v1/event``."""

from __future__ import annotations

import builtins

import msgspec

from ..arguments import given_text, name_in
from ..arguments import payload as encoded
from ..caller import PLAIN, Caller, Found, Read
from ..records import UserEvent

_EVENT = msgspec.json.Decoder(UserEvent)
_EVENTS = msgspec.json.Decoder(list[UserEvent])


class EventApi:
    """User events, which are broadcast by gossip without guaranteed delivery."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def fire(
        self,
        name: str,
        payload: bytes | str = b"",
        *,
        node: str = "",
        service: str = "",
        tag: str = "",
        dc: str = "",
    ) -> UserEvent:
        """Fire a user event and return it.

        ``node``, ``service`` and ``tag`` are regular expressions that limit which nodes
        receive the event.
        """
        return await self._caller.write(
            "PUT",
            name_in("/v1/event/fire/", name),
            _EVENT,
            given_text(node=node, service=service, tag=tag),
            body=encoded("payload", payload),
            dc=dc,
        )

    async def list(
        self, name: str = "", how: Read = PLAIN
    ) -> Found[builtins.list[UserEvent]]:
        """Return up to 256 recent events, oldest first, optionally filtered by name."""
        params = given_text(name=name)
        return await self._caller.read("/v1/event/list", _EVENTS, params, how)
