"""Suggest the configuration key that an unknown key was meant to be."""

from __future__ import annotations

from collections.abc import Iterator

from pyconsul.config.key_types import ListOf, Obj, Spec
from pyconsul.config.schema import SCHEMA
from pyconsul_client.commandline import did_you_mean

_LONGEST_KEY = 64
_SIMILAR = 0.75
"""The similarity that a key needs. At a lower one, keys match by chance."""

_FLAG_NAMES = {
    "advertise": "advertise_addr",
    "advertise_wan": "advertise_addr_wan",
    "bind": "bind_addr",
    "client": "client_addr",
    "enable_ui": "ui_config",
    "node": "node_name",
    "rejoin": "rejoin_after_leave",
}
"""Flags and guesses whose top-level key is too different to be found otherwise."""


def suggest_key(key: str, block: Obj) -> str:
    """Return a "Did you mean" hint for an unknown ``key`` in ``block``, or ``""``."""
    word = key[:_LONGEST_KEY].lower().replace("-", "_")
    if block is SCHEMA:
        word = _FLAG_NAMES.get(word, word)
    # The key can be in the wrong block, or have its block's name as a prefix.
    paths = [path for path in _paths(SCHEMA, ()) if word in (path[-1], "_".join(path))]
    if (word,) in paths:  # A top-level key is likelier than a list item's field.
        paths = [one for one in paths if not _is_in_list(one)]
    if len(paths) == 1 and word not in block.fields:
        return did_you_mean(word, {word: ".".join(paths[0])})
    return did_you_mean(word, {name: name for name in block.fields}, _SIMILAR)


def _is_in_list(path: tuple[str, ...]) -> bool:
    return len(path) > 1 and isinstance(SCHEMA.fields[path[0]], ListOf)


def _paths(spec: Spec, path: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    if isinstance(spec, ListOf):
        yield from _paths(spec.item, path)
    elif isinstance(spec, Obj):
        for name, inner in spec.fields.items():
            yield (*path, name)
            yield from _paths(inner, (*path, name))
