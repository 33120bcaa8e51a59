"""Run the ``rollout`` and ``register`` blocks of the template tool.

This module is imported only if one of them is configured.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, cast

from pyconsul_client.errors import reason_of
from pyconsul_client.queries import Query
from pyconsul_support.limits import Limit
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_support.system.encrypted_files import read_trusted
from pyconsul_template.actions.child import Child
from pyconsul_template.data.held import TEXTS, HeldViews, Results, Snapshot
from pyconsul_template.data.providers import Providers
from pyconsul_template.data.template_texts import (
    included_files,
    read_texts,
    source_with,
)
from pyconsul_template.engine.runner import Runner
from pyconsul_template.engine.trial import Trial
from pyconsul_template.errors import RunError, TemplateError
from pyconsul_template.settings.plans import Settings
from pyconsul_toolkit.agent_link import AgentLink, wait_for
from pyconsul_toolkit.registration import Registration
from pyconsul_toolkit.rollout.driver import ApplyError, Rollout, exit_error, make_host
from pyconsul_toolkit.rollout.messages import Recalled
from pyconsul_toolkit.rollout.status import RolloutStatus
from pyconsul_toolkit.vault.records import Secret
from pyconsul_toolkit.workload_settings import RolloutBlock

if TYPE_CHECKING:
    from pyconsul_template.data.vault_provider import VaultProvider

log = logging.getLogger("pyconsul_template")

POLL_S = 0.02
WAIT_POLL_S = 0.5
QUIET_S, QUIET_MAX_S = 0.25, 2.0
"""Changes that are less than ``QUIET_S`` apart form one version."""
CACHE_BYTES_MAX = Limit(256 * 1024 * 1024, "template_cache_bytes")
"""Bytes in the template tool's `cache` file; a larger file is ignored."""
_LEVELS = {"info": logging.INFO, "warn": logging.WARNING, "error": logging.ERROR}


class Coordination:
    """Registers the child, and passes changes to the templates through a rollout."""

    _runner: Runner

    def __init__(
        self,
        settings: Settings,
        providers: Providers,
        are_children_reloading: Callable[[], bool],
        start_children: Callable[[], None],
    ) -> None:
        self._settings = settings
        self._are_children_reloading = are_children_reloading
        self._start_children = start_children
        self._link = AgentLink(
            settings.options, lambda level, text: log.log(_LEVELS[level], "%s", text)
        )
        self._children: Sequence[Child] = ()
        self._registration = settings.register and Registration(
            settings.register, self._link
        )
        self.held = settings.rollout and HeldViews(
            providers, settings.rollout.lock, settings.options.datacenter
        )
        if self.held is not None:
            self._load(self.held)
        self._providers = providers
        self._rollout: Rollout[Results] | None = None
        self._error: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._is_invalid = False
        """Whether the texts of the templates on trial cannot be compiled."""
        self._has_runner = asyncio.Event()
        self._is_admitted = False
        self._changed = asyncio.Event()
        self._must_save = asyncio.Event()
        self._trial: Trial | None = None

    def supervise(self, children: Sequence[Child]) -> None:
        """Use the children of the start or of a reload."""
        self._children = children
        if (registration := self._registration) is not None and children:
            child = children[0]
            child.core.rules = child.core.rules._replace(drains=True)
            child.on_running = registration.running
            child.on_drain = lambda: registration.drain(child.drained)

    def prepare(self, runner: Runner) -> None:
        """Choose the texts that the render loop of the start or a reload compiles."""
        block, held = self._settings.rollout, self.held
        if not (block and block.templates and held):
            return
        plans = runner.settings.templates

        def read() -> None:
            held.edited(read_texts(plans, held.newest_texts))
            own = filter(None, (plan.source.path for plan in plans))
            runner.watch_sources({*own, *included_files(held.newest_texts)})

        def edited() -> None:
            read()
            if held.shown is None:
                self._recompile()

        read()
        runner.source_of = lambda plan: source_with(plan, held.texts)
        runner.on_edit = edited

    async def attach(self, runner: Runner) -> None:
        """Use the render loop of the start or of a reload."""
        is_reload, self._runner = self._has_runner.is_set(), runner
        self._has_runner.set()
        if self.held is not None:
            self.held.on_result = self._result_changed
            runner.is_held = not self._is_admitted
            if self._trial is not None:
                self._trial = Trial(runner)
                runner.on_error = self._trial.note_error
        if is_reload:
            await self._link.reconnect(runner.settings.options)
            if runner.settings.coordination != self._settings.coordination:
                log.warning("changes to rollout and register need a restart")

    def status(self) -> RolloutStatus | None:
        """Return the status of the rollout, once the host takes part in one."""
        return self._rollout and self._rollout.status()

    async def run(self) -> None:
        """Work until cancelled. Raises RunError if the host has nothing to run."""
        try:
            async with asyncio.TaskGroup() as tasks:
                if self._registration is not None:
                    tasks.create_task(self._registration.run())
                if (block := self._settings.rollout) and self.held:
                    tasks.create_task(self._roll_out(block, self.held, tasks))
                raise RunError(await self._error)
        except* RunError as errors:
            raise errors.exceptions[0] from None
        finally:
            await self._link.client.aclose()

    async def _roll_out(
        self, block: RolloutBlock, held: HeldViews, tasks: asyncio.TaskGroup
    ) -> None:
        settings = self._settings
        await self._has_runner.wait()
        commands = [plan.command for plan in (*settings.templates, *settings.children)]
        splay_s = max((command.splay_s for command in commands if command), default=0)
        host = make_host(
            block,
            settings.register,
            await self._fetched(held),
            held.memory,
            splay_s=splay_s,
            is_brief=settings.once,
        )
        host.start(held.fallback(), held.cached_inputs())
        rollout = Rollout(block, host, self, self._link, self._registration)
        rollout.while_waiting = "no file is written until the rollout continues"
        self._rollout = rollout
        held.on_change, held.on_credential = self._changed.set, rollout.refresh
        tasks.create_task(rollout.run())
        tasks.create_task(self._save(held))
        may_use_files = not settings.once
        while not self._is_admitted:
            await wait_for(self._changed, WAIT_POLL_S)
            if (newest := await self._fetched(held)) is not host.wanted:
                rollout.propose(newest, None if self._is_admitted else held.fallback())
            if may_use_files and not (self._is_admitted or host.is_deciding):
                may_use_files = False
                if host.was_on_trial:
                    log.warning("not using the files that a trial has left")
                else:
                    self._start_with_old_files()
        await self._complete(held, rollout)
        if not settings.once:
            await self._propose(held, rollout)

    async def _fetched(self, held: HeldViews) -> Snapshot:
        """Return the newest results when the templates have found all their queries."""
        while not (self._is_admitted or self._runner.engine.all_fetched()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
        newest = held.snapshot()
        if not self._is_admitted:
            newest.is_incomplete = bool(self._runner.engine.missing())
        return newest

    def _start_with_old_files(self) -> None:
        plans = self._runner.settings.templates
        if all(plan.target and plan.target.path.is_file() for plan in plans):
            log.warning(
                "using the existing files; the credentials in them are not renewed "
                "until the rollout continues"
            )
            self._start_children()

    async def _complete(self, held: HeldViews, rollout: Rollout[Results]) -> None:
        """Treat changes like a reload while templates wait for data to be created."""
        while held.accepted and held.accepted.is_incomplete:
            newest = held.snapshot()
            if self._runner.engine.all_rendered():
                held.accepted.is_incomplete = newest.is_incomplete = False
                rollout.propose(newest, is_quiet=False)
                self.remember()
            elif newest is not held.accepted and not rollout.host.is_deciding:
                newest.is_incomplete = True
                rollout.reload(newest)
                await wait_for(self._changed, WAIT_POLL_S)
            else:
                await asyncio.sleep(POLL_S)

    async def _propose(self, held: HeldViews, rollout: Rollout[Results]) -> None:
        now = asyncio.get_running_loop().time
        while True:
            rollout.propose(held.snapshot())
            await self._changed.wait()
            latest = now() + QUIET_MAX_S
            while self._changed.is_set() and now() < latest:
                self._changed.clear()
                rollout.propose(held.snapshot(), is_quiet=False)
                await asyncio.sleep(QUIET_S)

    def _load(self, held: HeldViews) -> None:
        path = self._settings.cache
        try:
            dumped = read_trusted(path, CACHE_BYTES_MAX) if path else None
            if dumped is not None:
                held.load(dumped)
        except ValueError as error:
            log.warning("%s: not used: %s", path, error)

    async def _save(self, held: HeldViews) -> None:
        while path := self._settings.cache:
            await wait_for(self._must_save, float("inf"))
            try:
                if (content := held.dump()) is not None:
                    await asyncio.to_thread(replace_file, Path(path), content)
            except OSError as error:
                log.warning("%s: %s", path, reason_of(error))

    def _result_changed(self, query: Query) -> None:
        if query is TEXTS:
            self._recompile()
        else:
            self._runner.changed(query)

    def _recompile(self) -> None:
        self._is_invalid = False
        try:
            self._runner.recompile()
        except TemplateError as error:
            log.error("%s; keeping the previous template", error)
            self._is_invalid = True

    # The target of the rollout

    def begin(self, candidate: Snapshot) -> None:
        """Let the templates write their first output."""
        if not self._is_admitted:
            self._is_admitted = True
            self._runner.release()
        self._changed.set()

    async def apply(self, candidate: Snapshot, *, on_trial: bool) -> bool:
        """Render a snapshot and run the commands; return whether any output changed."""
        assert self.held is not None
        is_rollback = self._trial is not None and not on_trial
        before, queries = self.held.shown, self.held.show(candidate)
        if on_trial and self._is_invalid and before is not None:
            self.held.show(before)  # The previous texts must not get the new keys.
            raise ApplyError("a template cannot be compiled")
        is_partial = self._is_admitted and TEXTS not in queries
        trial = Trial(self._runner, queries if is_partial else None)
        if not self._is_admitted:
            self.begin(candidate)
        if on_trial or is_rollback:
            self._trial = trial
            self._runner.on_error = trial.note_error
            for child in self._children:
                child.core.begin_trial()
        while True:
            trial = self._trial or trial
            is_over = trial.is_over and self._are_children_settled(revive=is_rollback)
            if on_trial:
                await self.verify()
            if is_over:
                break
            await asyncio.sleep(POLL_S)
        if is_rollback:  # If it is cancelled, the next call continues the rollback.
            self._end_trial()
        return trial.has_written or is_rollback

    def _are_children_settled(self, *, revive: bool) -> bool:
        for child in self._children:
            if revive and child.core.trial_exit is not None:
                child.changed(force=True)
        is_settled = all(child.is_settled for child in self._children)
        return is_settled and not self._are_children_reloading()

    async def verify(self) -> None:
        """Raise ApplyError if a render, a command or a child has failed its trial."""
        if self._trial is None:
            return
        if self._is_invalid:
            raise ApplyError("a template cannot be compiled")
        if problem := self._trial.problem:
            raise ApplyError(problem)
        for child in self._children:
            if (status := child.core.trial_exit) is not None:
                raise exit_error(status)

    def accept(self, candidate: Snapshot) -> None:
        """Keep the results that have passed their trial, or need none."""
        assert self.held is not None
        self.held.accept(candidate)
        if self._trial is not None:
            self._end_trial()
        self.remember()

    def remember(self) -> None:
        """Write the cache again."""
        self._must_save.set()

    def give_up(self, reason: str) -> None:
        """End the tool with an error."""
        self._error.set_result(reason)

    def recalled(self, found: Recalled, *, uses_cache: bool) -> Snapshot:
        """Return the cached or the newest results, but with ``found``."""
        assert self.held is not None
        return self.held.recalled(found, uses_cache=uses_cache)

    async def read_secret(self, source: str, version: int = 0) -> Secret | None:
        """Read a static secret from Vault again; raises VaultError or LookupError."""
        if self.held is None or (request := self.held.request_of(source)) is None:
            raise LookupError(source)
        manager = cast("VaultProvider", self._providers.started["vault"]).manager
        return await manager.reread(request.at_version(version))

    def digest(self, secret: Secret | None) -> str:
        """Return the digest of a static secret."""
        assert self.held is not None
        return self.held.digest(secret)

    def _end_trial(self) -> None:
        self._trial = self._runner.on_error = None
        for child in self._children:
            child.end_trial()
