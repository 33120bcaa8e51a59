"""Pure helper functions for templates, following consul-template's documentation.

Each helper takes the value to process as its last argument, as in consul-template. In
Jinja2, it can be called as a function, ``split(",", s)``, or as a filter, ``s |
split(",")``. ``HELPERS`` lists the helpers by their snake_case names. For an invalid
value, a helper raises ``HelperError`` with its own name in the message.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import json
import re
import sys
from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime, tzinfo
from functools import lru_cache
from typing import Any, cast

import msgspec

from pyconsul_template.functions.grouping import (
    HelperError,
    by_key,
    by_meta,
    by_port,
    by_tag,
    parse_int,
)

INDENT_MAX = 1_000
REPEAT_MAX = 100_000


def _plain(value: object) -> Any:
    """Convert a template value to dicts, lists and scalars for encoding as JSON.

    A record, such as a service instance, becomes a dict whose keys are the field names
    that consul-template uses, such as ``Address``.
    """
    return msgspec.to_builtins(value, str_keys=True, enc_hook=_iterated)


def _iterated(value: object) -> Any:
    # Only a Jinja2 template has undefined values, and a Go template never loads Jinja2.
    if (jinja := sys.modules.get("jinja2")) and isinstance(value, jinja.Undefined):
        return str(value)
    if isinstance(value, Mapping):
        return dict(cast("Mapping[str, object]", value))
    if isinstance(value, Iterable):
        return list(cast("Iterable[object]", value))
    raise HelperError(f"cannot encode a {type(value).__name__}")


def _to_json(value: object, *, indent: int | None, escape: bool) -> str:
    separators = (",", ":") if indent is None else (",", ": ")
    text = json.dumps(
        _plain(value),
        sort_keys=True,
        indent=indent,
        separators=separators,
        ensure_ascii=False,
    )
    for char in "\u2028\u2029<>&" if escape else "\u2028\u2029":
        text = text.replace(char, f"\\u{ord(char):04x}")
    return text


def to_json(value: object) -> str:
    """Encode a value as compact JSON, with sorted keys and with ``<>&`` escaped."""
    return _to_json(value, indent=None, escape=True)


def to_json_pretty(value: object) -> str:
    """Return JSON indented by two spaces, with ``<>&`` escaped."""
    return _to_json(value, indent=2, escape=True)


def to_unescaped_json(value: object) -> str:
    """Return compact JSON without escaping ``<>&``."""
    return _to_json(value, indent=None, escape=False)


def to_unescaped_json_pretty(value: object) -> str:
    """Return JSON indented by two spaces, without escaping ``<>&``."""
    return _to_json(value, indent=2, escape=False)


def _to_yaml(value: object) -> str:
    from pyconsul_support.formats.yaml_dump import to_yaml

    return to_yaml(_with_lists(_plain(value)))


def _with_lists(value: Any) -> Any:
    """Replace the tuples in a JSON-like value with lists, recursively."""
    if isinstance(value, dict):
        mapping = cast("dict[str, Any]", value)
        return {key: _with_lists(item) for key, item in mapping.items()}
    if isinstance(value, list | tuple):
        return [_with_lists(item) for item in cast("Iterable[Any]", value)]
    return value


def parse_json(text: str) -> Any:
    """Parse a JSON string; an empty string gives ``{}``."""
    if not text:
        return {}
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise HelperError(f"parse_json: {error}") from None


def parse_bool(text: str) -> bool:
    """Parse a Go boolean (``1 t true 0 f false``); an empty string gives false."""
    if text in ("1", "t", "T", "TRUE", "true", "True"):
        return True
    if text in ("", "0", "f", "F", "FALSE", "false", "False"):
        return False
    raise HelperError(f"parse_bool: {text!r} is not a boolean")


def parse_uint(text: str) -> int:
    """Parse an unsigned 64-bit integer; an empty string gives 0."""
    if not re.fullmatch(r"[0-9]{1,20}|", text) or int(text or "0") >= 1 << 64:
        raise HelperError(f"parse_uint: {text!r} is not an unsigned integer")
    return int(text or "0")


def parse_float(text: str) -> float:
    """Parse a float; an empty string gives 0."""
    try:
        return float(text or "0")
    except ValueError:
        raise HelperError(f"parse_float: {text!r} is not a number") from None


def _base64_decoded(name: str, text: str, altchars: bytes | None = None) -> str:
    """Decode base64, ignoring line breaks; ``name`` is the function to report."""
    try:
        encoded = text.encode().translate(None, b"\r\n")
        raw = base64.b64decode(encoded, altchars, validate=True)
    except ValueError as error:
        raise HelperError(f"{name}: {error}") from None
    return raw.decode("utf-8", "surrogateescape")


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogateescape")


def base64_encode(text: str) -> str:
    """Encode a string as standard base64."""
    return base64.b64encode(_bytes(text)).decode()


def base64_decode(text: str) -> str:
    """Decode standard base64 to a string."""
    return _base64_decoded("base64_decode", text)


def base64_url_encode(text: str) -> str:
    """Encode a string as URL-safe base64."""
    return base64.urlsafe_b64encode(_bytes(text)).decode()


def base64_url_decode(text: str) -> str:
    """Decode URL-safe base64 to a string."""
    return _base64_decoded("base64_url_decode", text, b"-_")


def sha256_hex(text: str) -> str:
    """Return the SHA-256 digest of a string, in hexadecimal."""
    return hashlib.sha256(_bytes(text)).hexdigest()


def md5sum(text: str) -> str:
    """Return the MD5 digest of a string, in hexadecimal. Do not use it for security."""
    return hashlib.md5(_bytes(text), usedforsecurity=False).hexdigest()


def hmac_sha256_hex(message: str, key: str) -> str:
    """Return the HMAC-SHA-256 of ``message`` under ``key``, in hexadecimal."""
    return hmac.new(_bytes(key), _bytes(message), "sha256").hexdigest()


def split(separator: str, text: str) -> list[str]:
    """Strip a string and split it at ``separator``; an empty string gives no parts."""
    text = text.strip()
    if not text:
        return []
    return text.split(separator) if separator else list(text)


def join(separator: str, values: Iterable[object]) -> str:
    """Convert the values to strings and join them with a separator."""
    return separator.join(str(value) for value in values)


def split_to_map(item_separator: str, pair_separator: str, text: str) -> dict[str, str]:
    """Parse text such as ``a=1,b=2`` into a map.

    In that example, ``item_separator`` is ``,`` and ``pair_separator`` is ``=``. An
    item without ``pair_separator`` gets an empty value.
    """
    parts = (part.partition(pair_separator) for part in split(item_separator, text))
    return {name: value for name, _, value in parts}


def trim(cutset: str, text: str) -> str:
    """Return the text without the characters of ``cutset`` at its ends."""
    return text.strip(cutset)


def trim_prefix(prefix: str, text: str) -> str:
    """Return the text without ``prefix`` in front."""
    return text.removeprefix(prefix)


def trim_suffix(suffix: str, text: str) -> str:
    """Return the text without ``suffix`` at its end."""
    return text.removesuffix(suffix)


def trim_space(text: str) -> str:
    """Return the text without white space at its ends."""
    return text.strip()


def to_lower(text: str) -> str:
    """Return the text in lower case."""
    return text.lower()


def to_upper(text: str) -> str:
    """Return the text in upper case."""
    return text.upper()


def to_title(text: str) -> str:
    """Return the text with each word's first letter in upper case."""
    return re.sub(r"(?<![\w'])\w", lambda match: match[0].upper(), text)


def replace_all(old: str, new: str, text: str) -> str:
    """Return the text with every occurrence of ``old`` replaced by ``new``."""
    return text.replace(old, new)


def regex_match(pattern: str, text: str) -> bool:
    """Return whether the pattern is found anywhere in the text."""
    from pyconsul_support.formats.goregex import RegexError
    from pyconsul_support.formats.pyregex import compile_python

    try:
        return compile_python(pattern).search(text)
    except (re.error, RegexError) as error:
        raise HelperError(f"regex_match: {error}") from None


def regex_replace_all(pattern: str, replacement: str, text: str) -> str:
    """Replace each match of a regular expression in the text.

    In ``replacement``, ``$1`` or ``${1}`` stands for the first capture group.
    """
    from pyconsul_support.formats.goregex import RegexError
    from pyconsul_support.formats.pyregex import compile_python

    try:
        return compile_python(pattern).replaced(text, _python_replacement(replacement))
    except (re.error, IndexError, RegexError) as error:
        raise HelperError(f"regex_replace_all: {error}") from None


@lru_cache(256)
def _python_replacement(text: str) -> str:
    return re.sub(
        r"\$(?:\$|(\w+)|\{(\w+)\})",
        lambda m: "$" if m[0] == "$$" else rf"\g<{m[1] or m[2]}>",
        text.replace("\\", r"\\"),
    )


def indent(spaces: int, text: str) -> str:
    """Indent every non-empty line by ``spaces`` spaces."""
    if not 0 <= spaces <= INDENT_MAX:
        raise HelperError(f"indent: {spaces} is not from 0 to {INDENT_MAX}")
    pad = " " * spaces
    return "\n".join(pad + line if line else line for line in text.split("\n"))


def loop(start: int | str, stop: int | str | None = None) -> range:
    """Return the integers from ``start`` up to, but excluding, ``stop``.

    If only one argument is given, the range runs from 0 up to that number.
    """
    first, last = (0, int(start)) if stop is None else (int(start), int(stop))
    if last - first > REPEAT_MAX:
        raise HelperError(f"loop: over {REPEAT_MAX} iterations")
    return range(first, last)


def contains(value: object, values: Any) -> bool:
    """Return whether a list, map or string contains ``value``."""
    return value in values


def contains_all(needles: Iterable[object], values: Any) -> bool:
    """Return whether every item of ``needles`` is in ``values``."""
    return all(needle in values for needle in needles)


def contains_any(needles: Iterable[object], values: Any) -> bool:
    """Return whether any item of ``needles`` is in ``values``."""
    return any(needle in values for needle in needles)


def contains_none(needles: Iterable[object], values: Any) -> bool:
    """Return whether no item of ``needles`` is in ``values``."""
    return not contains_any(needles, values)


def contains_not_all(needles: Iterable[object], values: Any) -> bool:
    """Return whether at least one item of ``needles`` is missing from ``values``."""
    return not contains_all(needles, values)


def explode(pairs: Iterable[Any]) -> dict[str, Any]:
    """Convert KV pairs to nested maps, with one level per key segment."""
    return explode_map({pair.key: pair.value for pair in pairs})


def explode_map(flat: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a flat map to nested maps by splitting its keys at slashes.

    For example, ``{"a/b": 1}`` becomes ``{"a": {"b": 1}}``.
    """
    root: dict[str, Any] = {}
    for key, value in flat.items():
        here = root
        *segments, leaf = [part for part in key.split("/") if part] or [""]
        for segment in segments:
            below = here.setdefault(segment, {})
            if not isinstance(below, dict):
                raise HelperError(f"explode: {key} is below a key with a value")
            here = cast("dict[str, Any]", below)
        if isinstance(here.get(leaf), dict):
            raise HelperError(f"explode: {key} is both a key and a prefix")
        here[leaf] = value
    return root


def merge_map(low: Mapping[str, Any], high: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two maps recursively; values of ``high`` take precedence."""
    merged = dict(low)
    for key, value in high.items():
        old = merged.get(key)
        if isinstance(old, Mapping) and isinstance(value, Mapping):
            merged[key] = merge_map(
                cast("Mapping[str, Any]", old), cast("Mapping[str, Any]", value)
            )
        else:
            merged[key] = value
    return merged


def merge_missing(first: Mapping[str, Any], more: Mapping[str, Any]) -> dict[str, Any]:
    """Merge two maps recursively; values of ``first`` take precedence."""
    return merge_map(more, first)


def add(b: float, a: float) -> float:
    """Return ``a + b``."""
    return a + b


def subtract(b: float, a: float) -> float:
    """Return ``a - b``."""
    return a - b


def multiply(b: float, a: float) -> float:
    """Return ``a * b``."""
    return a * b


def divide(b: float, a: float) -> float:
    """Return ``a / b``; integer division truncates toward zero."""
    if not b:
        raise HelperError("divide: by zero")
    if isinstance(a, int) and isinstance(b, int):
        quotient = abs(a) // abs(b)
        return quotient if (a < 0) == (b < 0) else -quotient
    return a / b


def modulo(b: int, a: int) -> int:
    """Return the remainder of ``a`` divided by ``b``."""
    if not b:
        raise HelperError("modulo: by zero")
    return a - b * int(divide(b, a))


def minimum(b: float, a: float) -> float:
    """Return the smaller number."""
    return min(a, b)


def maximum(b: float, a: float) -> float:
    """Return the larger number."""
    return max(a, b)


def timestamp(
    layout: str = "", zone: str = "UTC", *, now: datetime | None = None
) -> str:
    """Return the current time as a string, in RFC 3339 format by default.

    If ``layout`` is ``"unix"``, the result is a Unix timestamp. A layout that contains
    ``%`` is a ``strftime`` format, and any other layout is a Go time layout. ``zone``
    is ``Local`` or a time zone name such as ``Europe/Berlin``.
    """
    from pyconsul_template.functions import gotime

    moment = now or datetime.now(UTC)
    if layout == "unix":
        return str(int(moment.timestamp()))
    if zone != "UTC":
        moment = moment.astimezone(zone_named(zone))
    if "%" in layout:
        return moment.strftime(layout)
    return gotime.formatted(moment, layout or gotime.RFC3339)


def zone_named(name: str) -> tzinfo | None:
    """Return the time zone with this name, or ``None`` for the name ``Local``.

    Raises ``HelperError`` if the name is unknown.
    """
    if name == "Local":
        return None
    from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

    try:
        return ZoneInfo(name)
    except ZoneInfoNotFoundError, ValueError, OSError:
        raise HelperError(f"timestamp: no time zone {name!r}") from None


HELPERS: Mapping[str, Callable[..., Any]] = {
    "to_yaml": _to_yaml,
    "merge_map": merge_missing,
    "merge_map_with_override": merge_map,
    **{
        function.__name__: function
        for function in (
            *(to_json, to_json_pretty, to_unescaped_json, to_unescaped_json_pretty),
            *(parse_json, parse_bool, parse_int, parse_uint, parse_float),
            *(base64_encode, base64_decode, base64_url_encode, base64_url_decode),
            *(sha256_hex, md5sum, hmac_sha256_hex),
            *(split, join, split_to_map, trim, trim_prefix, trim_suffix, trim_space),
            *(to_lower, to_upper, to_title, replace_all, indent, loop),
            *(regex_match, regex_replace_all, timestamp),
            *(contains, contains_all, contains_any, contains_none, contains_not_all),
            *(by_tag, by_port, by_key, by_meta, explode, explode_map),
            *(add, subtract, multiply, divide, modulo, minimum, maximum),
        )
    },
}
FUNCTIONS_ONLY = frozenset({"loop", "timestamp"})
"""Helpers that take no input value and so cannot be filters."""
JINJA_FILTERS = frozenset({"join", "indent", "trim"})
"""Names that keep Jinja2's meaning as filters but have consul-template's as
functions.
"""
_CAPITALS = {"json": "JSON", "yaml": "YAML", "url": "URL", "sha256": "SHA256"}


def camel_case(name: str) -> str:
    """Convert a snake_case function name to the name that consul-template uses.

    For example, ``to_json`` becomes ``toJSON``.
    """
    first, *rest = name.split("_")
    return first + "".join(_CAPITALS.get(word, word.capitalize()) for word in rest)


def as_filter(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``function`` as a Jinja2 filter whose last argument is the piped value."""

    def apply(value: Any, *args: Any, **kwargs: Any) -> Any:
        return function(*args, value, **kwargs)

    return apply
