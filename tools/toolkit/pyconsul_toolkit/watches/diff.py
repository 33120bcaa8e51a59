"""Compute the difference between two results of a watch."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Literal

import msgspec

Event = Literal["added", "changed", "removed"]


class Difference(msgspec.Struct, frozen=True, kw_only=True):
    """The old and new results of a watch, and the names of the items that differ.

    Keys, services and nodes are identified by name, instances by ``node/service ID``,
    checks by ``node/check ID``, and events by ID. Each list is sorted.
    """

    event: Event
    """The type of change: ``added``, ``removed`` or ``changed``.

    It is ``added`` if the old result is empty, and ``removed`` if the new result is
    empty.
    """
    old: Any
    new: Any
    added: list[str]
    changed: list[str]
    removed: list[str]


def difference(
    type: str,
    old: Any,
    new: Any,
    hidden: Collection[str] = (),
    was_hidden: Collection[str] = (),
) -> Difference | None:
    """Return the ``Difference`` between two watch results, or ``None`` if equal.

    ``type`` is the watch type, such as ``key``. Both results must already be converted
    to the payload that a handler receives (see ``payload.shape``). ``old`` is ``None``
    if there is no previous result.

    ``hidden`` and ``was_hidden`` name the items that ACLs hide from the new and the old
    result. A hidden item has not been removed.
    """
    before, after = items_by_name(type, old), items_by_name(type, new)
    added = sorted(after.keys() - before.keys())
    removed = sorted({*before, *was_hidden}.difference(after, hidden))
    changed = sorted(
        name for name in before.keys() & after.keys() if before[name] != after[name]
    )
    if not (added or removed or changed):
        return None
    had_any, has_any = before or was_hidden, after or hidden
    event: Event = "removed" if not has_any else "changed" if had_any else "added"
    return Difference(
        event=event, old=old, new=new, added=added, changed=changed, removed=removed
    )


def combine(type: str, before: Difference, after: Difference) -> Difference:
    """Return one ``Difference`` that names every item of two consecutive ones.

    A handler might have applied a part of ``before``. An item that was added and then
    removed therefore counts as removed, although neither result has it.
    """
    old, new = items_by_name(type, before.old), items_by_name(type, after.new)
    written = new.keys() & {
        *before.added,
        *before.changed,
        *after.added,
        *after.changed,
    }
    event: Event = "added" if before.event == "added" else "changed"
    return Difference(
        event="removed" if after.event == "removed" else event,
        old=before.old,
        new=after.new,
        added=sorted(written.difference(old)),
        changed=sorted(written.intersection(old)),
        removed=sorted({*before.removed, *after.removed}.difference(new)),
    )


def missing_items(type: str, old: Any, new: Any) -> dict[str, Any]:
    """Return the items of the result ``old`` that ``new`` lacks, by name."""
    after = items_by_name(type, new)
    return {
        name: name if type == "services" else item
        for name, item in items_by_name(type, old).items()
        if name not in after
    }


def items_by_name(type: str, data: Any) -> Mapping[str, Any]:
    """Return the items of a watch result by the names that a diff gives them."""
    if not data:
        return {}
    match type:
        case "services":
            return data
        case "key":
            return {data["Key"]: data}
        case "query":
            return items_by_name("service", data["Nodes"])
        case "service":
            return {_instance(item): item for item in data}
        case "checks":
            return {f"{item['Node']}/{item['CheckID']}": item for item in data}
        case _:
            name = {"keyprefix": "Key", "nodes": "Node"}.get(type, "ID")
            return {item[name]: item for item in data}


def _instance(entry: Any) -> str:
    return f"{entry['Node']['Node']}/{entry['Service']['ID']}"
