"""The results of ``pyconsul doctor``'s checks for the overview page, by ACL token.

The checks read the agent's HTTP API in process with the reader's token, so the page
shows what the command would print for that token. A request never waits for
a run, and causes at most one run per token every ``REFRESH_S``. Runs count in the
pages' refresh budget, and omit the checks that would need a large download.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import logging
import math
import threading
import time
from asyncio import AbstractEventLoop, Task
from contextlib import ExitStack, suppress
from contextvars import copy_context
from dataclasses import dataclass, replace

from pyconsul.acl.rules import Level
from pyconsul.calls.cache import Cache, CacheEntry, Signal
from pyconsul.calls.token_cell import token_cells
from pyconsul.doctor.checks import run_checks
from pyconsul.doctor.cluster import CATALOG, TIMEOUT_S, Cluster, Response
from pyconsul.doctor.findings import Finding, Thresholds
from pyconsul.http import routing
from pyconsul.http.app import HttpApp
from pyconsul.http.errors import error_response
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.ui.refresh_budget import RefreshBudget
from pyconsul_support.limits import Limit
from pyconsul_toolkit.rollout.shared.records import USUAL_PREFIX

_log = logging.getLogger("agent")
REFRESH_S = 30.0
MAX_AGE_S = 3 * REFRESH_S
"""Seconds after which a result is no longer shown while the next run is in progress."""
PAUSE_S = 3.0
"""The minimum seconds between two runs, whatever the number of tokens."""
_DELAY_S = 0.2
"""Seconds before a run starts, which let the page that requested it render first."""
TOKENS_MAX = Limit(32, "ui_doctor_tokens")
"""ACL tokens for which the overview page keeps `pyconsul doctor` results; the oldest
result is discarded.

A result depends on what its token may read, so tokens cannot share one.
"""
RESULT_BYTES = Limit(8 << 20, "ui_doctor_bytes")
"""Estimated memory of the overview page's `pyconsul doctor` results; a result that does
not fit is discarded.

Each token has its own result, whose findings hold names of any length.
"""
FINDINGS_KEPT = 20
"""The number of findings that are kept of each check."""
_USE_COMMAND = b"; run 'pyconsul doctor'"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """The findings of each check, and the Unix time at which the run started."""

    findings: dict[str, list[Finding]]
    at: float

    @property
    def size(self) -> int:
        """The estimated memory in bytes."""
        return sum(
            300 + len(finding.message) + len(finding.fix)
            for findings in self.findings.values()
            for finding in findings
        )


class TokenDiagnosis(CacheEntry):
    """The latest diagnosis for one token. It is dropped when the token changes."""

    def __init__(self, token: str) -> None:
        super().__init__(token, len(token))
        self.latest: Diagnosis | None = None
        """The latest result, or ``None`` if there is no recent one."""
        self.changed = Signal()
        self.finished_at = -math.inf
        self.task: Task[None] | None = None

    def on_drop(self) -> None:
        """Cancel a run that has not started."""
        if self.task is not None:
            self.task.cancel()


class Diagnoses:
    """Runs the checks in the background, for one token at a time."""

    def __init__(self, budget: RefreshBudget) -> None:
        self._budget = budget
        self._cache = Cache[TokenDiagnosis](
            max_bytes=RESULT_BYTES, max_entries=TOKENS_MAX
        )
        self._turn = asyncio.Lock()

    async def get(self, app: HttpApp, token: str) -> TokenDiagnosis | None:
        """Return the token's entry, and start a run if its result is old.

        Return ``None`` if the token lacks ``operator:read``, which most checks need.
        """
        try:
            cells = await token_cells(app.resolver, token)
            if app.resolver.resolve(token).decide("operator").level < Level.READ:
                return None
        except PermissionDeniedError:
            return None
        entry = self._cache.entries.get(token)
        if entry is None:
            TOKENS_MAX.is_full(len(self._cache))
            entry = TokenDiagnosis(token)
            self._cache.add(entry, cells)
        age_s = time.monotonic() - entry.finished_at
        if age_s >= REFRESH_S and entry.task is None and not self._budget.wait_s(token):
            if age_s > MAX_AGE_S:
                entry.latest = None
            entry.task = asyncio.create_task(self._refresh(app, token, entry))
        return entry

    async def _refresh(self, app: HttpApp, token: str, entry: TokenDiagnosis) -> None:
        await asyncio.sleep(_DELAY_S)
        await self._turn.acquire()
        loop = asyncio.get_running_loop()
        running = ExitStack()
        running.enter_context(self._budget.rendering(token))

        def finish(diagnosis: Diagnosis) -> None:
            running.close()
            loop.call_later(PAUSE_S, self._turn.release)
            entry.latest, entry.finished_at = diagnosis, time.monotonic()
            entry.task = None
            self._cache.resize(entry, len(token) + diagnosis.size)
            changed, entry.changed = entry.changed, Signal()
            changed.fire()

        def run() -> None:
            diagnosis = _diagnose(
                Cluster(lambda path: _get(loop, app, token, path), USUAL_PREFIX)
            )
            with suppress(RuntimeError):  # The agent has stopped.
                loop.call_soon_threadsafe(finish, diagnosis)

        # The checks wait for responses. Unlike an executor's thread, a daemon thread
        # does not delay the agent's exit meanwhile.
        threading.Thread(
            target=copy_context().run, args=(run,), name="ui-doctor", daemon=True
        ).start()


def _diagnose(cluster: Cluster) -> Diagnosis:
    now = time.time()
    try:
        results = run_checks(cluster, Thresholds(now=now))
    except Exception:
        _log.exception("the overview's checks failed")
        failure = Finding("unknown", "The checks failed.", "Read the agent's log.")
        return Diagnosis({"agent": [failure]}, now)
    return Diagnosis(
        {name: _trimmed(findings) for name, findings in results.items()}, now
    )


def _trimmed(findings: list[Finding]) -> list[Finding]:
    """Return the first findings without their node lists, which the page omits."""
    kept = [replace(finding, nodes=()) for finding in findings[:FINDINGS_KEPT]]
    if more := len(findings) - len(kept):
        fix = "Run 'pyconsul doctor' to see them."
        kept.append(Finding("warning", f"Additional findings: {more}.", fix))
    return kept


def _get(loop: AbstractEventLoop, app: HttpApp, token: str, path: str) -> Response:
    """Pass a request from the checks' thread to the event loop, and wait for it."""
    if path == f"/v1/{CATALOG}" and not app.options.server:
        return 0, {}, b"this page downloads no catalog on a client agent" + _USE_COMMAND
    done = concurrent.futures.Future[routing.Response]()

    def settle(result: asyncio.Future[routing.Response]) -> None:
        if result.cancelled():
            done.cancel()
        elif isinstance(error := result.exception(), Exception):
            done.set_result(error_response(error))
        else:
            done.set_result(result.result())

    def send() -> None:
        headers = {b"x-consul-token": token.encode("latin-1", "replace")}
        result = app.handle(app.open("GET", path.encode(), headers))
        if isinstance(result, routing.Response):
            done.set_result(result)
        else:
            result.add_done_callback(settle)

    try:
        loop.call_soon_threadsafe(send)
        response = done.result(TIMEOUT_S)
    except RuntimeError, TimeoutError, concurrent.futures.CancelledError:
        return 0, {}, b"the agent did not respond"
    if response.stream is not None:
        return 0, {}, b"the list is too large for this page" + _USE_COMMAND
    return response.status, routing.parse_headers(response.headers), response.body
