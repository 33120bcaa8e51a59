"""The client method for the change history, which only pyconsul servers keep."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from ..arguments import given_text
from ..caller import PLAIN, Caller, Found, Read
from ..records import ChangeHistory


class _Page(ChangeHistory, frozen=True, kw_only=True):
    cursor: str = ""


_PAGE = msgspec.json.Decoder(_Page)
_PATH = "/v1/internal/ui/timeline"


class ChangesApi:
    """The last 24 hours of changes to checks, services, nodes, keys and leadership."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def list(
        self,
        since: float | str = "24h",
        *,
        service: str = "",
        category: str = "",
        how: Read = PLAIN,
    ) -> Found[ChangeHistory]:
        """Return the changes of a period, newest first, and the gaps in its history.

        ``since`` is a number of seconds or a duration before now, or an RFC 3339 time.
        ``category`` is ``health``, ``deployments``, ``kv`` or ``elections``. Raises
        ApiError if the agent or its servers run Consul.
        """
        period = since if isinstance(since, str) else f"{since:f}s"
        params = given_text(since=period, service=service, category=category)
        first = await self._caller.read(_PATH, _PAGE, params, how)
        page, changes = first.value, [*first.value.changes]
        while page.cursor:
            older = [*params, ("cursor", page.cursor)]
            read = await self._caller.read(_PATH, _PAGE, older, replace(how, index=0))
            page = read.value
            changes += page.changes
        return Found(ChangeHistory(changes=changes, gaps=first.value.gaps), first.index)
