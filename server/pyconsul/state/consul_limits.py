"""Find the stored records that pyconsul accepts but Consul does not."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from pyconsul.entry_kinds.malformed import as_map, maps_in
from pyconsul.state.rules.consul.chains import SPLITTER
from pyconsul.state.tables.declared import AUTH_METHODS
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import CommandError
from pyconsul.types.gomsgpack import Plain

if TYPE_CHECKING:
    from pyconsul.state.store import StateStore


def unacceptable_records(state: StateStore, datacenter: str) -> Iterator[str]:
    """Yield the name of each such record, with the reason."""
    entries = state.entries_in_consul(datacenter)
    for row in state.config_entries().value:
        try:
            entries.check(row.record)
            check_nested_headers(state, row.record)
            _check_cycle(state, row.record)
        except CommandError as error:
            yield f'{row.record.kind} "{row.record.name}": {error}'
    spellings: dict[str, str] = {}
    for method in state.table(AUTH_METHODS).all():
        other = spellings.setdefault(method.name.lower(), method.name)
        if other != method.name:
            yield f'auth method "{method.name}": it differs from "{other}" only by case'


def check_nested_headers(state: StateStore, written: ConfigEntry) -> None:
    """Raise ``CommandError`` if Consul would crash on a splitter's merged headers.

    Consul 1.20 exits if a split and a nested one modify headers with different maps,
    such as ``Set`` and ``Add`` (observed).
    """
    if written.kind != SPLITTER:
        return
    entries = [row.record for row in state.config_entries(SPLITTER).value]
    splits = {e.name.lower(): maps_in(e.fields["Splits"]) for e in (*entries, written)}
    for name, own in splits.items():
        for outer in own:
            nested = str(outer["Service"]).lower()
            is_affected = nested != name and written.name.lower() in (name, nested)
            if (
                is_affected
                and not outer["ServiceSubset"]
                and any(
                    _have_other_maps(outer, inner) for inner in splits.get(nested, ())
                )
            ):
                raise CommandError(
                    f'the splitters "{name}" and "{nested}" must both use Add, or both '
                    "use Set, in the headers that they modify"
                )


def _check_cycle(state: StateStore, entry: ConfigEntry) -> None:
    """Raise ``CommandError`` if a splitter is in a cycle when case is ignored.

    A Consul leader stores such a cycle, and can then reject unrelated entries.
    """
    if entry.kind != SPLITTER:
        return
    entries = [row.record for row in state.config_entries(SPLITTER).value]
    splits = {e.name.lower(): maps_in(e.fields["Splits"]) for e in entries}
    start = entry.name.lower()
    todo, seen = [start], {start}
    while todo:
        for split in splits.get(name := todo.pop(), ()):
            nested = str(split.get("Service") or name).lower()
            if nested == name or split.get("ServiceSubset"):
                continue
            if nested == start:
                raise CommandError(
                    f'it forms a cycle with "{name}", because names ignore case'
                )
            if nested not in seen:
                seen.add(nested)
                todo.append(nested)


def _have_other_maps(*splits: Plain) -> bool:
    for field in ("RequestHeaders", "ResponseHeaders"):
        pair = [as_map(split.get(field)) for split in splits]
        used = {(bool(one.get("Add")), bool(one.get("Set"))) for one in pair}
        if all(any(one.values()) for one in pair) and len(used) > 1:
            return True
    return False
