"""Ansible's filters for lists and maps."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping
from random import Random
from typing import Any, cast

from jinja2 import Environment, StrictUndefined, Undefined, pass_environment
from jinja2.filters import make_attrgetter

from pyconsul_template.data.records import Row
from pyconsul_template.functions.helpers import REPEAT_MAX


def is_list(value: object) -> bool:
    """Return whether a value is a list or a tuple."""
    return isinstance(value, list | tuple)


def _is_map(value: object) -> bool:
    return isinstance(value, Mapping)


def _map(value: object) -> Mapping[Any, Any]:
    if not _is_map(value):
        raise ValueError(f"expected a map, but got a {type(value).__name__}")
    return cast("Mapping[Any, Any]", value)


_LIST_MERGES: dict[str, Callable[[Any, Any], Any]] = {
    "replace": lambda _, new: new,
    "keep": lambda old, _: old,
    "append": lambda old, new: [*old, *new],
    "prepend": lambda old, new: [*new, *old],
    "append_rp": lambda old, new: [*(item for item in old if item not in new), *new],
    "prepend_rp": lambda old, new: [*new, *(item for item in old if item not in new)],
}


def combine(*maps: Any, recursive: bool = False, list_merge: str = "replace") -> Any:
    """Merge maps, or lists of maps; later values take precedence."""
    if list_merge not in _LIST_MERGES:
        raise ValueError(f"list_merge must be one of {', '.join(_LIST_MERGES)}")
    merged: dict[Any, Any] = {}
    for other in flatten(maps, 1):
        if other == merged:
            continue  # Observed: equal maps do not repeat the items of their lists.
        for key, new in _map(other).items():
            old = merged.get(key)
            if recursive and _is_map(old) and _is_map(new):
                new = combine(old, new, recursive=True, list_merge=list_merge)
            elif is_list(old) and is_list(new):
                new = _LIST_MERGES[list_merge](old, new)
            merged[key] = new
    return merged


def dict2items(value: Any, key_name: str = "key", value_name: str = "value") -> Any:
    """Convert a map to a list of maps that each hold one key and value."""
    return [{key_name: key, value_name: item} for key, item in _map(value).items()]


def _member(environment: Environment, item: Any, name: Any) -> Any:
    member = environment.getitem(item, name)
    if isinstance(member, Undefined) and not member:
        raise ValueError(f"an item has no {name!r}")
    return member


@pass_environment
def items2dict(
    environment: Environment,
    value: Any,
    key_name: str = "key",
    value_name: str = "value",
) -> Any:
    """Convert a list of maps or records, such as KV pairs, to one map."""
    return {
        _member(environment, item, key_name): _member(environment, item, value_name)
        for item in value
    }


@pass_environment
def rekey_on_member(
    environment: Environment, value: Any, key: str, duplicates: str = "error"
) -> Any:
    """Return a map of the items by their member ``key``."""
    if duplicates not in ("error", "overwrite"):
        raise ValueError("duplicates must be error or overwrite")
    result: dict[Any, Any] = {}
    for item in value.values() if _is_map(value) else value:
        name = _member(environment, item, key)
        if name in result and duplicates == "error":
            raise ValueError(f"{name!r} is not unique; pass duplicates='overwrite'")
        result[name] = item
    return result


@pass_environment
def extract(
    environment: Environment, key: Any, container: Any, morekeys: Any = None
) -> Any:
    """Return the item ``key`` of a container, and then follow ``morekeys``."""
    more = () if morekeys is None else morekeys if is_list(morekeys) else [morekeys]
    for name in (key, *more):
        container = environment.getitem(container, name)
    return container


@pass_environment
def subelements(
    environment: Environment, value: Any, path: Any, skip_missing: bool = False
) -> list[Row]:
    """Pair each item with each element of its list at ``path``."""
    first, *rest = path.split(".") if isinstance(path, str) else path
    rows: list[Row] = []
    for item in value.values() if _is_map(value) else value:
        elements = extract(environment, first, item, rest)
        if is_list(elements):
            rows += (Row((item, element)) for element in elements)
        elif not (skip_missing and isinstance(elements, Undefined)):
            raise ValueError(f"an item has no list at {path!r}")
    return rows


def flatten(
    value: Any, levels: int | None = None, skip_nulls: bool = True
) -> list[Any]:
    """Replace nested lists with their items."""
    items: list[Any] = []
    for item in value:
        if is_list(item) and (levels is None or levels > 0):
            items += flatten(item, levels and levels - 1, skip_nulls)
        elif not (skip_nulls and item in (None, "None", "null")):
            items.append(item)
    return items


def _key(item: Any) -> Any:
    """Return a hashable value that is equal for equal items."""
    if _is_map(item):
        return frozenset((name, _key(value)) for name, value in item.items())
    if is_list(item):
        return tuple(map(_key, item))
    fields = getattr(item.__class__, "__struct_fields__", None)
    return item if fields is None else _key([getattr(item, name) for name in fields])


def _by_key(items: Iterable[Any]) -> dict[Any, Any]:
    return {_key(item): item for item in items}


@pass_environment
def unique(
    environment: Environment,
    value: Any,
    case_sensitive: bool = False,
    attribute: Any = None,
) -> list[Any]:
    """Remove duplicates. Unlike Jinja2's filter, it accepts maps and lists as items."""
    compared = make_attrgetter(environment, attribute)
    first: dict[Any, Any] = {}
    for item in value:
        key = compared(item)
        is_folded = isinstance(key, str) and not case_sensitive
        first.setdefault(key.lower() if is_folded else _key(key), item)
    return [*first.values()]


# Ansible leaves the order of sets open. A stable order avoids needless reloads.


def union(value: Any, other: Any) -> list[Any]:
    """Return the items that are in either list."""
    return [*_by_key([*value, *other]).values()]


def intersect(value: Any, other: Any) -> list[Any]:
    """Return the items that are in both lists."""
    keys = _by_key(other)
    return [item for key, item in _by_key(value).items() if key in keys]


def difference(value: Any, other: Any) -> list[Any]:
    """Return the items that are only in the first list."""
    keys = _by_key(other)
    return [item for key, item in _by_key(value).items() if key not in keys]


def symmetric_difference(value: Any, other: Any) -> list[Any]:
    """Return the items that are in exactly one of the lists."""
    return difference(value, other) + difference(other, value)


def _rows(generate: Callable[..., Iterable[Any]]) -> Callable[..., list[Row]]:
    def apply(*args: Any, **kwargs: Any) -> list[Row]:
        rows = [*itertools.islice(map(Row, generate(*args, **kwargs)), REPEAT_MAX + 1)]
        if len(rows) > REPEAT_MAX:
            raise ValueError(f"the result has over {REPEAT_MAX} items")
        return rows

    return apply


zip_ = _rows(zip)
zip_longest = _rows(itertools.zip_longest)
product = _rows(itertools.product)
permutations = _rows(itertools.permutations)
combinations = _rows(itertools.combinations)


def random(value: Any, start: int = 0, step: int = 1, seed: Any = None) -> Any:
    """Return a random item of a list, or a random number below ``value``."""
    if isinstance(value, int):
        return Random(seed).randrange(start, value, step)
    return Random(seed).choice(value) if value else StrictUndefined("the list is empty")


def shuffle(value: Any, seed: Any = None) -> list[Any]:
    """Return the items in a random order."""
    items = list(value)
    Random(seed).shuffle(items)
    return items
