"""Report the overrides that ``snapshot restore`` adds, changes or ends."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import msgspec

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.errors import CommandError
from pyconsul.cli.override_calls import call, note
from pyconsul.state.snapshot_records import split_state
from pyconsul.state.tables.overrides import HEADER_FIELD
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.overrides.records import Override
from pyconsul.types.overrides.texts import actions, selection
from pyconsul_client.records import Override as ApiOverride

Rules = dict[str, tuple[str, str]]
"""Each rule's name and effect, by its lowercase name."""


def current_rules(client: AgentClient) -> Rules | None:
    """Return the cluster's rules, or ``None`` if it cannot list them."""
    try:
        records = call(client, "GET", "", {}).records()
    except CommandError:
        return None
    return _by_name(msgspec.convert(records, list[ApiOverride]))


def stored_rules(chunks: Iterable[bytes]) -> Rules:
    """Return the rules in a ``state.bin``; raises ``MsgpackError``."""
    header, _, _ = split_state(chunks)
    return _by_name(from_plain(one, Override) for one in header.get(HEADER_FIELD, ()))


def note_changes(before: Rules, after: Rules) -> None:
    """Print how a restore changed the rules."""
    if lines := [*_changes(before, after)]:
        note("Warning: the restore replaced the overrides with those in the snapshot:")
        for text in lines:
            note(f"  {text}")


def _by_name(rules: Iterable[Override | ApiOverride]) -> Rules:
    return {
        rule.name.lower(): (rule.name, f"{actions(rule)} for {selection(rule)}")
        for rule in rules
    }


def _changes(before: Rules, after: Rules) -> Iterator[str]:
    for key in sorted(before.keys() | after.keys()):
        old, new = before.get(key), after.get(key)
        if old and not new:
            yield f'Ended "{old[0]}": {old[1]}'
        elif new and not old:
            yield f'Added "{new[0]}": {new[1]}'
        elif old and new and old[1] != new[1]:
            yield f'Changed "{new[0]}": {new[1]} (was {old[1]})'
