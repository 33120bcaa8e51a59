"""Read intentions from both config entries and the legacy (pre-1.9) table."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Any

from msgspec.structs import replace

from pyconsul.entry_kinds.sameness_group import SamenessGroup, referenced_groups
from pyconsul.entry_kinds.service_intentions import ServiceIntentions, jwt_requirement
from pyconsul.state.memdb.schema import Table
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.config_entries import (
    BY_LEGACY_ID,
    BY_SOURCE,
    ConfigEntryTable,
)
from pyconsul.state.tables.intentions import KIND
from pyconsul.types.catalog_keys import ServiceKey, service_key
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.gomsgpack import from_plain
from pyconsul.types.gotime import stored_time
from pyconsul.types.intentions import (
    NAMESPACE,
    Intention,
    SourceIntention,
    intention_hash,
    precedence_key,
)
from pyconsul.types.wire_fields import newer_fields

_NO_TIMES = {"LegacyCreateTime": None, "LegacyUpdateTime": None}
_OTHER_ORIGIN = frozenset(("Partition", "Namespace"))


class IntentionReads:
    """Serves intention queries from the config entries and the legacy table.

    The intentions of each config entry are cached on the entry, and freed with it.
    """

    __slots__ = ("_config", "_legacy")

    def __init__(self, config: ConfigEntryTable, old: Table[Intention]) -> None:
        self._config = config
        self._legacy = old

    def read(self, destinations: Collection[ServiceKey] = ()) -> Read:
        """Read the intentions for ``destinations``, sorted by precedence and names.

        Without ``destinations``, all intentions are returned.
        """
        config, wanted = self._config, dict.fromkeys(destinations)
        names = wanted or [name for _, name in config.keys_of(KIND)]
        intentions = [
            intention for name in names for intention in self._for_destination(name)
        ]
        if len(self._legacy):
            # During the migration, an intention can be in both tables.
            migrated = {intention.id for intention in intentions if intention.id}
            intentions += [
                intention
                for intention in self._legacy.all()
                if intention.id not in migrated
                and (not wanted or service_key(intention.destination_name) in wanted)
            ]
        items = [config.entry_item(KIND, name) for name in wanted]
        return self._sorted_read(intentions, *items or [config.kind_item(KIND)])

    def from_sources(self, sources: Collection[str]) -> Read:
        """Read the intentions that have one of these exact source names."""
        found = self._select(BY_SOURCE, sources, lambda one: one.source_name)
        items = (self._config.item_where(BY_SOURCE, name) for name in sources)
        return self._sorted_read(found, *items)

    def with_id(self, intention_id: str) -> Read:
        """Read the intentions that have a legacy ID, which must not be empty."""
        found = self._select(BY_LEGACY_ID, (intention_id,), lambda one: one.id)
        return self._sorted_read(found, self._config.kind_item(KIND))

    def _select(
        self, index: str, values: Collection[str], field: Callable[[Intention], str]
    ) -> list[Intention]:
        """Return the intentions whose ``field`` has one of the values in an index."""
        config = self._config
        if len(self._legacy):  # The table is empty after the migration.
            lists = [self.read().value]
        else:
            entries = config.where_any(index, values)
            lists = [self._for_destination(entry.name) for entry in entries]
        return [one for part in lists for one in part if field(one) in values]

    def _sorted_read(self, intentions: list[Intention], *items: str) -> Read:
        config = self._config
        intentions.sort(key=precedence_key)
        groups = config.kind_item(SamenessGroup.KIND)
        read = config.items_read(intentions, *items, groups)
        read.depend_on(self._legacy.as_read(None))
        return read

    def _for_destination(self, destination: str) -> list[Intention]:
        entry = self._config.find((KIND, destination))
        if entry is None:
            return []
        cached: Any = entry.__dict__
        if "intentions" not in cached:
            cached["intentions"] = list(_sources(entry))
            cached["has_groups"] = bool(referenced_groups(entry))
        intentions: list[Intention] = cached["intentions"]
        return self._for_members(intentions) if cached["has_groups"] else intentions

    def _for_members(self, intentions: list[Intention]) -> list[Intention]:
        """Replace the intentions of sameness groups with one for each member.

        A member's own intention comes first. Of two groups, the one that denies does.
        """

        def rank(intention: Intention) -> tuple[bool, bool, bool]:
            is_derived = bool(intention.source_sameness_group)
            return is_derived, intention.action != "deny", intention.action == "allow"

        by_source: dict[tuple[str, str], Intention] = {}
        for intention in sorted(intentions, key=rank):
            peers: list[str] = [intention.source_peer]
            if name := intention.source_sameness_group:
                group = self._config.sameness_group(name).value
                peers = group.clusters() if group else []
            for peer in peers:
                if (key := (peer.lower(), intention.source_name)) not in by_source:
                    by_source[key] = replace(intention, source_peer=peer)
        return list(by_source.values())


def _sources(entry: ConfigEntry) -> Iterator[Intention]:
    """Yield the intentions in a ``service-intentions`` config entry.

    An entry from a restored snapshot can use features of a newer Consul version, and
    such features must never allow traffic. An intention whose source is in another
    partition is therefore skipped. An intention with any other unsupported
    condition, such as a loose header match, is yielded with the action ``deny``.
    """
    content = ServiceIntentions.of(entry)
    jwt = jwt_requirement(content.jwt)
    for plain in entry.fields.get("Sources") or ():
        conditions = {"Sources": [plain], "JWT": content.jwt}
        newer = newer_fields(content.definitions(), conditions)
        unknown = {field.name for field in newer if not field.has_effect}
        if unknown & _OTHER_ORIGIN:
            continue
        source = from_plain(plain | _NO_TIMES, SourceIntention)
        # A source that was denied as malformed still has its stored permissions.
        if unknown or source.action == "deny":
            source = replace(source, action="deny", permissions=None)
        intention = Intention(
            id=source.legacy_id,
            description=source.description,
            source_ns=NAMESPACE,
            source_name=source.name,
            destination_ns=NAMESPACE,
            destination_name=entry.name,
            source_peer=plain.get("Peer") or "",
            source_sameness_group=plain.get("SamenessGroup") or "",
            source_type=source.type,
            action=source.action,
            permissions=source.permissions,
            jwt=jwt if jwt.providers else None,
            meta=source.legacy_meta or content.meta,
            precedence=source.precedence,
            created_at=stored_time(plain.get("LegacyCreateTime")),
            updated_at=stored_time(plain.get("LegacyUpdateTime")),
            create_index=entry.create_index,
            modify_index=entry.modify_index,
        )
        yield (
            replace(intention, hash=intention_hash(intention))
            if intention.id
            else intention
        )
