"""An operator's commands, which the CLI and the web UI share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from datetime import UTC, datetime

import anyio
from msgspec.structs import replace

from pyconsul_client.errors import ApiError, ClientError

from .failed_values import failed_values
from .keys import Backend, read_source
from .ledger import Failure, Shared, shared_keys
from .next_step import command_line
from .overview import Overview, UnchangedError
from .release_plan import ReleasePlan, plan_release, read_present
from .releases import Release
from .revert import Revert, differences
from .stamps import KeySource, Mark
from .sync_watches import lagging_watch

ATTEMPTS = 200
"""How often a command repeats a write that has lost to a host's."""
POLL_S = 0.25
SETTLE_S = 3.0
"""How long hosts need to report a write, and ``kv sync -watch`` to overwrite it."""
SYNC_WAIT_S = 5.0
"""How much longer a revert waits for a sync that has yet to compare its keys."""
SYNC_READS = 10
"""A sync of a large prefix takes up to this many times as long as reading it."""


class ControlError(ClientError):
    """A command has not had its effect; the message says why."""


class PauseDeniedError(ApiError):
    """ACLs have denied the first write of a revert, so that nothing has changed."""


def check_version(seen: str, label: str) -> None:
    """Raise ControlError unless the version that the operator saw is ``label``."""
    if seen and seen != label:
        raise ControlError(
            f"The version is now {label}, not {seen}. Nothing was changed"
        )


class Control:
    """Changes the rollout that an operator has seen as ``overview``."""

    def __init__(self, backend: Backend, overview: Overview) -> None:
        self._backend = backend
        self._overview = overview
        self._prefix = overview.prefix

    async def change(self, transition: Callable[[Overview], Shared]) -> Shared:
        """Make a transition of ``Overview``, unless another version is now on trial.

        Raises UnchangedError if an earlier command has already made it.
        """
        seen = self._overview

        def changed(shared: Shared) -> Shared:
            if transition is not Overview.paused and not seen.includes(shared):
                raise ControlError(
                    "Another version is now on trial. Nothing was changed"
                )
            try:
                return transition(replace(seen, shared=shared))
            except UnchangedError:
                raise
            except ValueError as error:
                raise ControlError(f"The rollout {self._prefix} {error}") from None

        return await self._write(changed)

    async def plan_release(self) -> ReleasePlan:
        """Return what a release would do now."""
        backend, prefix, overview = self._backend, self._prefix, self._overview
        present = await read_present(backend, overview)
        plan = await backend.compute(lambda: plan_release(overview, present))
        deadline = anyio.current_time() + SETTLE_S
        while plan.unconfirmed and anyio.current_time() < deadline:
            await anyio.sleep(POLL_S)
            pairs = (await backend.current(KeySource(f"{prefix}/", True))).value
            plan = await backend.compute(
                lambda pairs=pairs: plan_release(Overview.of(prefix, pairs), present)
            )
        failed = await failed_values(backend, plan.overview, plan.marks)
        return replace(plan, failed=failed)

    async def release(self, plan: ReleasePlan, by: Release) -> None:
        """Release a plan. ``by`` has the operator's name and token."""
        release = _dated(by, "release", plan.version)

        def released(shared: Shared) -> Shared:
            if shared.release != plan.overview.shared.release:
                raise ControlError(
                    "Another operator has just released a version. Nothing was changed"
                )
            forced = shared.forced(plan.marks, release)
            is_unused = shared.is_release_unused(plan.overview.hosts)
            return forced.skipping(shared.ledger) if is_unused else forced

        await self._write(released)

    async def revert(
        self,
        revert: Revert,
        by: Release,
        write: Callable[[], Awaitable[object]],
        is_unchanged: Callable[[Exception], bool],
    ) -> None:
        """Restore keys with ``write``, and release them once they have lasted.

        ``is_unchanged`` recognizes an error after which no key was written. The rollout
        is paused meanwhile, so that no host runs a part of the revert.
        """
        try:
            await self._write(Shared.paused)
        except ApiError as error:
            if error.status == 403:
                raise PauseDeniedError(403, error.text) from None
            raise
        paused_at = (await self._read()).index
        try:
            await write()
        except Exception as error:
            if is_unchanged(error):
                await self._write(self._as_before)
                raise
            raise ControlError(
                f"{error}, and the rollout stays paused. Run the revert again"
            ) from error
        started_at = anyio.current_time()
        marks, overwritten = await self._compare(revert, is_exact=True)
        present, lagging = marks, ""
        if revert.restores and not overwritten:
            await anyio.sleep(
                SETTLE_S + SYNC_READS * (anyio.current_time() - started_at)
            )
            lagging = await self._await_syncs(revert, paused_at)
            present, overwritten = await self._compare(revert, is_exact=False)
        if overwritten:
            await self._write(
                lambda shared: self._as_before(self._held(shared, revert, present))
            )
            raise ControlError(
                f'The revert did not last, because "{overwritten}" was overwritten by '
                "another program, such as 'pyconsul kv sync -watch'. Correct the value "
                "in that program's source, and then run "
                f"'{command_line('release', self._prefix)}'"
            )
        release = _dated(by, revert.command, _version(revert, marks))
        states = {name: [mark] for name, mark in marks.items()}

        def reverted(shared: Shared) -> Shared:
            shared = shared.forced(states, release, is_change=False)
            # A second revert would otherwise restore what this one has removed.
            is_plain = revert.command == "revert"
            return shared if is_plain else shared.with_ledger(latest=())

        await self._write(reverted)
        if lagging:
            raise ControlError(
                f"The keys are restored, but the revert might not last: {lagging} has "
                "not compared them yet, and writes its own values when it continues. "
                "Correct its source, or stop it"
            )

    async def _await_syncs(self, revert: Revert, index: int) -> str:
        """Wait until each sync has seen the revert; describe one that has not."""
        keys = [each.key for each in revert.restores if not each.datacenter]
        deadline = anyio.current_time() + SYNC_WAIT_S
        while True:
            lagging = lagging_watch(await self._backend.sessions(), keys, index)
            if not lagging or anyio.current_time() >= deadline:
                return lagging
            await anyio.sleep(SYNC_WAIT_S / 5)

    async def _compare(
        self, revert: Revert, *, is_exact: bool
    ) -> tuple[dict[str, Mark], str]:
        """Return the marks of the reverted sources, and any key that was overwritten.

        Unless ``is_exact``, a new value is a later change, and does not count.
        """
        removed = {
            (r.datacenter, r.key): r.current and r.current.raw for r in revert.restores
        }
        marks: dict[str, Mark] = {}
        overwritten = ""
        for source, wanted in revert.targets.items():
            marks[source.name], pairs = await read_source(
                self._backend, self._prefix, source
            )
            found = differences(source, pairs, wanted)
            for each in await self._backend.compute(lambda found=found: [*found]):
                key = each.datacenter, each.key
                value = each.current and each.current.raw
                if is_exact or (key in removed and removed[key] == value):
                    overwritten = overwritten or each.key
        return marks, overwritten

    def _held(self, shared: Shared, revert: Revert, present: dict[str, Mark]) -> Shared:
        """Hold an unreleased change that has returned with new stamps."""
        seen = self._overview
        if not (changed := {n: m for n, m in present.items() if n in seen.unreleased}):
            return shared
        failure = seen.failure or Failure(version=0, is_aborted=True)
        version = _version(revert, present)
        return shared.failed(replace(failure, version=version, changed=changed))

    def _as_before(self, shared: Shared) -> Shared:
        return shared.paused(self._overview.state.paused)

    async def _read(self) -> Shared:
        # Hosts write often, and reading all of their records would lose every race.
        source = KeySource(shared_keys(self._prefix), True)
        return Shared.of(self._prefix, (await self._backend.current(source)).value)

    async def _write(self, change: Callable[[Shared], Shared]) -> Shared:
        for _ in range(ATTEMPTS):
            shared = change(await self._read())
            if await self._backend.store(self._prefix, shared):
                return shared
        raise ControlError("The hosts keep changing the rollout. Run the command again")


def _dated(by: Release, command: str, version: int) -> Release:
    now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    return replace(by, command=command, version=version, time=now)


def _version(revert: Revert, marks: dict[str, Mark]) -> int:
    """Return the version of the reverted keys, from this datacenter's indexes."""
    local = (source.name for source in revert.targets if not source.datacenter)
    return max((marks[name].index for name in local), default=0)
