"""Run the rollout and the registration of the child in a separate thread."""

from __future__ import annotations

import math
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol, TypeVar

from pyconsul_toolkit import exits
from pyconsul_toolkit.exits import ToolError
from pyconsul_toolkit.workload_settings import RolloutBlock

from .background import BackgroundTask

if TYPE_CHECKING:
    from pyconsul_toolkit.agent_link import AgentLink
    from pyconsul_toolkit.registration import Registration
    from pyconsul_toolkit.rollout.driver import Rollout
    from pyconsul_toolkit.rollout.messages import Recalled
    from pyconsul_toolkit.rollout.stamps import Candidate
    from pyconsul_toolkit.rollout.status import RolloutStatus
    from pyconsul_toolkit.supervisor import Supervisor
    from pyconsul_toolkit.vault.records import Secret

    from .config import Config
    from .held_variables import Held, HeldVariables
    from .secret_store import SecretStore

T = TypeVar("T")

JOIN_S = 5.0
"""Seconds that envconsul waits at exit until its records in Consul are removed."""
SETTLE_POLL_S = 0.02


class Tool(Protocol):
    """What the coordinator needs of the runner; it calls the methods in its thread."""

    secrets: SecretStore | None

    @property
    def is_child_outdated(self) -> bool:
        """Whether the child lacks variables that it may have."""
        ...

    def restart_if_changed(self) -> bool:
        """Restart or signal the child unless it has its variables; return which."""
        ...

    def write_cache(self) -> None:
        """Save the accepted variables."""
        ...


class Coordinator(BackgroundTask):
    """Passes events between the supervisor in the main thread and the other thread."""

    _link: AgentLink
    _registration: Registration
    _rollout: Rollout[Held]

    def __init__(
        self,
        config: Config,
        tool: Tool,
        held: HeldVariables | None,
        fallback: Candidate[Held] | None = None,
        *,
        is_brief: bool = False,
        registers: bool = True,
    ) -> None:
        """Prepare the thread; without ``held``, it only registers the child.

        If ``held`` has accepted nothing, the rollout decides about the child's start.
        """
        super().__init__("coordinator", JOIN_S)
        self._config = config
        self._register = config.register if registers else None
        self._tool = tool
        self._held = held
        self._is_brief = is_brief
        self._initial = held and (held.newest, held.accepted, fallback)
        self._quiet = held and held.newest
        """The last data that the ``wait`` setting has let through."""
        self._events: deque[Callable[[], object]] = deque()
        self._is_ready = False
        self._supervisor: Supervisor | None = None
        self._early_calls: deque[Callable[[], None]] = deque()
        """The calls for the main thread while it has no supervisor."""
        self._has_call = threading.Condition()
        self._may_start = self._starts_on_trial = False
        self._error = ""
        self._after_reload: Callable[[], None] | None = None

    # The main thread

    def wait_for_start(self, seconds: float) -> bool:
        """Return whether the child can start within ``seconds``; raises ToolError."""
        deadline = time.monotonic() + seconds
        while not (self._may_start or self._error):
            with self._has_call:
                left = deadline - time.monotonic()
                if not self._has_call.wait_for(lambda: self._early_calls, left):
                    return False
            self._early_calls.popleft()()
        if self._error:
            raise ToolError(exits.FAILED, self._error)
        return True

    def attach(self, supervisor: Supervisor) -> None:
        """Use the supervisor of the child, which can be running already."""
        with self._has_call:
            self._supervisor = supervisor
            while self._early_calls:
                supervisor.call(self._early_calls.popleft())
        if self._starts_on_trial:
            supervisor.core.begin_trial()
        if self._register is not None:
            supervisor.on_running = self._running
            supervisor.on_drain = lambda: self._drain(supervisor)
            if supervisor.pid:
                self._running(True)

    def announce(
        self, fallback: Candidate[Held] | None = None, *, is_quiet: bool = True
    ) -> None:
        """Report the newest variables, which must be quiet before they are applied."""
        assert self._held is not None
        newest = self._held.newest
        if is_quiet:
            self._quiet = newest
            self._announce_live()
        is_quiet = newest is self._quiet
        self._post(lambda: self._rollout.propose(newest, fallback, is_quiet=is_quiet))

    def _announce_live(self) -> None:
        assert self._held is not None
        lease_s = self._held.lease_s
        if self._supervisor is not None and self._tool.is_child_outdated:
            self._post(lambda: self._rollout.refresh(lease_s))
        else:
            self._post(lambda: self._rollout.cancel_refresh())

    def reconnect(self, config: Config) -> None:
        """Use reloaded connection settings."""
        self._post(
            lambda: self._tasks.create_task(self._link.reconnect(config.options))
        )

    def reload(self, proceed: Callable[[], None]) -> None:
        """Call ``proceed`` when the rollout has chosen the variables of a reload."""
        assert self._held is not None
        newest = self._quiet = self._held.newest
        self._after_reload = proceed
        self._post(lambda: self._rollout.reload(newest))

    def status(self) -> RolloutStatus | None:
        """Return the status of the rollout, if there is one."""
        has_rollout = self._is_ready and self._held and self._config.rollout
        return self._rollout.status() if has_rollout else None

    def _running(self, is_running: bool) -> None:
        self._post(lambda: self._registration.running(is_running))

    def _drain(self, supervisor: Supervisor) -> None:
        def done() -> None:
            supervisor.call(supervisor.drained)

        self._post(lambda: self._registration.drain(done))

    def _post(self, event: Callable[[], object]) -> None:
        self._events.append(event)
        self._call_soon(self._handle_events)

    # The other thread

    def _handle_events(self) -> None:
        while self._is_ready and self._events:
            self._events.popleft()()

    async def _work(self) -> None:
        import asyncio

        import anyio

        from pyconsul_toolkit.agent_link import AgentLink
        from pyconsul_toolkit.daemon import cancel

        logger = self._config.logger
        self._link = AgentLink(
            self._config.options, lambda level, text: getattr(logger, level)(text)
        )
        task = asyncio.create_task(self._coordinate())
        try:
            await asyncio.shield(task)
        finally:
            with anyio.CancelScope(shield=True):
                await cancel(task)
                await self._link.client.aclose()

    async def _coordinate(self) -> None:
        import asyncio

        from pyconsul_toolkit.registration import Registration
        from pyconsul_toolkit.rollout.driver import Rollout, make_host

        config, link, registration = self._config, self._link, None
        async with asyncio.TaskGroup() as self._tasks:
            if self._register is not None:
                registration = self._registration = Registration(self._register, link)
                self._tasks.create_task(registration.run())
            if self._held is not None and self._initial is not None:
                block, memory = (
                    config.rollout or _restart_lock(config),
                    self._held.memory,
                )
                newest, accepted, fallback = self._initial
                host = make_host(
                    block,
                    config.register,
                    newest,
                    memory,
                    splay_s=config.rules.splay,
                    is_brief=self._is_brief,
                )
                if accepted is not None:
                    host.adopt(accepted)
                else:
                    host.start(fallback, fallback and memory.accepted)
                self._rollout = Rollout(block, host, self, link, registration)
                self._tasks.create_task(self._rollout.run())
            self._is_ready = True
            self._handle_events()

    def _ended(self, error: Exception | None) -> None:
        if error is None:
            return
        problem = f"rollouts and registration have stopped: {error!r}"

        def stop_draining() -> None:
            if (supervisor := self._supervisor) is None:
                self._error = problem
                return
            self._config.logger.error(problem)
            supervisor.core.rules = supervisor.core.rules._replace(drains=False)
            supervisor.drained()

        self._call(stop_draining)

    def _call(self, function: Callable[[], None]) -> None:
        """Run a function in the main thread, unless a reload replaces this object."""

        def call() -> None:
            if not self._stopped:
                function()

        with self._has_call:
            if self._supervisor is not None:
                self._supervisor.call(call)
            else:
                self._early_calls.append(call)
                self._has_call.notify()

    async def _in_main_thread(self, function: Callable[[], T]) -> T:
        import asyncio
        from concurrent.futures import Future

        future: Future[T] = Future()

        def call() -> None:
            if future.set_running_or_notify_cancel():
                future.set_result(function())

        self._call(call)
        return await asyncio.wrap_future(future)

    # The target of the rollout

    def begin(self, candidate: Candidate[Held]) -> None:
        """Let the child start, or the reload proceed, with the accepted variables."""

        def begin() -> None:
            proceed, self._after_reload, self._may_start = (
                self._after_reload,
                None,
                True,
            )
            if proceed is not None:
                proceed()

        self._call(begin)

    async def apply(self, candidate: Candidate[Held], *, on_trial: bool) -> bool:
        """Start, restart or signal the child; return whether that was needed."""
        import asyncio

        def begin() -> bool:
            assert self._held is not None
            self._held.shown = candidate.data.variables
            if (supervisor := self._supervisor) is None:
                self._may_start, self._starts_on_trial = True, on_trial
                return True
            if on_trial:
                supervisor.core.begin_trial()
            return self._tool.restart_if_changed() or not supervisor.core.is_settled

        def is_settled() -> bool:
            if (supervisor := self._supervisor) is None:
                return False
            core = supervisor.core
            if core.trial_exit is not None and not on_trial:
                supervisor.restart()
            if core.is_settled and not on_trial:
                supervisor.end_trial()
            return core.is_settled or core.trial_exit is not None

        is_changed = await self._in_main_thread(begin)
        while not await self._in_main_thread(is_settled):  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_POLL_S)
        return is_changed

    async def verify(self) -> None:
        """Raise ApplyError if the child has exited during its trial."""
        from pyconsul_toolkit.rollout.driver import exit_error

        def trial_exit() -> int | None:
            return self._supervisor and self._supervisor.core.trial_exit

        if (status := await self._in_main_thread(trial_exit)) is not None:
            raise exit_error(status)

    def accept(self, candidate: Candidate[Held]) -> None:
        """Keep the variables that have passed their trial, or need none."""

        def accept() -> None:
            assert self._held is not None
            shown = self._held.shown
            self._held.accept(candidate)
            self._tool.write_cache()
            if self._supervisor is not None:
                self._supervisor.end_trial()
                if shown != self._held.shown and self._after_reload is None:
                    self._announce_live()

        self._call(accept)

    def remember(self) -> None:
        """Write the cache again."""
        self._call(self._tool.write_cache)

    def give_up(self, reason: str) -> None:
        """Stop the child, and exit with an error."""

        def stop() -> None:
            if self._supervisor is None:
                self._error = reason
            else:
                self._config.logger.error(reason)
                self._supervisor.stop(exits.FAILED)

        self._call(stop)

    def recalled(self, found: Recalled, *, uses_cache: bool) -> Candidate[Held]:
        """Return the cached or the newest variables, but with ``found``."""
        assert self._held is not None
        return self._held.recalled(found, uses_cache=uses_cache)

    async def read_secret(self, source: str, version: int = 0) -> Secret | None:
        """Read a static secret from Vault again; raises VaultError or LookupError."""
        held, store = self._held, self._tool.secrets
        if held is None or store is None:
            raise LookupError(source)
        return await store.reread(held.requests[source].at_version(version))

    def digest(self, secret: Secret | None) -> str:
        """Return the digest of a static secret."""
        assert self._held is not None
        return self._held.digest(secret)


def _restart_lock(config: Config) -> RolloutBlock:
    """Return the rollout that ``-restart-lock`` stands for, which has no deadlines."""
    block = RolloutBlock()
    return block.with_changes(
        lock=config.restart_lock,
        limit=str(config.restart_limit),
        max_delay=math.inf,
        healthy=block.healthy.with_changes(
            stable=config.restart_hold, timeout=math.inf
        ),
    )
