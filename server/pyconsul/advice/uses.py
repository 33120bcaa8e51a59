"""The recorded uses of one token, in bounded memory.

A *use* is a permission that a request needed, such as ``key:read`` on ``app/url``. A
*subject* is the token that it is attributed to. Each subject has one table per *kind*
of use, so that one write among many reads does not make a whole prefix writable.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from datetime import date, timedelta
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from pyconsul.acl.rules import INTENTION, NAMED_RESOURCES, UNNAMED_RESOURCES, Level
from pyconsul_client.limits import Limit

TABLE_NAMES_MAX = Limit(512, "advice_table_names")
"""Names that least-privilege advice records per token and permission; the directory
with the most names is then recorded as one prefix.
"""
DAYS_MAX: Final = 63
"""The days that a use remembers, which is as many bits as a msgpack integer holds."""
NAME_MAX: Final = 256
"""A longer name is recorded as a prefix of this length."""
DEPTH_MAX: Final = 12
"""The segments of a name that can become a prefix. The rest is one last segment."""
_COUNT_MAX: Final = 1 << 40
"""Counters stop here, so that reported counts cannot overflow a msgpack integer."""
DAY_S: Final = 86_400
EXAMPLES: Final = 3

CONNECTION: Final = "connection"
"""The kind of an authorized mesh connection, named ``SOURCE/DESTINATION``."""
MESH_LOOKUP: Final = "mesh-lookup"
"""The kind of a query for the mesh endpoints of a service."""
MESH_KINDS: Final = (CONNECTION, MESH_LOOKUP)

_KIND = re.compile(r"(!?)([a-z]+)(_prefix)?:(read|list|write)(\??)")
_KEY_SEGMENT = re.compile(r"[^/]*/|[^/]+")
_NAME_SEGMENT = re.compile(r"[^-._:]*[-._:]|[^-._:]+")
_SURROGATE = re.compile("[\ud800-\udfff]")


class Kind(NamedTuple):
    """A parsed kind of use, whose text is ``[!]RESOURCE[_prefix]:LEVEL[?]``.

    ``!`` means that the use was refused. ``?`` means that a missing permission only
    removes results, and does not fail the request.
    """

    resource: str
    level: Level
    prefix: bool
    filters: bool
    refused: bool


@cache
def parse_kind(text: str) -> Kind:
    """Parse a kind other than the ``MESH_KINDS``; raises ``ValueError``."""
    found = _KIND.fullmatch(text)
    named = (*NAMED_RESOURCES, INTENTION)
    if found is None or found[2] not in (
        named if found[3] else named + UNNAMED_RESOURCES
    ):
        raise ValueError(f"unknown kind of use: {text[:40]!r}")
    refused, resource, prefix, level, filters = found.groups()
    return Kind(
        resource, Level[level.upper()], bool(prefix), bool(filters), bool(refused)
    )


def segments(resource: str, name: str) -> list[str]:
    """Split a key after each ``/``, and another name after each of ``-._:``."""
    pattern = _KEY_SEGMENT if resource == "key" else _NAME_SEGMENT
    found = [one[0] for one in islice(pattern.finditer(name), DEPTH_MAX)]
    rest = name[sum(map(len, found)) :]
    return [*found, rest] if rest else found


def format_day(day: int) -> str:
    """Return the ISO date of a day that is counted from 1970-01-01."""
    return (date(1970, 1, 1) + timedelta(days=day)).isoformat()


class Use(msgspec.Struct, array_like=True, gc=False):
    """How often and on which days a name was used.

    Bit ``n`` of ``days`` stands for the day ``last_day - n``.
    """

    count: int
    last_day: int
    days: int = 1

    def merge(self, other: Use) -> None:
        """Add the count and the days of another use to this one."""
        last = max(self.last_day, other.last_day)
        self.days = self.days_until(last) | other.days_until(last)
        self.last_day = last
        self.count = min(self.count + other.count, _COUNT_MAX)

    def days_until(self, day: int, window: int = DAYS_MAX) -> int:
        """Return the bits of the ``window`` days that end on ``day``."""
        age = max(day - self.last_day, 0)
        return 0 if age >= window else self.days << age & (1 << window) - 1


class Fold(Use, array_like=True, gc=False):
    """The uses of all names below a prefix, of which there were at least ``names``."""

    names: int = 0
    examples: tuple[str, ...] = ()

    def absorb(self, name: str, use: Use) -> None:
        """Replace the entry of one name or of a longer prefix."""
        self.merge(use)
        is_fold = isinstance(use, Fold)
        self.names = min(self.names + (use.names if is_fold else 1), _COUNT_MAX)
        self.examples = (*self.examples, *(use.examples if is_fold else (name,)))[
            :EXAMPLES
        ]


class Table(msgspec.Struct, array_like=True, gc=False):
    """The uses of one kind, by exact name and by folded prefix."""

    names: dict[str, Use] = msgspec.field(default_factory=dict[str, Use])
    folds: dict[str, Fold] = msgspec.field(default_factory=dict[str, Fold])

    def size(self) -> int:
        """Return the number of entries."""
        return len(self.names) + len(self.folds)

    def find_fold(self, name: str) -> Fold | None:
        """Return the folded prefix that covers a name, if there is one."""
        for prefix, fold in self.folds.items():
            if name.startswith(prefix):
                return fold
        return None

    def add(self, name: str, use: Use) -> None:
        """Add a use of a name, or of a prefix if ``use`` is a ``Fold``."""
        # msgpack cannot encode a name that is not valid UTF-8.
        stored = _SURROGATE.split(name[:NAME_MAX], maxsplit=1)[0]
        known = self.find_fold(stored)
        if known is None and (isinstance(use, Fold) or stored != name):
            self._fold(stored, use.last_day).absorb(stored, use)
        elif known := known or self.names.get(name):
            known.merge(use)
        else:
            self.names[name] = Use(use.count, use.last_day, use.days)

    def shrink(self, resource: str) -> None:
        """Fold the fullest directories until a quarter of the entries are gone."""
        wanted = self.size() * 3 // 4
        children: dict[str, set[str]] = defaultdict(set)
        for name in (*self.names, *self.folds):
            directory = ""
            for segment in segments(resource, name):
                children[directory].add(segment)
                directory += segment
        for directory in sorted(
            children, key=lambda d: (-len(children[d]), -len(d), d)
        ):
            if self.size() <= wanted:
                return
            if self.find_fold(directory) is None:
                self._fold(directory, 0)

    def _fold(self, prefix: str, day: int) -> Fold:
        fold = Fold(0, day, 0)
        for entries in (self.names, self.folds):
            for name in sorted(one for one in entries if one.startswith(prefix)):
                fold.absorb(name, entries.pop(name))
        self.names = dict(self.names)  # A dict does not release memory on removal.
        self.folds[prefix] = fold
        return fold

    def entries(self) -> list[tuple[str, Use]]:
        """Return the exact names and the folded prefixes, with their uses."""
        return [*self.names.items(), *self.folds.items()]

    def forget_before(self, day: int) -> None:
        """Remove the entries that were last used before a day."""
        self.names = {n: use for n, use in self.names.items() if use.last_day >= day}
        self.folds = {n: use for n, use in self.folds.items() if use.last_day >= day}


class Subject(msgspec.Struct, array_like=True, gc=False):
    """The recorded uses of one token, or of all tokens of the same login identity.

    ``accessor`` belongs to the token that was seen last. ``incomplete`` means that
    names were discarded at a memory limit.
    """

    id: str
    accessor: str = ""
    description: str = ""
    tables: dict[str, Table] = msgspec.field(default_factory=dict[str, Table])
    incomplete: bool = False

    def size(self) -> int:
        """Return the number of entries in all tables."""
        return sum(table.size() for table in self.tables.values())

    def merge(self, other: Subject) -> None:
        """Add the uses that another server recorded for the same subject."""
        self.accessor = self.accessor or other.accessor
        self.description = self.description or other.description
        self.incomplete |= other.incomplete
        for kind, table in other.tables.items():
            own = self.tables.setdefault(kind, table)
            if own is not table:
                for name, use in table.entries():
                    own.add(name, use)

    def uses(self, today: int, window: int) -> Iterator[tuple[Kind, str, Use]]:
        """Yield the uses of ACL permissions within the window, in a stable order."""
        for text, table in sorted(self.tables.items()):
            if text not in MESH_KINDS:
                kind = parse_kind(text)
                for name, use in sorted(table.entries(), key=lambda entry: entry[0]):
                    if use.days_until(today, window):
                        yield kind, name, use


encode_subject = msgspec.msgpack.Encoder().encode
_DECODER = msgspec.msgpack.Decoder(Subject)


def decode_subject(data: bytes) -> Subject:
    """Decode and validate an encoded subject; raises ``ValueError``."""
    subject = _DECODER.decode(data)
    for kind, table in subject.tables.items():
        if kind not in MESH_KINDS:
            parse_kind(kind)
        for _, use in table.entries():
            if not (0 <= use.last_day < 1 << 20 and 0 < use.days < 1 << DAYS_MAX):
                raise ValueError("a use has an invalid day")
            use.count = min(max(use.count, 0), _COUNT_MAX)
        for fold in table.folds.values():
            fold.names = min(max(fold.names, 0), _COUNT_MAX)
            fold.examples = tuple(one[:NAME_MAX] for one in fold.examples[:EXAMPLES])
    return subject
