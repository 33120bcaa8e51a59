"""The descriptions of the tokens that changed keys."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from pyconsul.acl.rules import Level
from pyconsul.calls.token_cell import token_cells
from pyconsul.types.acl import TokenResponse
from pyconsul.types.errors import (
    ConsulError,
    NotFoundError,
    PermissionDeniedError,
    is_acl_not_found,
)
from pyconsul.ui.page import PageRequest


async def token_descriptions(
    visit: PageRequest, accessor_ids: Iterable[str]
) -> dict[str, str]:
    """Return the description of each token that the reader's own token can read."""
    found: dict[str, str] = {}
    try:
        async with asyncio.timeout(visit.optional_timeout_s(visit.datacenter)):
            if await _would_be_denied(visit):
                return found
            for accessor_id in dict.fromkeys(filter(None, accessor_ids)):
                found[accessor_id] = await _description(visit, accessor_id)
    except (PermissionDeniedError, TimeoutError) as error:
        visit.missing.add("ACL.TokenRead", error)
    return found


async def _would_be_denied(visit: PageRequest) -> bool:
    """Check locally, because a denied read is logged and enters the token's advice."""
    # A token can have other permissions in another datacenter.
    if visit.app is None or visit.datacenter != visit.options.datacenter:
        return False
    await token_cells(visit.app.resolver, visit.token)
    return visit.app.resolver.resolve(visit.token).decide("acl").level < Level.READ


async def _description(visit: PageRequest, accessor_id: str) -> str:
    try:
        found: TokenResponse = await visit.read(
            "ACL.TokenRead",
            token_id=accessor_id,
            token_id_type="accessor",
            follow=False,
        )
    except PermissionDeniedError:
        raise
    except ConsulError as error:
        if not (isinstance(error, NotFoundError) or is_acl_not_found(error)):
            visit.missing.add("ACL.TokenRead", error)
        return ""
    return found.token.description if found.token else ""
