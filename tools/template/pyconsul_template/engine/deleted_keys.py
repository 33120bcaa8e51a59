"""Keep a template's output current while a key that it requires is deleted.

All deleted keys of the template then keep their values, not only the required one.
Otherwise, deleting a prefix before an import would publish a file without its lists.
A Vault secret and a Nomad variable count as a key.

The values are only in memory, so the template waits for the key after a restart.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from pyconsul_client.queries import Kind, Query
from pyconsul_client.records import KVPair
from pyconsul_template.data.result import Render, Rendered, RenderedFiles
from pyconsul_template.data.source import Source, describe, is_consul
from pyconsul_template.output.state import TemplateState

log = logging.getLogger("pyconsul_template")

Keys = dict[Query, Any]
"""The results of a render's lookups of keys, prefixes and secrets."""
_KINDS = frozenset((Kind.KV_PAIR, Kind.KV_PAIRS, Kind.JSON))


class DeletedKeys:
    """The keys of one template's last accepted output."""

    def __init__(self) -> None:
        self._accepted: Keys = {}
        self._rendered: Keys | None = None

    def inherit(self, last: DeletedKeys) -> None:
        """Keep the values from before a reload."""
        self._accepted = last._accepted

    def render(
        self, state: TemplateState, source: Source, evaluate: Callable[[], Render]
    ) -> Render:
        """Render the template, with its deleted keys if it requires one of them.

        The outcome then still lists that key as missing, for the status and timeouts.
        """
        made, outcome = evaluate()
        required = [
            entry.query
            for entry in outcome.missing
            if entry.query.kind is not Kind.KV_PAIRS and self._accepted.get(entry.query)
        ]
        shown = self._restored(source) if required else {}
        if shown:
            with source.showing(shown):
                restored, needs = evaluate()
            if isinstance(made, RenderedFiles) and isinstance(restored, RenderedFiles):
                restored = _with_current_items(restored, made)
            made = restored
            outcome = replace(
                needs,
                used=needs.used | outcome.used,
                waiting=needs.waiting | outcome.waiting,
                missing=needs.missing | outcome.missing,
            )
        self._rendered = None
        if _has_output(made):
            entries = (entry for entry in outcome.used if entry.query.kind in _KINDS)
            self._rendered = {
                entry.query: shown.get(entry.query, entry.view.data)
                for entry in entries
                if entry.query.kind is not Kind.JSON or not is_consul(entry.query)
            }
            _report(state, sorted(map(describe, required)))
        return made, outcome

    def accept(self) -> None:
        """Record that the output of the last render, if it had any, was accepted."""
        if self._rendered is not None:
            self._accepted = self._rendered

    def _restored(self, source: Source) -> Keys:
        """Return the results that lack keys, with those keys added again."""
        restored: Keys = {}
        for query, old in self._accepted.items():
            view = source.entry(query).view
            if old and view.ready and view.data is not old:
                if query.kind is Kind.KV_PAIRS:
                    restored[query] = _merged(old, view.data or [])
                elif view.data is None:
                    restored[query] = old
        return restored


def _merged(old: list[KVPair], new: list[KVPair]) -> list[KVPair]:
    pairs = {pair.key: pair for pair in (*old, *new)}
    return [pairs[key] for key in sorted(pairs)]


def _has_output(made: object) -> bool:
    if isinstance(made, RenderedFiles):
        return made.names is not None
    return isinstance(made, Rendered) and made.outcome.complete


def _with_current_items(
    restored: RenderedFiles, current: RenderedFiles
) -> RenderedFiles:
    """Use deleted keys only for the ``for_each`` items that need them."""
    if current.names is None:
        return current if current.outcome.waiting else restored
    paths = (current.names - current.files.keys()) & restored.files.keys()
    files = {**current.files, **{path: restored.files[path] for path in sorted(paths)}}
    writes = {path: calls for path, calls in restored.writes.items() if path in paths}
    outcome = restored.outcome if files.keys() == current.names else current.outcome
    return RenderedFiles(files, outcome, current.names, {**current.writes, **writes})


def _report(state: TemplateState, names: list[str]) -> None:
    if names != state.held:
        state.held = names
        state.held_error = "it was deleted, and other deletions wait for its return"
        text = state.held_problem or "all inputs are current again"
        log.warning("%s: %s", state.plan.name, text)
