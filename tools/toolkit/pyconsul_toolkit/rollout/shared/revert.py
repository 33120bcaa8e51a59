"""Plan the writes that restore the keys of a released version.

The earlier keys come from KV history or from another record. They are used only if
the ledger has their stamp or index, so a revert never writes an unreleased version.

Hosts write the records, and their token can have fewer permissions than the operator's.
The name of a source therefore proves nothing. A key is changed only if it is part of a
real state of the source, for which the records have the right stamp.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b

import msgspec
from msgspec import Struct

from pyconsul_client.errors import ClientError
from pyconsul_client.records import KVPair
from pyconsul_support.formats.durations import parse_seconds

from .keys import Backend, earlier_keys
from .overview import Overview, name_list
from .stamps import KeySource, Mark, key_source, stamp_of_pairs

Recorded = Callable[[KeySource, list[KVPair]], Iterable[list[KVPair]]]
"""Yields earlier states of a source, given its present keys."""


class RevertError(ClientError):
    """A revert is not possible; the message says why."""


class Restore(Struct, frozen=True):
    """One check-and-set write. ``None`` means that the key does not exist."""

    key: str
    datacenter: str
    current: KVPair | None
    released: KVPair | None

    @property
    def index(self) -> int:
        """The index for check-and-set."""
        return self.current.modify_index if self.current else 0

    @property
    def verb(self) -> str:
        """``delete``, ``re-create`` or ``restore``."""
        if self.released is None:
            return "delete"
        return "restore" if self.current else "re-create"


class OutageRevertError(RevertError):
    """A revert would change keys that no host can report, because none is running."""

    def __init__(self, restores: list[Restore]) -> None:
        names = name_list(each.key for each in restores)
        super().__init__(
            f"no host is running, and no host has reported reading {names}"
        )
        self.restores = restores
        """The writes of those keys, which the operator can make instead."""


class Revert(Struct, frozen=True):
    """The writes of a revert, and the changed sources that are not keys."""

    restores: list[Restore]
    others: list[str]
    targets: dict[KeySource, list[KVPair]]
    """The keys that each reverted source must have."""
    command: str
    """The words after ``pyconsul rollout``."""

    @property
    def fingerprint(self) -> str:
        """Identifies the writes, without depending on any value."""
        indexes = [
            (each.key, each.index, each.released and each.released.modify_index)
            for each in self.restores
        ]
        return blake2b(msgspec.msgpack.encode(indexes), digest_size=12).hexdigest()


def revert_command(*, previous: bool, to: int = 0) -> str:
    """Return the words of a revert after ``pyconsul rollout``."""
    if to:
        return f"revert -to={to}"
    return "revert -previous" if previous else "revert"


async def plan_revert(
    keys: Backend,
    overview: Overview,
    *,
    previous: bool = False,
    to: int = 0,
    recorded: Recorded | None = None,
) -> Revert:
    """Plan to restore the last release, the ``previous`` one, or version ``to``.

    Raises RevertError unless all of its changed keys can be restored.
    """
    prefix, ledger = overview.prefix, overview.shared.ledger
    earlier = ledger.before_release if previous else ledger.marks_at(to)
    targets = {**overview.unreleased, **earlier}
    wanted: dict[KeySource, list[KVPair]] = {}
    restores: dict[tuple[str, str], Restore] = {}
    for name, mark in targets.items():
        if (source := key_source(name)) is None:
            continue
        if mark is None and ledger.is_truncated:
            raise RevertError(f'the ledger has no released state of "{source.path}"')
        if mark is None:  # Hosts that get the released keys stop reading the source.
            continue
        marks = (mark,) if name in earlier else ledger.released[name]
        current = source.without_records((await keys.current(source)).value, prefix)
        released = await _find(keys, prefix, source, marks, current, recorded)
        wanted[source] = released
        writes = {each.key: each for each in differences(source, current, released)}
        unread = await _unread(keys, overview, source, {*writes}, current, released)
        if unread and not overview.hosts:
            raise OutageRevertError([writes[key] for key in sorted(unread)])
        if unread:
            raise RevertError(
                f"no host has reported reading {name_list(unread)}; use a token that "
                "reads the same keys as the hosts' token, or retry if the key is new"
            )
        restores |= {(source.datacenter, key): each for key, each in writes.items()}
    for restore in restores.values():
        if restore.current and restore.current.session:
            raise RevertError(f'the key "{restore.key}" is locked by a session')
    others = sorted(name for name in targets if not key_source(name))
    others += ledger.rotated if previous else ()
    command = revert_command(previous=previous, to=to)
    return Revert([restores[key] for key in sorted(restores)], others, wanted, command)


async def _find(
    keys: Backend,
    prefix: str,
    source: KeySource,
    marks: Sequence[Mark],
    current: list[KVPair],
    recorded: Recorded | None,
) -> list[KVPair]:
    """Return the keys that have the stamp of one of ``marks``."""
    stamps = {mark.stamp for mark in marks}
    if stamp_of_pairs(current) in stamps:
        return current
    kept = await earlier_keys(keys, prefix, source, marks[-1].index)
    if kept is not None and stamp_of_pairs(kept) in stamps:
        return kept
    for pairs in recorded(source, current) if recorded else ():
        if stamp_of_pairs(pairs) in stamps:
            return pairs
    if kept is None:
        places = "neither KV history nor an undo record of kv sync has"
        raise RevertError(
            f"{places if recorded else 'KV history does not have'} the released keys "
            f'of "{source.path}"'
        )
    if source.group:
        raise RevertError(
            f'the hosts read too many separate keys of "{source.path}" to report which'
        )
    # Renewals and locks change a key's index, but are not versions in the history.
    if any(pair.ttl or pair.lock_index for pair in (*kept, *current)):
        exact = await keys.entries(source, marks[-1].index)
        if exact is not None:
            return source.without_records(exact, prefix)
    raise RevertError(
        f'the keys of "{source.path}" in KV history differ from those that the '
        "hosts ran; use a token that reads the same keys as the hosts' token"
    )


async def _unread(
    keys: Backend,
    overview: Overview,
    source: KeySource,
    names: set[str],
    current: list[KVPair],
    released: list[KVPair],
) -> set[str]:
    """Return those of ``names`` that are in no state which the hosts have reported."""
    marks = overview.reported(source.name)
    stamps = {mark.stamp for mark in marks}
    if stamp_of_pairs(current) in stamps:
        return set()  # The hosts see the same keys as the operator.
    indexes, state = sorted({mark.index for mark in marks}), released
    while True:
        if state is not None and stamp_of_pairs(state) in stamps:
            names = names - {pair.key for pair in state}
        if not (names and indexes):
            return names
        state = await earlier_keys(keys, overview.prefix, source, indexes.pop())


def differences(
    source: KeySource, current: list[KVPair], released: list[KVPair]
) -> Iterator[Restore]:
    """Yield the writes that turn the ``current`` keys into the ``released`` ones."""
    now, then = ({pair.key: pair for pair in pairs} for pairs in (current, released))
    for key in now.keys() | then.keys():
        new, old = now.get(key), then.get(key)
        if not (new and old) or _content(new) != _content(old):
            yield Restore(key, source.datacenter, new, old)


def _content(pair: KVPair) -> tuple[bytes, int, float]:
    return pair.raw, pair.flags, parse_seconds(pair.ttl) if pair.ttl else 0
