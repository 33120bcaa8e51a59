"""Render and write a single template of ``-once`` without an event loop.

Importing the event loop and the live queries would take over a third of the run time.
This module handles only a template whose lookups all succeed within ``DEADLINE_S``. It
leaves everything else, such as retries, missing keys, Vault, plugins and results that
ACLs have filtered, to the service. It makes that decision before any side effect, and
the service continues with its responses.
"""

from __future__ import annotations

import ipaddress
import logging
import os
import sys
import time
from contextlib import closing, suppress
from contextvars import copy_context
from random import Random

from pyconsul_client.advice import is_single_key, omission
from pyconsul_client.blocking.core import Verdict, ViewCore
from pyconsul_client.errors import ClientError
from pyconsul_client.http.responses import Response
from pyconsul_client.oneshot import stream, without_loop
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
from pyconsul_template.side_effects import FORBIDDEN, NeedsLoop

log = logging.getLogger("pyconsul_template")

DEADLINE_S = 0.25
"""Seconds from the first request until the event loop takes over."""
LOOKUPS_MAX = 100
"""The event loop reads more lookups than this sooner, because it sends them at once."""


class Handover:
    """What has arrived before the service starts."""

    def __init__(self) -> None:
        self.signals: list[int] = []
        self.responses: dict[str, Response] = {}
        """The result of each request by its target. It counts as a first attempt."""

    def on_signal(self, number: int, _: object) -> None:
        """Keep a signal for the service."""
        self.signals.append(number)


def is_simple(settings: Settings) -> bool:
    """Return whether the settings only ask to read from Consul and write one file."""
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
        and len(settings.templates) == 1
        and _only_writes_a_file(settings.templates[0])
        and _needs_no_resolver(settings.options)
    )


def _only_writes_a_file(plan: TemplatePlan) -> bool:
    actions = plan.command, plan.check, plan.haproxy, plan.health, plan.group
    return not any((*actions, plan.variable, plan.atomic_dir, plan.source.is_for_each))


def _needs_no_resolver(options: Options) -> bool:
    """The deadline could not interrupt the lookup of a host name."""
    with suppress(ValueError):
        return bool(ipaddress.ip_address(options.host))
    return options.host == "localhost"


def run_once(settings: Settings, handover: Handover) -> int | None:
    """Write the template and return the exit status, or else return ``None``."""
    try:
        results = _Results(settings, handover)
        made = copy_context().run(_render, settings.templates[0], results)
    except NeedsLoop, ClientError, RunError, TemplateError:
        return None
    if handover.signals:
        return None
    try:
        without_loop(_write(settings, made))
    except RunError as error:
        log.error("%s", error)
        return FAILED
    return OK


class _Results:
    """Collects the template's queries, and reads each of them once."""

    def __init__(self, settings: Settings, handover: Handover) -> None:
        self._options, self._handover = settings.options, handover
        self._rules, self._random = view_rules(settings), Random()
        self._pending: list[tuple[Query, StoredResult]] = []
        self._deadline = 0.0

    def get(self, query: Query) -> StoredResult:
        """Return the holder of a new query's result, which ``fetch`` fills in."""
        self._pending.append((query, result := StoredResult()))
        return result

    def fetch(self) -> None:
        """Read the queries that have no result yet."""
        pending, self._pending = self._pending, []
        if len(pending) > LOOKUPS_MAX or not all(is_consul(q) for q, _ in pending):
            raise NeedsLoop
        self._deadline = self._deadline or time.monotonic() + DEADLINE_S
        for query, result in pending:
            self._read(query, result)

    def _read(self, query: Query, result: StoredResult) -> None:
        core = ViewCore(self._rules, self._random, blocking=query.blocking)
        response = self._send(core.ask(time.monotonic()).target(query))
        has_token = bool(self._options.token)
        is_key = is_single_key(query.path, query.params)
        if omission(
            response.headers, response.body, has_token=has_token, is_key=is_key
        ):
            raise NeedsLoop
        if core.received(query, response, has_token=has_token) is Verdict.DISTRUSTED:
            raise NeedsLoop
        result.store(core.data)

    def _time_left(self) -> float:
        if (left_s := self._deadline - time.monotonic()) <= 0:
            raise NeedsLoop
        return left_s

    def _send(self, target: str) -> Response:
        status, headers, chunks = stream(
            "GET", target, options=self._options, timeout=self._time_left()
        )
        with closing(chunks):
            body = b"".join(chunk for chunk in chunks if self._time_left())
        response = Response(status, headers, body)
        # The service's transport repeats these after a login, or on another connection.
        if response.status not in (403, 429):
            self._handover.responses[target] = response
        return response


def _render(plan: TemplatePlan, results: _Results) -> Rendered:
    FORBIDDEN.set(True)
    template = open_template(plan.source, Source(results))
    while True:
        made = template.render()
        assert isinstance(made, Rendered)
        if made.outcome.skipped:
            raise NeedsLoop
        if not made.outcome.waiting:
            break
        results.fetch()
    if not made.outcome.complete or empty_services(made.outcome.used):
        raise NeedsLoop
    rules = plan.output_rules
    current = read_current(plan.target) if plan.target and rules.min_ratio else None
    if rules.rejection_reason(current, rules.encoded(made.content)):
        raise NeedsLoop
    return made


async def _write(settings: Settings, made: Rendered) -> None:
    writer = Writer(settings, Commands(settings), print_to_stdout)
    writer.shows_diff = sys.stdout.isatty()
    plan, causes = settings.templates[0], tuple(made.outcome.used)[:CAUSES_MAX]
    state = TemplateState(plan, causes=causes, has_secrets=made.outcome.has_secrets)
    if file := writer.compare(state, plan.target, made.content, made.writes):
        await writer.write(state, [file], ())
