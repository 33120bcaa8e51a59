"""Intentions wherever they are kept: in config entries, or as before Consul 1.9."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from pyconsul.state.memdb.schema import Table
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.config_entries import ConfigEntryTable
from pyconsul.state.tables.intentions import KIND
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.gotime import Time
from pyconsul.types.intentions import (
    NAMESPACE,
    Intention,
    SourceIntention,
    intention_hash,
    precedence_key,
)


class KnownIntentions:
    """Reads intentions; those of an entry are made once, until it changes."""

    __slots__ = ("_config", "_made", "_old")

    def __init__(self, config: ConfigEntryTable, old: Table[Intention]) -> None:
        self._config = config
        self._old = old
        self._made: dict[str, tuple[ConfigEntry, list[Intention]]] = {}

    def read(self, destinations: Collection[str] = ()) -> Read:
        """``list[Intention]`` by precedence, then by names.

        Without ``destinations`` it has all of them.
        """
        wanted = {name.lower(): None for name in destinations}
        names = wanted or [name for kind, name in self._config.rows if kind == KIND]
        found = [one for name in names for one in self._of(name)]
        if len(self._old):
            # While they are turned into entries, some are there twice.
            taken = {one.id for one in found if one.id}
            found += [
                one
                for one in self._old.all()
                if one.id not in taken
                and (not wanted or one.destination_name.lower() in wanted)
            ]
        found.sort(key=precedence_key)
        ours, theirs = self._config.answer(found), self._old.answer(found)
        index = max(ours.index, theirs.index)
        return Read(found, index, (*ours.cells, *theirs.cells))

    def _of(self, destination: str) -> list[Intention]:
        entry = self._config.find((KIND, destination))
        if entry is None:
            self._made.pop(destination, None)
            return []
        known = self._made.get(destination)
        if known is None or known[0] is not entry:
            known = self._made[destination] = (entry, list(_sources(entry)))
        return known[1]


def _sources(entry: ConfigEntry) -> Iterator[Intention]:
    for plain in entry.fields.get("Sources") or ():
        source = from_plain(plain, SourceIntention)
        one = Intention(
            id=source.legacy_id,
            description=source.description,
            source_ns=NAMESPACE,
            source_name=source.name,
            destination_ns=NAMESPACE,
            destination_name=entry.name,
            source_type=source.type,
            action=source.action,
            permissions=source.permissions,
            meta=source.legacy_meta or entry.fields.get("Meta"),
            precedence=source.precedence,
            created_at=source.legacy_create_time or Time(0),
            updated_at=source.legacy_update_time or Time(0),
            create_index=entry.create_index,
            modify_index=entry.modify_index,
        )
        yield replace(one, hash=intention_hash(one)) if one.id else one
