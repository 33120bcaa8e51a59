"""Apply the Raft commands that write intentions, in Consul's format.

A command from a Consul 1.9 or later leader changes one item of the ``Sources`` list in
the destination service's ``service-intentions`` config entry. A command from an older
leader writes a record in the separate table of legacy intentions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from pyconsul.entry_kinds.service_intentions import (
    WITHOUT_LEGACY_ID,
    ServiceIntentions,
    check_unique_sources,
)
from pyconsul.state.memdb.schema import Table, maps, plain_map
from pyconsul.state.rules.consul.entries import Entries
from pyconsul.state.rules.consul.intentions import check_sources, normalized
from pyconsul.state.tables.config_entries import ConfigEntryTable, entry_from_wire
from pyconsul.types.config_entries import entry_key
from pyconsul.types.errors import CommandError, UnknownCommandError
from pyconsul.types.gomsgpack import Plain, from_plain
from pyconsul.types.intentions import Intention, precedence

KIND = ServiceIntentions.KIND


def change_intention(
    config: ConfigEntryTable,
    old: Table[Intention],
    index: int,
    body: Plain,
    *,
    follows_consul: bool,
) -> bool:
    """Apply the Raft command that creates, updates or deletes an intention.

    ``config`` is the config entry table, and ``old`` is the table of legacy (pre-1.9)
    intentions. If ``follows_consul`` is false, a source name must be unique even across
    peers, as in the logs of pyconsul 0.2.
    """
    op, mutation = body.get("Op"), body.get("Mutation")
    datacenter = str(body.get("Datacenter") or "")
    if op not in ("create", "update", "upsert", "delete", "delete-all"):
        raise UnknownCommandError(f"Intention operation {op!r}")
    if mutation is not None:
        _change_source(
            config, index, op, plain_map(mutation), datacenter, follows_consul
        )
    elif op == "delete-all":
        for key in list(old.rows):
            old.delete(index, key)
    else:
        intention = from_plain(body.get("Intention"), Intention)
        if op == "delete":
            old.delete(index, intention.id)
        else:
            old.put(index, intention)
    return True


def _change_source(
    config: ConfigEntryTable,
    index: int,
    op: str,
    mutation: Plain,
    datacenter: str,
    follows_consul: bool,
) -> None:
    """Create, update or delete one intention in its ``service-intentions`` entry.

    The intention is identified by its source and destination names or by its legacy ID.
    """
    wanted = mutation.get("ID") or ""
    destination = _name(mutation.get("Destination"))
    if wanted:
        destination = _destination_of(config, wanted) or destination
    old = config.find((KIND, destination))
    fields: Plain = {"Kind": KIND, "Name": destination, "Meta": None}
    if old is not None:
        fields |= old.fields
    sources = list(maps(fields.get("Sources")))
    new = [] if op == "delete" else [_source(mutation, destination)]
    if as_consul := config.journal.as_consul:
        new = [*map(normalized, new)]
    if op == "create":
        _check_legacy_allowed(new[0], sources, destination)
        sources += new
    else:
        at = find_source(sources, wanted, _name(mutation.get("Source")))
        if at == len(sources) and (op == "delete" or wanted):
            return  # A concurrent request already deleted it.
        if not wanted:
            # As in Consul, the first change by name removes the legacy IDs.
            sources = [source | WITHOUT_LEGACY_ID for source in sources]
        elif as_consul and new:
            new = [new[0] | {"LegacyCreateTime": sources[at]["LegacyCreateTime"]}]
        sources[at : at + 1] = new
    if not sources:
        config.delete(index, entry_key(KIND, destination))
        return
    check_unique_sources(
        ((follows_consul and source.get("Peer")) or "", source.get("Name") or "")
        for source in sources
    )
    sources.sort(key=lambda source: -int(source["Precedence"] or 0))
    entry = entry_from_wire(KIND, fields | {"Sources": sources}, restrict=False)
    if as_consul:
        check_sources(destination, sources, by_id=op == "create" or bool(wanted))
        Entries(config, datacenter).check_change(entry, gone=False)
    config.put(index, entry)
    if not as_consul:
        config.rules.check_chains(config, entry, old, datacenter)


def find_source(sources: Sequence[Plain], intention_id: str, name: str) -> int:
    """Return the position of an intention in a config entry's ``Sources`` list.

    The search is by legacy ID if one is given, and otherwise by source name. As in
    Consul, the peer is ignored. Returns ``len(sources)`` if there is no match.
    """
    field, value = ("LegacyID", intention_id) if intention_id else ("Name", name)
    places = (at for at, source in enumerate(sources) if source.get(field) == value)
    return next(places, len(sources))


def _check_legacy_allowed(
    new: Plain, sources: Iterable[Plain], destination: str
) -> None:
    """Reject a write through the pre-1.9 intention API if the newer API is in use.

    ``new`` is the intention to write, and ``sources`` are the existing intentions of
    the service ``destination``. Raises ``CommandError`` if ``new`` has a ``LegacyID``
    but one of the existing intentions does not.
    """
    if new.get("LegacyID") and not all(source.get("LegacyID") for source in sources):
        raise CommandError(
            "cannot use legacy intention API to edit intentions with a destination of"
            f' "{destination}" after editing them via a service-intentions config entry'
        )


def _name(service: Any) -> str:
    return str(plain_map(service or {}).get("Name") or "")


def _destination_of(config: ConfigEntryTable, intention_id: str) -> str:
    """Return the destination of the intention with this legacy ID, or ``""``."""
    for entry in config.all():
        if entry.kind == KIND and any(
            source.get("LegacyID") == intention_id
            for source in maps(entry.fields.get("Sources"))
        ):
            return entry.name
    return ""


def _source(mutation: Plain, destination: str) -> Plain:
    """Return the intention that a Raft command writes, with its precedence set.

    The result is an item for the ``Sources`` list of a ``service-intentions`` entry.
    """
    source = plain_map(mutation.get("Value"))
    if source.get("Precedence"):
        return source
    return source | {"Precedence": precedence(source.get("Name") or "", destination)}
