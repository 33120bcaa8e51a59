"""Render and write the templates of ``-once`` without an event loop.

Importing the event loop and the live queries would take over a third of the run time.
This module handles only templates whose lookups all succeed at the first request. It
leaves everything else, such as retries, missing keys, Vault and results that ACLs have
filtered, to the service. It makes that decision before it writes anything, and the
service continues with its responses.
"""

from __future__ import annotations

import ipaddress
import logging
import math
import os
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from random import Random

from pyconsul_client.advice import is_single_key, omission
from pyconsul_client.blocking.core import Verdict, ViewCore
from pyconsul_client.errors import ClientError, TransportError
from pyconsul_client.http.responses import Response
from pyconsul_client.oneshot import request, without_loop
from pyconsul_client.options import Options
from pyconsul_client.queries import Query
from pyconsul_support.runtime.exits import FAILED, OK
from pyconsul_template.actions.commands import Commands
from pyconsul_template.data.result import Rendered
from pyconsul_template.data.source import (
    Source,
    StoredResult,
    empty_services,
    is_consul,
)
from pyconsul_template.engine.core import CAUSES_MAX
from pyconsul_template.errors import RunError, TemplateError
from pyconsul_template.languages import open_template
from pyconsul_template.output.dry_run import print_to_stdout
from pyconsul_template.output.files import read_current
from pyconsul_template.output.state import TemplateState
from pyconsul_template.output.writer import Writer
from pyconsul_template.settings.plans import Settings, TemplatePlan
from pyconsul_template.settings.query_rules import view_rules

log = logging.getLogger("pyconsul_template")

LIMIT_SHARE = 0.1
"""The share of a time limit for which a request waits, before that limit starts."""
SEQUENTIAL_MAX_S = 0.05
"""The time that sequential requests can lose before the event loop is faster."""


class Handover:
    """What has arrived before the service starts."""

    def __init__(self) -> None:
        self.signals: list[int] = []
        self.responses: dict[str, Response | TransportError] = {}
        """The result of each request by its target. It counts as a first attempt."""
        self.is_waiting = False

    def on_signal(self, number: int, _: object) -> None:
        """Keep a signal for the service, and end the wait for a response."""
        self.signals.append(number)
        if self.is_waiting:
            self.is_waiting = False
            raise _NeedsLoopError


def is_simple(settings: Settings) -> bool:
    """Return whether the settings only ask to read from Consul and write files once."""
    features = (
        *(settings.children, settings.rollout, settings.register, settings.dedup),
        *(settings.explain, settings.data, settings.record),
        *(settings.status_addr, settings.telemetry, settings.pid_file),
        *(settings.vault.renew_token, settings.vault.sinks),
        os.environ.get("NOTIFY_SOCKET"),
    )
    return (
        settings.once
        and not any(features)
        and all(map(_only_writes_a_file, settings.templates))
        and _needs_no_resolver(settings.options)
    )


def _only_writes_a_file(plan: TemplatePlan) -> bool:
    actions = plan.command, plan.check, plan.haproxy, plan.health, plan.group
    return not any((*actions, plan.variable, plan.atomic_dir, plan.source.is_for_each))


def _needs_no_resolver(options: Options) -> bool:
    """Neither a timeout nor a signal could interrupt the lookup of a host name."""
    with suppress(ValueError):
        return bool(ipaddress.ip_address(options.host))
    return options.host == "localhost"


def run_once(settings: Settings, handover: Handover) -> int | None:
    """Write all templates and return the exit status, or none and return ``None``."""
    try:
        outputs = _render(settings, _Results(settings, handover))
    except (_NeedsLoopError, ClientError, RunError, TemplateError):
        return None
    if handover.signals:
        return None
    try:
        without_loop(_write(settings, outputs))
    except RunError as error:
        log.error("%s", error)
        return FAILED
    return OK


class _NeedsLoopError(Exception):
    """The run must wait, warn or send many requests."""


class _Results:
    """Collects the templates' queries, and reads each of them once."""

    def __init__(self, settings: Settings, handover: Handover) -> None:
        self._options, self._handover = settings.options, handover
        self._rules, self._random = view_rules(settings), Random()
        limits = filter(None, (settings.once_timeout, settings.missing_timeout))
        self._max_wait_s = min(limits, default=math.inf) * LIMIT_SHARE
        self._pending: list[tuple[Query, StoredResult]] = []
        self._durations: list[float] = []

    def get(self, query: Query) -> StoredResult:
        """Return the holder of a new query's result, which ``fetch`` fills in."""
        self._pending.append((query, result := StoredResult()))
        return result

    def fetch(self) -> None:
        """Read the queries that have no result yet."""
        pending, self._pending = self._pending, []
        if not all(is_consul(query) for query, _ in pending):
            raise _NeedsLoopError
        while pending:
            # Concurrent requests would take as long as one of them.
            lost_s = (len(pending) - 1) * min(self._durations, default=0)
            if lost_s > SEQUENTIAL_MAX_S:
                raise _NeedsLoopError
            self._read(*pending.pop())

    def _read(self, query: Query, result: StoredResult) -> None:
        core = ViewCore(self._rules, self._random, blocking=query.blocking)
        ask = core.ask(started_at := time.monotonic())
        response = self._send(ask.target(query), ask.timeout)
        self._durations.append(time.monotonic() - started_at)
        has_token = bool(self._options.token)
        is_key = is_single_key(query.path, query.params)
        if omission(
            response.headers, response.body, has_token=has_token, is_key=is_key
        ):
            raise _NeedsLoopError
        if core.received(query, response, has_token=has_token) is Verdict.DISTRUSTED:
            raise _NeedsLoopError
        result.store(core.data)

    def _send(self, target: str, timeout_s: float) -> Response:
        handover, wait_s = self._handover, min(timeout_s, self._max_wait_s)
        try:
            handover.is_waiting = True
            if handover.signals:
                raise _NeedsLoopError
            reply = request("GET", target, options=self._options, timeout=wait_s)
        except TransportError as error:
            if isinstance(error.__cause__, TimeoutError) and wait_s == timeout_s:
                text = f"no response within {timeout_s:g} s"
                handover.responses[target] = TransportError(text)
            raise
        finally:
            handover.is_waiting = False
        response = Response(*reply)
        # The service's transport repeats these after a login, or on another connection.
        if response.status not in (403, 429):
            handover.responses[target] = response
        return response


def _render(settings: Settings, results: _Results) -> list[Rendered]:
    source = Source(results)
    templates = [open_template(plan.source, source) for plan in settings.templates]
    outputs: dict[int, Rendered] = {}
    while len(outputs) < len(templates):
        results.fetch()
        for index, template in enumerate(templates):
            if index in outputs:
                continue
            made = template.render()
            assert isinstance(made, Rendered)
            # A template might read the output of another one.
            if made.outcome.skipped or (template.files() and len(templates) > 1):
                raise _NeedsLoopError
            if not made.outcome.waiting:
                _require_usable(settings.templates[index], made)
                outputs[index] = made
    return [outputs[index] for index in range(len(templates))]


def _require_usable(plan: TemplatePlan, made: Rendered) -> None:
    if not made.outcome.complete or empty_services(made.outcome.used):
        raise _NeedsLoopError
    rules = plan.output_rules
    current = read_current(plan.target) if plan.target and rules.min_ratio else None
    if rules.rejection_reason(current, rules.encoded(made.content)):
        raise _NeedsLoopError


async def _write(settings: Settings, outputs: Sequence[Rendered]) -> None:
    writer = Writer(settings, Commands(settings), print_to_stdout)
    writer.shows_diff = sys.stdout.isatty()
    for plan, made in zip(settings.templates, outputs, strict=True):
        causes = tuple(made.outcome.used)[:CAUSES_MAX]
        state = TemplateState(plan, causes=causes, has_secrets=made.outcome.has_secrets)
        if file := writer.compare(state, plan.target, made.content, made.writes):
            await writer.write(state, [file], ())
