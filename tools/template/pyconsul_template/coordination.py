"""Supply the template tool's inputs and output to the rollout's adapter.

This module is imported only if a ``rollout`` or ``register`` block is configured.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, cast

from pyconsul_client.errors import reason_of
from pyconsul_client.queries import Query
from pyconsul_support.limits import Limit
from pyconsul_support.runtime.daemon import background
from pyconsul_support.system import file_types
from pyconsul_support.system.atomic_files import replace_file
from pyconsul_support.system.encrypted_files import read_trusted
from pyconsul_template.data.held import TEXTS, HeldViews, Snapshot
from pyconsul_template.data.providers import Providers
from pyconsul_template.data.source import NoData, Source, describe, is_consul
from pyconsul_template.data.template_texts import (
    Texts,
    included_files,
    read_texts,
    source_with,
)
from pyconsul_template.engine.runner import Runner
from pyconsul_template.engine.trial import Trial
from pyconsul_template.errors import RunError, TemplateError
from pyconsul_template.languages import open_template
from pyconsul_template.logs import log_at
from pyconsul_template.settings.plans import Settings
from pyconsul_toolkit.agent_link import AgentLink
from pyconsul_toolkit.rollout.adapter import Adapter, Plan
from pyconsul_toolkit.rollout.restart_cache import default_path
from pyconsul_toolkit.rollout.shared.stamps import SECRET
from pyconsul_toolkit.rollout.status import RolloutStatus
from pyconsul_toolkit.rollout.tool import Progress
from pyconsul_toolkit.supervisor import Supervisor
from pyconsul_toolkit.vault.records import Secret
from pyconsul_toolkit.vault.revocation import Urgency

if TYPE_CHECKING:
    from pyconsul_template.data.vault_provider import VaultProvider
    from pyconsul_toolkit.vault.manager import SecretManager

log = logging.getLogger("pyconsul_template")

QUIET_S, QUIET_MAX_S = 0.25, 2.0
"""Changes that are less than ``QUIET_S`` apart form one version."""
CACHE_BYTES_MAX = Limit(256 * 1024 * 1024, "template_cache_bytes")
"""Bytes in the template tool's `cache` file; a larger file is ignored."""
_INVALID = "a template cannot be compiled"


class Coordination:
    """Implements the adapter's ``Tool`` on the render loop."""

    while_waiting = "no file is written until the rollout continues"
    _runner: Runner
    _trial: Trial

    def __init__(
        self,
        settings: Settings,
        providers: Providers,
        are_children_reloading: Callable[[], bool],
        start_children: Callable[[], None],
    ) -> None:
        self._settings, self._providers = settings, providers
        self._plans = settings.templates
        self._are_children_reloading = are_children_reloading
        self._start_children = start_children
        lock = settings.rollout.lock if settings.rollout else ""
        self.held = held = HeldViews(providers, lock, settings.options.datacenter)
        self._load()
        link = AgentLink(settings.options, log_at)
        self.adapter = adapter = Adapter(_plan(settings), self, link)
        adapter.quiet = QUIET_S, QUIET_MAX_S
        held.on_change, held.on_credential = adapter.changed, adapter.refresh
        held.on_missing = adapter.recall
        self._has_runner = self._has_read = self._is_on_trial = False
        self._reloaded = asyncio.Event()
        self._compiled: list[tuple[Texts, bool]] = []
        """The last texts that were checked, and whether each is valid."""

    def supervise(self, children: Sequence[Supervisor]) -> None:
        """Use the children of the start or of a reload."""
        self.adapter.children.supervise(children)

    async def prepare(self, runner: Runner) -> None:
        """Choose the texts that the render loop of the start or a reload compiles."""
        block, held = self._settings.rollout, self.held
        if not (block and block.templates):
            return
        plans = self._plans = runner.settings.templates

        def read(*, is_edit: bool = False) -> None:
            held.edited(read_texts(plans, held.newest_texts, is_edit=is_edit))
            own = filter(None, (plan.source.path for plan in plans))
            runner.watch_sources({*own, *included_files(held.newest_texts)})

        def edited() -> None:
            read(is_edit=True)
            if held.shown is None and self._is_valid(held.newest_texts):
                held.uses_cached_texts = False
                self._recompile()

        self._compiled = []
        read()
        if held.shown is None:
            # The tool finds its queries by rendering, so it needs valid texts.
            held.uses_cached_texts = not self._is_valid(held.newest_texts)
            if held.uses_cached_texts:
                await self.adapter.load_cache()
        runner.source_of = lambda plan: source_with(plan, held.texts)
        runner.on_edit = edited

    async def attach(self, runner: Runner) -> None:
        """Use the render loop of the start or of a reload."""
        if self._has_runner:
            runner.is_live = self._runner.is_live
        is_reload, self._has_runner, self._runner = self._has_runner, True, runner
        self.held.on_result = self._result_changed
        runner.is_held = not self.adapter.is_admitted
        self._trial = Trial(runner)
        # A key that the newest version lacks must not end the tool before its choice.
        if self._is_on_trial or (runner.is_held and not self._settings.once):
            runner.on_error = self._trial.note_error
        runner.delivery.commands.on_reload = self.adapter.children.reloading
        runner.on_template_reload = self._reloaded.set
        if is_reload:
            self._reloaded.set()
            self.adapter.refresh()
            await self.adapter.link.reconnect(runner.settings.options)
            if runner.settings.coordination != self._settings.coordination:
                log.warning("changes to rollout and register need a restart")

    def status(self) -> RolloutStatus | None:
        """Return the status of the rollout, once the host takes part in one."""
        return self.adapter.status()

    async def run(self) -> None:
        """Work until cancelled. Raises RunError if the host has nothing to run."""
        failure = self.adapter.failure
        async with background(self.adapter.run(), self._follow_edits()) as tasks:
            await asyncio.wait((*tasks, failure), return_when=asyncio.FIRST_COMPLETED)
            if failure.done():
                raise RunError(failure.result())
            next(task for task in tasks if task.done()).result()

    async def _follow_edits(self) -> None:
        """End the failure of a key that the templates have ceased to read."""
        while await self._reloaded.wait():
            await asyncio.sleep(QUIET_S)
            held, engine = self.held, self._runner.engine
            if (
                held.shown is held.accepted
                and engine.all_fetched()
                and not engine.missing()
            ):
                self._reloaded.clear()
                held.drop_changes({each.query for each in engine.wanted()})

    def _load(self) -> None:
        path = self._settings.rollout and self._settings.cache
        try:
            if path and (dumped := read_trusted(path, CACHE_BYTES_MAX)) is not None:
                self.held.load(dumped)
        except ValueError as error:
            log.warning("%s: not used: %s", path, error)

    def _result_changed(self, query: Query) -> None:
        if query is TEXTS:
            self._recompile()
        else:
            self._runner.changed(query)

    def _recompile(self) -> None:
        try:
            self._runner.recompile()
        except TemplateError as error:
            log.error("%s; keeping the previous template", error)

    def _is_valid(self, texts: Texts) -> bool:
        for known, is_valid in self._compiled:
            if known == texts:
                return is_valid
        is_valid = True
        try:
            for plan in self._plans:
                open_template(source_with(plan, texts), Source(NoData()))
        except TemplateError as error:
            log.error("%s", error)
            is_valid = False
        self._compiled = [*self._compiled[-2:], (texts, is_valid)]
        return is_valid

    # The adapter's tool

    @property
    def secrets(self) -> SecretManager | None:
        """The Vault client, if there is one."""
        provider = self._providers.started.get("vault")
        return cast("VaultProvider", provider).manager if provider else None

    @property
    def outage(self) -> str:
        """Why a first read from Consul is failing, or ``""``."""
        if not self._has_runner or self._settings.once:
            return ""
        unread = [each for each in self._runner.engine.wanted() if not each.view.ready]
        failing = (
            describe(each.query)
            for each in unread
            if each.view.error and is_consul(each.query)
        )
        return next((f"cannot read {name}" for name in failing), "")

    @property
    def has_secrets(self) -> bool:
        """Whether the static secrets of the cached version have been read."""
        names = (n for n in self.held.memory.accepted if n.startswith(SECRET))
        return all(map(self.held.request_of, names))

    @property
    def has_live_data(self) -> bool:
        """Whether any template reads data that is not rolled out."""
        wanted = self._runner.engine.wanted()
        return not all(self.held.holds(each.query) for each in wanted)

    @property
    def is_complete(self) -> bool:
        """Whether every template has been rendered."""
        return self._runner.engine.all_rendered()

    def newest(self) -> Snapshot | None:
        """Return the newest results, once all queries are known."""
        if self.adapter.is_admitted:
            self._has_read = self._has_read or self.held.has_results
            return self.held.snapshot() if self._has_read else None
        if not (self._has_runner and self._runner.engine.all_fetched()):
            return None
        newest, self._has_read = self.held.snapshot(), True
        newest.is_incomplete = bool(self._runner.engine.missing())
        return newest

    def pending_lease(self) -> float | None:
        """Return the shortest lease of the credentials that templates do not see."""
        lease_s, secrets = self.held.pending_lease, self.secrets
        is_requested = secrets and secrets.urgency is Urgency.REQUESTED
        return math.inf if is_requested and lease_s is not None else lease_s

    def problem_of(self, candidate: Snapshot) -> str:
        """Return an error if the candidate has templates that cannot be compiled."""
        texts = candidate.data.get(TEXTS)
        return "" if texts is None or self._is_valid(texts) else _INVALID

    def begin(self) -> None:
        """Let the templates write their first output."""
        if self._runner.is_held:
            self._runner.release()
            if not self._is_on_trial:
                self._runner.on_error = None

    def wait_to_start(self, *, may_use_output: bool) -> bool:
        """Start the children on the existing files; return whether there are any."""
        plans = self._runner.settings.templates
        has_files = all(
            plan.target and file_types.is_file(plan.target.path) for plan in plans
        )
        if has_files and may_use_output and not self._settings.once:
            log.warning(
                "using the existing files; a file that needs keys or static secrets is "
                "not updated until the host has a version that it may run"
            )
            if self._runner.is_held and not self.held.holds(TEXTS):
                self._runner.is_live = lambda query: not self.held.holds(query)
                self._recompile()
            self._start_children()
            return True
        if has_files and not may_use_output:
            log.warning("not using the files that a trial has left")
        self._runner.on_error = None
        return False

    def apply(self, candidate: Snapshot, *, on_trial: bool) -> None:
        """Give the templates a snapshot."""
        queries, runner = self.held.show(candidate), self._runner
        is_partial = not runner.is_held and TEXTS not in queries
        self._trial = Trial(runner, queries if is_partial else None)
        if on_trial:
            self._is_on_trial, runner.on_error = True, self._trial.note_error

    def progress(self) -> Progress:
        """Return the state of the renders and commands since ``apply``."""
        trial = self._trial
        is_over = trial.is_over and not self._are_children_reloading()
        return Progress(is_over, trial.has_written, trial.problem)

    def end_trial(self) -> None:
        """Let errors end the tool again."""
        self._is_on_trial, self._runner.on_error = False, None

    async def save(self) -> None:
        """Write the ``cache`` file, if there is one."""
        path = self._settings.cache
        try:
            if path and (content := self.held.dump()) is not None:
                await asyncio.to_thread(replace_file, Path(path), content)
        except OSError as error:
            log.warning("%s: %s", path, reason_of(error))

    async def read_secret(self, source: str, version: int = 0) -> Secret | None:
        """Read a static secret from Vault again; raises VaultError or LookupError."""
        request, manager = self.held.request_of(source), self.secrets
        if request is None or manager is None:
            raise LookupError(source)
        return await manager.reread(request.at_version(version))


def _plan(settings: Settings) -> Plan:
    commands = [plan.command for plan in (*settings.templates, *settings.children)]
    splay_s = max((command.splay_s for command in commands if command), default=0)
    block, state_file = settings.rollout, None
    if block is not None and not settings.cache:
        outputs = sorted(os.path.abspath(p.destination) for p in settings.templates)
        state_file = default_path(os.environ, (block.lock, block.host, outputs))
    return Plan(block, settings.register, splay_s, settings.once, state_file)
