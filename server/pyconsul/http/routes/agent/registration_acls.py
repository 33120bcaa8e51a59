"""The ACL checks for registering a service or a health check with the agent.

A ``Token`` in the body syncs its record to the catalog, so it is checked in addition to
the request's token. It is only rejected on a server's word, because registrations must
work during an outage.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import Struct

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level
from pyconsul.calls.acl_cache import UnresolvedAuthorizer
from pyconsul.config.definitions import CheckDefinition, ServiceDefinition
from pyconsul.http.routes.agent.api import (
    AgentApi,
    Authorize,
    call_authorized,
    require_write,
)
from pyconsul.http.routing import HandlerResult, Request, token_of
from pyconsul.lib.futures import shield, then
from pyconsul.types.errors import AclNotFoundError, ConsulError, PermissionDeniedError
from pyconsul.types.records import HealthCheck, NodeService
from pyconsul_support.redaction import SecretStr, hide_secrets

_LOOKUP_S: Final = 2.0
"""The seconds for which a registration waits for one lookup of a token in its body.

In an outage, the sync takes another seven, and many clients give up after ten.
"""


@hide_secrets
class Requirement(Struct, frozen=True):
    """An ACL check that one of a registration's tokens must pass."""

    check: Callable[[Authorizer], None]
    """Raises ``PermissionDeniedError`` if the token lacks a permission."""
    token: SecretStr = ""
    """A token from the body, or ``""`` for the request's token."""
    owner: str = ""
    """The record that the token syncs, as an error names it."""
    replaces_request: bool = False
    """Whether the request's token must pass instead if no server verifies this one."""

    def is_met(self, authz: Authorizer) -> bool:
        """Return whether a token passes, without logging or recording a denial."""
        try:
            self.check(authz)
        except PermissionDeniedError:
            return False
        return True

    def denial(self, error: PermissionDeniedError) -> PermissionDeniedError:
        """Return ``error`` with a note that it is about a token in the body."""
        return type(error)(f"{error} (the Token that syncs {self.owner})")


def service_requirements(
    agent: AgentApi, given: ServiceDefinition, authz: Authorizer
) -> list[Requirement]:
    """Return the ACL checks for a service, its sidecar and all their health checks.

    ``authz`` belongs to the request's token.
    """
    require_write(authz.service_write(given.name), authz)
    sidecar = given.connect.sidecar_service if given.connect else None
    has_tokens = any(
        part.token
        for service in filter(None, (given, sidecar))
        for part in (service, *service.all_checks)
    )
    if (_allows_everything(authz) and not has_tokens) or not agent.acl_enabled:
        return []
    needs: list[Requirement] = []
    groups: list[tuple[NodeService, str, list[HealthCheck]]] = []
    for record, token in agent.planned_records(given):
        if isinstance(record, NodeService):
            groups.append((record, token, []))
            continue
        service, service_token, checks = groups[-1]
        checks.append(record)
        if token != service_token:
            check = partial(_require_sync, agent, record, service)
            needs.append(Requirement(check, token, f'check "{record.check_id}"'))
    for position, (service, token, checks) in reversed(list(enumerate(groups))):
        check = partial(_require_service, agent, service, checks)
        is_own = bool(position and sidecar and sidecar.token)
        if token:
            needs.insert(0, Requirement(check, token, f'"{service.id}"', is_own))
        if not is_own:
            needs.insert(0, Requirement(check))
    return needs


def check_requirements(agent: AgentApi, given: CheckDefinition) -> list[Requirement]:
    """Return the ACL checks for a health check that is registered by itself."""
    needs = [Requirement(partial(_require_check, agent, given))]
    if given.token and agent.acl_enabled:
        check = partial(_require_check, agent, given, syncs=True)
        owner = f'check "{given.key or given.name}"'
        needs.append(Requirement(check, given.token, owner))
    return needs


def _allows_everything(authz: Authorizer) -> bool:
    return authz.allows_all and authz.decide("mesh").level is Level.WRITE


def _require_service(
    agent: AgentApi,
    service: NodeService,
    checks: Sequence[HealthCheck],
    authz: Authorizer,
) -> None:
    writes, node = agent.record_writes(authz), agent.node_name
    names = service.service, service.proxy_destination, service.id
    require_write(writes.set_service(node, service), authz, requested=names)
    for check in checks:
        require_write(writes.set_check(node, check), authz, requested=())


def _require_sync(
    agent: AgentApi, check: HealthCheck, service: NodeService, authz: Authorizer
) -> None:
    allowed = agent.record_writes(authz).sync_check(agent.node_name, check, service)
    require_write(allowed, authz, requested=(service.service,))


def _require_check(
    agent: AgentApi, given: CheckDefinition, authz: Authorizer, *, syncs: bool = False
) -> None:
    if authz.allows_all:
        return
    service = agent.service(given.service_id)
    check = HealthCheck(
        check_id=given.key or given.name, service_id=service.id if service else ""
    )
    if syncs and service:
        _require_sync(agent, check, service, authz)
    # Only a request whose token may write the node learns that a service ID is unknown.
    elif not (syncs and given.service_id):
        allowed = agent.record_writes(authz).set_check(agent.node_name, check)
        require_write(allowed, authz, requested=(given.service_id,))


def once_authorized(
    agent: AgentApi,
    request: Request,
    authz: Authorizer,
    needs: Sequence[Requirement],
    register: Callable[[Authorize], HandlerResult],
) -> HandlerResult:
    """Call ``register`` if all requirements are met, with a function that repeats them.

    ``authz`` belongs to the request's token, which is checked before any lookup.
    """
    passed = [partial(need.check, authz) for need in needs if not need.token]

    def authorize() -> None:
        for check in passed:
            check()

    def enforce(need: Requirement, token: str, granted: Authorizer) -> None:
        call_authorized(lambda _, one: need.check(one), request, token, granted)
        passed.append(partial(need.check, granted))

    def check_body(verified: dict[str, Authorizer | None]) -> HandlerResult:
        for need in in_body:
            if need.token not in verified:
                if need.replaces_request:
                    enforce(need, token_of(request), authz)
            elif (granted := verified[need.token]) is None:
                raise need.denial(AclNotFoundError())
            else:
                try:
                    enforce(need, need.token, granted)
                except PermissionDeniedError as error:
                    raise need.denial(error) from None
        return register(authorize)

    authorize()
    in_body = [need for need in needs if need.token]
    if not in_body:
        return register(authorize)
    return then(asyncio.ensure_future(_verified(agent, in_body)), check_body)


async def _verified(
    agent: AgentApi, needs: Sequence[Requirement]
) -> dict[str, Authorizer | None]:
    """Return a server's result for each token; ``None`` marks an unknown token.

    A token is omitted if no server has resolved it, or confirmed its denial, in time.
    """
    verified: dict[str, Authorizer | None] = {}

    async def look_up(token: str) -> None:
        with suppress(AclNotFoundError):
            authz = agent.get_authorizer(token)
            if not isinstance(authz, Authorizer):
                authz = await asyncio.wait_for(shield(authz), _LOOKUP_S)
            if isinstance(authz, UnresolvedAuthorizer):
                return
            if all(need.is_met(authz) for need in needs if need.token == token):
                verified[token] = authz
                return
        # A cache or a secondary datacenter can lack a new token or a changed policy.
        try:
            current = agent.current_authorizer(token)
            verified[token] = await asyncio.wait_for(current, _LOOKUP_S)
        except AclNotFoundError:
            verified[token] = None

    async def verify(token: str) -> None:
        # This includes the denial by ``down_policy = "deny"``.
        with suppress(ConsulError, TimeoutError):
            await look_up(token)

    await asyncio.gather(*map(verify, {need.token for need in needs}))
    return verified
