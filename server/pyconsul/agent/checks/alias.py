"""Alias checks, which mirror the health of another service or node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable

from pyconsul.acl.authorizer import Authorizer
from pyconsul.agent.checks.status import Notify
from pyconsul.agent.local.state import LocalState
from pyconsul.calls.watch import Watch, await_call, default_backoff
from pyconsul.lib.operations import Operation
from pyconsul.lib.tasks import Tasks, Timer
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Caller, NodeSpecificRequest, record_of
from pyconsul.types.records import HealthCheck

REFRESH_S = 60.0
"""Seconds after which a local alias is reevaluated even without a change."""
WAIT_NS = 60_000_000_000
STALE_NS = 15_000_000_000
FREE_RETRIES = 3
"""The number of failed queries after which a remote alias check's retry delay grows."""
HIDDEN_OUTPUT = "Aliased check failing: this check's token cannot read the details"

GetAuthorizer = Callable[[str], Authorizer | asyncio.Future[Authorizer]]
"""Resolves an ACL token; raises ``ConsulError``."""


def alias_status(
    checks: Iterable[HealthCheck],
    service_id: str,
    own_id: str,
    may_read: Callable[[HealthCheck], bool] = lambda check: True,
) -> tuple[str, str]:
    """Return an alias check's status and output, given the checks on the target node.

    The result reflects the node checks and the checks of ``service_id``. The alias
    check itself, whose ID is ``own_id``, is ignored. The output names a failing check
    only if ``may_read`` accepts it.
    """
    worst: HealthCheck | None = None
    has_service = False
    for check in checks:
        if check.check_id == own_id:
            continue
        if check.service_id not in ("", service_id) or (
            not service_id and check.service_id
        ):
            continue
        has_service = True
        if check.status == "critical":
            worst = check
            break
        if check.status == "warning":
            worst = check
    if worst is not None and not may_read(worst):
        return worst.status, HIDDEN_OUTPUT
    if worst is not None:
        return worst.status, f'Aliased check "{worst.name}" failing: {worst.output}'
    return "passing", "All checks passing." if has_service else "No checks found."


class LocalAlias:
    """An alias check whose target is this agent's node or one of its local services.

    It always mirrors the target's status. It copies the name and output of a failing
    check only if the token that the alias was registered with can read that check.
    """

    def __init__(
        self,
        own_id: str,
        service_id: str,
        local: LocalState,
        notify: Notify,
        get_authorizer: GetAuthorizer,
    ) -> None:
        self._get_authorizer = get_authorizer
        self._authorizer: Authorizer | None = None
        """The latest permissions, so that no status change waits for a token lookup."""
        self._lookup: asyncio.Future[Authorizer] | None = None
        self._own_id = own_id
        self._service_id = service_id
        self._owners = ("", service_id) if service_id else ("",)
        """The IDs of the services whose checks count; ``""`` stands for the node."""
        self._local = local
        self._notify = notify
        self._pending: asyncio.Handle | None = None
        self._refresh = Timer()
        self._callback: Callable[[], None] | None = None

    def start(self) -> None:
        """Compute the check's status now and after each change that can affect it."""
        self._callback = self._changed
        self._local.on_change.append(self._callback)
        for owner in self._owners:
            self._local.on_result.setdefault(owner, set()).add(self._callback)
        self._evaluate()

    def stop(self) -> None:
        """Stop watching the local state."""
        if self._callback is not None:
            self._local.on_change.remove(self._callback)
            for owner in self._owners:
                self._local.on_result[owner].remove(self._callback)
                if not self._local.on_result[owner]:
                    del self._local.on_result[owner]
            self._callback = None
        if self._pending is not None:
            self._pending.cancel()
        self._refresh.cancel()

    def _changed(self) -> None:
        if self._pending is None:
            self._pending = asyncio.get_running_loop().call_soon(self._evaluate)

    def _may_read(self, check: HealthCheck) -> bool:
        if self._lookup is None:
            self._resolve_token()
        if self._authorizer is None:
            return False
        if check.service_id:
            service = self._local.service(check.service_id)
            name = service.service if service else check.service_name
            return bool(self._authorizer.decide("service", name).level)
        return bool(self._authorizer.decide("node", self._local.options.node).level)

    def _resolve_token(self) -> None:
        try:
            result = self._get_authorizer(self._local.registration_token(self._own_id))
        except ConsulError:
            result = None
        if isinstance(result, asyncio.Future):
            self._lookup = result
            result.add_done_callback(self._on_lookup)
        else:
            self._authorizer = result

    def _on_lookup(self, lookup: asyncio.Future[Authorizer]) -> None:
        has_failed = lookup.cancelled() or lookup.exception() is not None
        self._authorizer = None if has_failed else lookup.result()
        if self._callback is not None:
            self._evaluate()  # ``_lookup`` is still set, so this starts no new lookup.
        self._lookup = None

    def _evaluate(self) -> None:
        if self._pending is not None:
            self._pending.cancel()
        self._pending = None
        self._refresh.start(REFRESH_S, self._evaluate)
        target = self._service_id
        if target and self._local.service(target) is None:
            node = self._local.options.node
            text = f"Service {target} could not be found on node {node}"
            self._notify("critical", text)
            return
        checks = [one for owner in self._owners for one in self._local.checks_of(owner)]
        status, output = alias_status(checks, target, self._own_id, self._may_read)
        own = self._local.check(self._own_id)
        is_pending = self._lookup is not None and not self._lookup.done()
        is_unknown = is_pending and self._authorizer is None and output == HIDDEN_OUTPUT
        if is_unknown and own is not None and own.status == status:
            return  # The output from before a restart stays until the lookup ends.
        self._notify(status, output)


class RemoteAlias:
    """An alias check that watches another node's checks with a blocking query.

    It reads with ``token``, the ACL token that the check was registered with. The
    callbacks in ``on_change`` must run when that token might have changed.
    """

    def __init__(
        self,
        own_id: str,
        node: str,
        service_id: str,
        caller: Caller,
        notify: Notify,
        token: Callable[[], str] = str,
        on_change: list[Callable[[], None]] | None = None,
    ) -> None:
        self._own_id = own_id
        self._node = node
        self._service_id = service_id
        self._caller = caller
        self._notify = notify
        self._token = token
        self._used_token = ""
        self._on_change = [] if on_change is None else on_change
        self._tasks = Tasks()

    def start(self) -> None:
        """Start watching the remote node."""
        self._used_token = self._token()
        self._on_change.append(self._follow_token)
        self._tasks.start(self._watch())

    def stop(self) -> None:
        """Stop watching the remote node."""
        if self._follow_token in self._on_change:
            self._on_change.remove(self._follow_token)
        self._tasks.cancel()

    def _follow_token(self) -> None:
        # The list of callbacks is copied, so this can run after ``stop``.
        if self._token() != self._used_token and self._follow_token in self._on_change:
            self.stop()
            self.start()

    async def _watch(self) -> None:
        failures, backoff = 0, default_backoff()

        def args() -> NodeSpecificRequest:
            return NodeSpecificRequest(
                node=self._node,
                overridden=True,
                token=self._token(),
                max_query_time=WAIT_NS,
                allow_stale=True,
                max_stale_duration=STALE_NS,
            )

        def failed(error: ConsulError) -> None:
            nonlocal failures
            failures += 1
            if failures <= FREE_RETRIES:
                backoff.reset()
            if failures > 1:
                text = f"Failure checking aliased node or service: {error}"
                self._notify("critical", text)

        watch = Watch(
            self._caller,
            "Health.NodeChecks",
            args,
            on_error=failed,
            backoff=backoff,
            operation=Operation(
                "alias-check", "", f"node={self._node}", reveals="node service"
            ),
        )
        async for reply in watch:
            records: list[HealthCheck] = [record_of(row) for row in reply.value]
            try:
                missing = await self._missing(records)
            except ConsulError as error:
                watch.fail(error)
                continue
            failures = 0
            if missing:
                self._notify("critical", missing)
            else:
                self._notify(*alias_status(records, self._service_id, self._own_id))

    async def _missing(self, checks: list[HealthCheck]) -> str:
        """Return an error message if the target of this alias check does not exist.

        The target is a node or a service, and ``checks`` are the health checks of the
        target's node. Return ``""`` if the target exists.
        """
        wanted = self._service_id
        if any(not wanted or check.service_id == wanted for check in checks):
            return ""
        args = NodeSpecificRequest(
            node=self._node,
            token=self._token(),
            allow_stale=True,
            max_stale_duration=STALE_NS,
        )
        node_services = record_of(
            (await await_call(self._caller, "Catalog.NodeServices", args)).value
        )
        if not wanted:
            return "" if node_services else f"Node {self._node} could not be found"
        if node_services and any(
            service.id == wanted for service in node_services.services
        ):
            return ""
        return f"Service {wanted} could not be found on node {self._node}"
