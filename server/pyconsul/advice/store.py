"""All subjects that one agent has recorded, within one memory limit."""

from __future__ import annotations

from typing import Final

from pyconsul.advice.uses import (
    DAYS_MAX,
    MESH_KINDS,
    TABLE_NAMES_MAX,
    Subject,
    Table,
    Use,
    parse_kind,
)
from pyconsul_client.limits import Limit

MESH_NAMES_MAX = Limit(8192, "advice_mesh_names")
"""Service pairs that intention advice records per token; further pairs are not
recorded.
"""
_SUBJECT_COST: Final = 4
"""A subject without names takes about as much memory as this many names."""
_FOLDABLE: Final = 32
"""Smaller tables are not folded to save memory, because their advice would suffer."""


class UseStore:
    """Holds subjects by key, and folds or discards names beyond ``max_names``."""

    def __init__(self, max_names: int) -> None:
        self.subjects: dict[str, Subject] = {}
        self.max_names = max_names
        self.size = 0
        self.discarded = 0
        """The number of uses that were not recorded because of a limit."""
        self._largest: list[tuple[str, Table]] | None = None

    def subject(self, key: str, template: Subject) -> Subject | None:
        """Return the subject with this key, adding ``template`` if there is room."""
        found = self.subjects.get(key)
        if found is None and self._make_room():
            found = self.subjects[key] = template
            self.size += _SUBJECT_COST + template.size()
        return found

    def restore(self, subject: Subject, key: str | None = None) -> None:
        """Add a subject that was saved or removed, even if that exceeds the limit."""
        key = subject.id if key is None else key
        known = self.subjects.setdefault(key, subject)
        if known is subject:
            self.size += _SUBJECT_COST + subject.size()
        else:
            before = known.size()
            known.merge(subject)
            self.size += known.size() - before

    def remove(self, key: str) -> Subject:
        """Remove and return a subject."""
        subject = self.subjects.pop(key)
        self.size -= _SUBJECT_COST + subject.size()
        self._largest = None
        return subject

    def add(self, subject: Subject, kind: str, name: str, use: Use) -> bool:
        """Record a use, and return whether the subject had not used the name yet."""
        table = subject.tables.get(kind) or Table()
        is_new = name not in table.names and table.find_fold(name) is None
        is_mesh = kind in MESH_KINDS
        if is_new and (
            (is_mesh and MESH_NAMES_MAX.is_full(table.size())) or not self._make_room()
        ):
            subject.incomplete = True
            return False
        subject.tables[kind] = table
        before = table.size()
        table.add(name, use)
        if not is_mesh and TABLE_NAMES_MAX.is_below(table.size()):
            table.shrink(parse_kind(kind).resource)
        self.size += table.size() - before
        return is_new

    def _make_room(self) -> bool:
        if self.size < self.max_names:
            return True
        if self._largest is None:
            self._largest = sorted(
                (
                    (kind, table)
                    for subject in self.subjects.values()
                    for kind, table in subject.tables.items()
                    if len(table.names) > _FOLDABLE and kind not in MESH_KINDS
                ),
                key=lambda found: found[1].size(),
            )
        if not self._largest:
            self.discarded += 1
            return False
        kind, table = self._largest.pop()
        before = table.size()
        table.shrink(parse_kind(kind).resource)
        self.size += table.size() - before
        return True

    def prune(self, subject: Subject, today: int) -> None:
        """Forget a subject's uses that are too old to be in any window."""
        before = subject.size()
        for table in subject.tables.values():
            table.forget_before(today + 1 - DAYS_MAX)
        self.size += subject.size() - before
        self._largest = None
