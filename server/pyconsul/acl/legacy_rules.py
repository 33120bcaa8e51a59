"""Translate legacy (pre-1.4) ACL rules to the current rule syntax.

In a legacy rule, every resource name is matched as a prefix.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pyconsul.acl.rules import NAMED_RESOURCES, blocks, load, rules_in
from pyconsul.lib.timeslice import SlicedWork, for_each, run_to_end
from pyconsul.types.errors import ConsulError

_FAILURE = "Failed to parse rules"
_DEPTH_MAX = 800
_encode = json.JSONEncoder().iterencode
_encode_unicode = json.JSONEncoder(ensure_ascii=False).iterencode


def translate(text: str) -> str:
    """Translate legacy ACL rules of any size to the current HCL syntax.

    Comments are not preserved. Raises ``ConsulError`` if the rules are invalid.
    """
    return run_to_end(translate_steps(text, is_stored=True))


def translate_steps(text: str, *, is_stored: bool = False) -> SlicedWork[str]:
    """Translate like ``translate``, in short steps; only stored rules have no limit."""
    document = yield from load(text, is_stored=is_stored, failure=_FAILURE)
    yield from rules_in(document)
    yield  # One string of megabytes takes a whole step to parse, encode or join.
    pieces: list[str] = []
    if not is_stored:
        yield from _check_depth(document)
    try:
        yield from for_each(_format_rules(document), pieces.append)
    except RecursionError:
        raise ConsulError(f"{_FAILURE}: nested too deeply") from None
    yield
    return "".join(pieces[1:])


def _check_depth(document: dict[str, Any]) -> SlicedWork[None]:
    """Keep the encoder below the recursion limit. Each label adds two levels."""
    level: list[Any] = [document]
    for _ in range(_DEPTH_MAX):
        parents, level = level, []
        yield from for_each(map(_children, parents), level.extend)
        if not level:
            return
    raise ConsulError(f"{_FAILURE}: nested too deeply")


def _children(value: Any) -> Iterable[Any]:
    kind: type = value.__class__
    return value.values() if kind is dict else value if kind is list else ()


def _format_rules(document: dict[str, Any]) -> Iterator[str]:
    """Yield the translation in small pieces, with a separator before each rule."""
    for word, value in document.items():
        kind = word.lower().removesuffix("_prefix")
        if kind not in NAMED_RESOURCES:
            yield from ("\n\n", f"{word} = ")
            yield from _encode_unicode(value)
            continue
        for name, fields in blocks(kind, value):
            yield "\n\n"
            yield from _block(f"{kind}_prefix", name, fields)


def _block(kind: str, name: str, fields: Mapping[str, Any]) -> Iterator[str]:
    yield f"{kind} {json.dumps(name, ensure_ascii=False)} {{"
    for key, value in fields.items():
        yield f"\n  {key} = "
        yield from _encode(value)
    yield "\n}"
