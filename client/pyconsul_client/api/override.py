"""Client methods for overrides, ``/v1/override``."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from ..arguments import given_text, name_in, optional_text, strings
from ..caller import PLAIN, Caller, Found, Read, encode, given
from ..records import Override, OverrideResult

_RULE = msgspec.json.Decoder(Override)
_RULES = msgspec.json.Decoder(list[Override])
_RESULT = msgspec.json.Decoder(OverrideResult)
_PATH = "/v1/override/"


class OverrideApi:
    """Drains instances, or changes their tags or weights, through any agent."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def set(
        self,
        name: str,
        *,
        service: str = "",
        node: str = "",
        service_id: str = "",
        tag: str = "",
        drain: bool = False,
        add_tags: Sequence[str] = (),
        remove_tags: Sequence[str] = (),
        weight: int = 0,
        reason: str = "",
        cas: int | None = None,
        dry_run: bool = False,
        dc: str = "",
    ) -> OverrideResult:
        """Create or replace a rule. ``cas`` is its ``modify_index``, or 0 if new."""
        rule = {
            "Service": optional_text("service", service),
            "Node": optional_text("node", node),
            "ServiceID": optional_text("service_id", service_id),
            "Tag": optional_text("tag", tag),
            "Drain": drain,
            "AddTags": strings(add_tags),
            "RemoveTags": strings(remove_tags),
            "Weight": weight,
            "Reason": reason,
        }
        path, params = name_in(_PATH, name), _params(cas, dry_run)
        return await self._caller.write(
            "PUT", path, _RESULT, params, body=encode(rule), dc=dc
        )

    async def delete(
        self, name: str, *, cas: int | None = None, dry_run: bool = False, dc: str = ""
    ) -> OverrideResult:
        """Delete a rule, if it exists."""
        path, params = name_in(_PATH, name), _params(cas, dry_run)
        return await self._caller.write("DELETE", path, _RESULT, params, dc=dc)

    async def get(self, name: str, how: Read = PLAIN) -> Found[Override | None]:
        """Return a rule, or ``None``."""
        return await self._caller.find(name_in(_PATH, name), _RULE, how)

    async def list(
        self, *, service: str = "", node: str = "", how: Read = PLAIN
    ) -> Found[list[Override]]:
        """Return all rules, or those that concern a service or node."""
        params = given_text(service=service, node=node)
        return await self._caller.read("/v1/overrides", _RULES, params, how)


def _params(cas: int | None, dry_run: bool) -> list[tuple[str, str]]:
    return given(cas=cas) + ([("dry-run", "")] if dry_run else [])
