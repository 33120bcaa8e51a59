"""Client methods for the Raft status endpoints, ``/v1/status``."""

from __future__ import annotations

import msgspec

from ..caller import Caller

_TEXT = msgspec.json.Decoder(str)
_LIST = msgspec.json.Decoder(list[str])


class StatusApi:
    """The addresses of the Raft leader and its peers."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def leader(self) -> str:
        """Return the leader's ``address:port``, or ``""`` if there is no leader."""
        return (await self._caller.read("/v1/status/leader", _TEXT)).value

    async def peers(self) -> list[str]:
        """Return the ``address:port`` of each Raft peer."""
        return (await self._caller.read("/v1/status/peers", _LIST)).value
