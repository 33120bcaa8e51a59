"""Find the values of failed changes that a release would send to the hosts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

from .keys import Backend, earlier_keys, read_source
from .ledger import Failure
from .overview import Overview
from .stamps import KeySource, Mark, key_source


class FailedValues(Struct, frozen=True):
    """A failure, and the keys, secrets and templates that still have its values."""

    failure: Failure
    names: list[str]


async def failed_values(
    keys: Backend, overview: Overview, marks: Mapping[str, Sequence[Mark]]
) -> list[FailedValues]:
    """Return the failed values among ``marks``, each with its first failure."""
    found, named = list[FailedValues](), set[str]()
    for failure in overview.shared.ledger.failures:
        names = set[str]()
        for name in failure.changed.keys() & marks.keys():
            failed, unchanged = failure.changed[name], set[str]()
            if source := key_source(name):
                try:
                    unchanged = await _failed_keys(keys, overview, source, failed)
                except Exception as error:
                    # An unreachable datacenter must not prevent a repair of this one.
                    if not (keys.is_denial(error) or source.datacenter):
                        raise
            is_same = any(mark.stamp == failed.stamp for mark in marks[name])
            names |= unchanged or ({name} if is_same else set[str]())
        if names := names - named:
            found.append(FailedValues(failure, sorted(names)))
            named |= names
    return found


async def _failed_keys(
    keys: Backend, overview: Overview, source: KeySource, failed: Mark
) -> set[str]:
    """Return the keys of a failed change that still have its values."""
    prefix, released = overview.prefix, overview.shared.ledger.newest(source.name)
    since = released.index if released else 0
    _, pairs = await read_source(keys, prefix, source)
    before = await earlier_keys(keys, prefix, source, since)
    after = await earlier_keys(keys, prefix, source, failed.index)
    if before is None or after is None:
        return {pair.key for pair in pairs if since < pair.modify_index <= failed.index}
    # KV history also shows a deletion, and a value that was written again.
    old, bad, now = ({p.key: p.raw for p in each} for each in (before, after, pairs))
    changed = (key for key in old.keys() | bad.keys() if old.get(key) != bad.get(key))
    return {key for key in changed if now.get(key) == bad.get(key)}
