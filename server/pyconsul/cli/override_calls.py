"""The requests and output that ``override``, ``maint`` and ``health`` share."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping

from pyconsul.cli.agent_client import AgentClient, AgentResponse, Record
from pyconsul.cli.errors import CommandError
from pyconsul_client.commandline import Flags
from pyconsul_support.system.terminal import printable

_NOTED_MAX = 20


def reject_empty(flags: Flags, *selectors: str) -> None:
    """Reject an empty selector, with which an unset variable would widen a rule."""
    for name in selectors:
        if name in flags.given and not flags.text(name):
            raise CommandError(f"-{name} is empty; give it a value or omit it")


def call(
    client: AgentClient,
    method: str,
    name: str,
    query: Mapping[str, str | list[str]],
    rule: Record | None = None,
) -> AgentResponse:
    """Write or delete the rule ``name``, or list the rules with ``GET``."""
    from pyconsul.types.errors import is_unknown_method

    failing = f"Error {'listing overrides' if method == 'GET' else 'changing override'}"
    try:
        if method == "GET":
            return client.get("/v1/overrides", query, failing=failing)
        body = json.dumps(rule).encode() if rule else b""
        return client.send(method, f"/v1/override/{name}", query, body, failing=failing)
    except CommandError as error:
        if error.status != 404 and not is_unknown_method(error):
            raise
        who = "agent runs" if error.status == 404 else "servers run"
        raise CommandError(
            f"{failing}: the {who} Consul or an older pyconsul, without overrides"
        ) from None


def known_rules(
    client: AgentClient, query: Mapping[str, str], *, stale: bool
) -> list[Record]:
    """List rules for a command that must also work with Consul and without a leader."""
    given = {name: value for name, value in query.items() if value}
    return client.optional_records(
        "/v1/overrides", given | {"stale": ""} if stale else given
    )


def note(text: str) -> None:
    """Print a line to stderr, after what has been printed to stdout."""
    sys.stdout.flush()
    print(printable(text), file=sys.stderr)


def note_rules(rules: list[Record]) -> None:
    """Describe rules on stderr."""
    if not rules:
        return
    import msgspec

    from pyconsul.types.overrides.texts import summary
    from pyconsul_client.records import Override

    for rule in msgspec.convert(rules[:_NOTED_MAX], list[Override]):
        note(summary(rule))
    if len(rules) > _NOTED_MAX:
        note(f"'pyconsul override list' shows {len(rules) - _NOTED_MAX} more.")


def note_warnings(result: Record) -> None:
    """Print the warnings about the effects of a write."""
    import msgspec

    from pyconsul.types.overrides.texts import warnings
    from pyconsul_client.records import OverrideResult

    for text in warnings(msgspec.convert(result, OverrideResult)):
        note(f"Warning: {text}")
