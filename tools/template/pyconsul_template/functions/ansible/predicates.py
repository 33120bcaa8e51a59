"""Ansible's tests for lists, truth values, URLs and versions."""

from __future__ import annotations

import math
import posixpath
import re
from collections.abc import Callable
from operator import eq, ge, gt, le, lt, ne
from typing import Any
from urllib.parse import urlsplit

from pyconsul_template.functions.ansible.containers import difference

all_, any_ = all, any
abs_ = is_abs = posixpath.isabs


def contains(value: Any, item: Any) -> bool:
    """Return whether ``value`` contains ``item``."""
    return item in value


def subset(value: Any, other: Any) -> bool:
    """Return whether all items of ``value`` are in ``other``."""
    return not difference(value, other)


def superset(value: Any, other: Any) -> bool:
    """Return whether all items of ``other`` are in ``value``."""
    return subset(other, value)


def nan(value: Any) -> bool:
    """Return whether a value is the floating-point value NaN."""
    return isinstance(value, float) and math.isnan(value)


def truthy(value: Any, convert_bool: bool = False) -> bool:
    """Return whether a value is true; ``convert_bool`` makes words such as no false."""
    words = ("0", "f", "false", "n", "no", "off") if convert_bool else ()
    return bool(value) and str(value).strip().lower() not in words


def falsy(value: Any, convert_bool: bool = False) -> bool:
    """Return the opposite of ``truthy``."""
    return not truthy(value, convert_bool)


def uri(value: Any, schemes: Any = None) -> bool:
    """Return whether a value can be parsed as a URI with one of the schemes."""
    try:
        return urlsplit(str(value)).scheme in (schemes or ()) or not schemes
    except ValueError:
        return False


def url(value: Any, schemes: Any = None) -> bool:
    """Return whether a value is a URI that names a host or a file."""
    return uri(value, schemes) and bool(
        urlsplit(str(value)).netloc or uri(value, ["file"])
    )


def urn(value: Any) -> bool:
    """Return whether a value is a URN."""
    return uri(value, ["urn"])


def _groups(pattern: str, text: str, kind: str) -> tuple[str, ...]:
    if not (match := re.fullmatch(pattern, text, re.ASCII)):
        raise ValueError(f"{text!r} is not a {kind} version")
    return match.groups("")


def _ordered(words: list[str]) -> list[tuple[int, int | str]]:
    return [(0, int(word)) if word.isdecimal() else (1, word) for word in words]


def _loose(text: str) -> Any:
    return _ordered(re.findall(r"\d+|[a-z]+|[^\da-z.]+", text))


def _strict(text: str) -> Any:
    *numbers, early = _groups(r"(\d+)\.(\d+)(?:\.(\d+))?([ab]\d+)?", text, "strict")
    return [int(n or 0) for n in numbers], not early, _loose(early)


def _semantic(text: str) -> Any:
    pattern = r"(\d+\.\d+\.\d+)(?:-([\w.-]+))?(?:\+[\w.-]+)?"
    release, early = _groups(pattern, text, "semantic")
    return _loose(release), not early, _ordered(early.split("."))


def _pep440(text: str) -> Any:
    pattern = (
        r"v?(?:(\d+)!)?(\d+(?:\.\d+)*)(?:[._-]?(a|b|rc)[._-]?(\d*))?"
        r"(?:[._-]?post(\d+))?(?:[._-]?dev(\d+))?(?:\+([\w.-]+))?"
    )
    epoch, release, stage, number, post, dev, local = _groups(
        pattern, text.lower(), "PEP 440"
    )
    numbers = [*map(int, release.split("."))]
    while numbers and not numbers[-1]:
        numbers.pop()
    stage = stage or ("" if dev and not post else "release")
    suffixes = int(number or 0), int(post or -1), float(dev or "inf")
    return int(epoch or 0), numbers, stage, suffixes, _loose(local)


_VERSION_TYPES = {
    "loose": _loose,
    "strict": _strict,
    "semver": _semantic,
    "semantic": _semantic,
    "pep440": _pep440,
}
_OPERATORS: dict[str, Callable[[Any, Any], Any]] = {
    **{"==": eq, "=": eq, "!=": ne, "<>": ne, "<": lt, "<=": le, ">": gt, ">=": ge},
    **{"eq": eq, "ne": ne, "lt": lt, "le": le, "gt": gt, "ge": ge},
}


def version(
    value: Any,
    version: Any,
    operator: str = "eq",
    strict: bool = False,
    version_type: str = "loose",
) -> bool:
    """Compare two version numbers."""
    if operator not in _OPERATORS:
        raise ValueError(f"operator must be one of {', '.join(_OPERATORS)}")
    if version_type not in _VERSION_TYPES:
        raise ValueError(f"version_type must be one of {', '.join(_VERSION_TYPES)}")
    if "" in (str(value), str(version)):
        raise ValueError("a version cannot be empty")
    key = _strict if strict else _VERSION_TYPES[version_type]
    compare, texts = _OPERATORS[operator], [str(value), str(version)]
    if key is _loose and compare not in (eq, ne):
        # A word sorts after every number, so a prefix would decide the comparison.
        texts = [re.sub(r"^[vV](?=\d)", "", text) for text in texts]
        has_numbers = all(re.search(r"\d", text) for text in texts)
        if has_numbers and texts[0][0].isdecimal() != texts[1][0].isdecimal():
            raise ValueError(
                f"cannot order {value!r} and {version!r}; remove the prefix"
            )
    return compare(*map(key, texts))


issubset, issuperset, isnan, version_compare = subset, superset, nan, version
