"""Ansible's filters for conditions, text, paths, numbers and times."""

from __future__ import annotations

import math
import ntpath
import posixpath
import re
import shlex
import time
from datetime import datetime
from typing import Any
from urllib import parse

from jinja2 import Undefined

from pyconsul_template.data.records import Row

_COMMENTS = {
    "plain": ("", "# ", ""),
    "erlang": ("", "% ", ""),
    "c": ("", "// ", ""),
    "cblock": ("/*", " * ", " */"),
    "xml": ("<!--", " - ", "-->"),
}
_URL_PARTS = (
    *("fragment", "hostname", "netloc", "password", "path", "port", "query"),
    *("scheme", "username"),
)
_UNITS = "BKMGTPEZY"
_SIZE = re.compile(r"\s*(\d+\.?\d*|\.\d+)\s*([A-Za-z]*)\s*")


def bool_(value: Any) -> bool:
    """Return whether a value is 1, or spells ``true``, ``yes`` or ``on``."""
    return value == 1 or str(value).lower() in ("1", "true", "yes", "on")


def ternary(value: Any, true_val: Any, false_val: Any, none_val: Any = None) -> Any:
    """Choose a result by the truth of ``value``."""
    if value is None and none_val is not None:
        return none_val
    return true_val if value else false_val


def mandatory(value: Any, msg: str = "the value is undefined") -> Any:
    """Return a value, or fail if it is undefined."""
    if isinstance(value, Undefined):
        raise ValueError(msg)
    return value


def type_debug(value: object) -> str:
    """Return the name of a value's type."""
    return type(value).__name__


def comment(
    value: Any,
    style: str = "plain",
    *,
    newline: str = "\n",
    prefix_count: int = 1,
    postfix_count: int = 1,
    **parts: str,
) -> str:
    """Format text as a comment; ``parts`` overrides the parts of the style."""
    if style not in _COMMENTS:
        raise ValueError(f"style must be one of {', '.join(_COMMENTS)}")
    beginning, decoration, end = _COMMENTS[style]
    decoration = parts.get("decoration", decoration)
    bare = decoration.rstrip()
    lines = [*filter(None, [parts.get("beginning", beginning)])]
    if prefix := parts.get("prefix", bare):
        lines += ["" if prefix == newline else prefix] * prefix_count
    body = newline.join(decoration + line for line in str(value).split(newline))
    lines.append(body.replace(decoration + newline, bare + newline))
    lines += [parts.get("postfix", bare)] * postfix_count
    lines += filter(None, [parts.get("end", end)])
    return newline.join(lines)


def quote(value: Any) -> str:
    """Quote a value for a POSIX shell."""
    return shlex.quote("" if value is None else str(value))


def split(value: Any, sep: str | None = None, maxsplit: int = -1) -> list[str]:
    """Split text as Python does."""
    return str(value).split(sep, maxsplit)


def urlsplit(value: Any, query: str = "") -> Any:
    """Return the parts of a URL, or the one named ``query``."""
    if query and query not in _URL_PARTS:
        raise ValueError(f"{query!r} is not one of {', '.join(_URL_PARTS)}")
    url = parse.urlsplit(str(value))
    return getattr(url, query) if query else {n: getattr(url, n) for n in _URL_PARTS}


urldecode = parse.unquote_plus
basename, dirname, normpath = posixpath.basename, posixpath.dirname, posixpath.normpath
relpath, commonpath = posixpath.relpath, posixpath.commonpath
win_basename, win_dirname = ntpath.basename, ntpath.dirname


def splitext(value: str) -> Row:
    """Split a path before its extension."""
    return Row(posixpath.splitext(value))


def win_splitdrive(value: str) -> Row:
    """Split a Windows path after its drive."""
    return Row(ntpath.splitdrive(value))


def path_join(value: str | list[str]) -> str:
    """Join a list of paths."""
    return value if isinstance(value, str) else posixpath.join(*value)


pow_ = math.pow


def log(value: float, base: float = math.e) -> float:
    """Return a logarithm."""
    return math.log10(value) if base == 10 else math.log(value, base)


def root(value: float, base: float = 2) -> float:
    """Return the square root, or the root of another degree."""
    return math.sqrt(value) if base == 2 else math.pow(value, 1 / base)


def _power(unit: str) -> int:
    if (power := _UNITS.find(unit[0].upper())) < 0:
        raise ValueError(f"the unit {unit!r} must start with one of {_UNITS}")
    return power


def human_readable(value: float, isbits: bool = False, unit: str | None = None) -> str:
    """Format a size, such as ``1.50 MB``."""
    largest = sum(value >= 1024**power for power in range(1, len(_UNITS)))
    power = _power(unit) if unit else largest
    word = "bits" if isbits else "Bytes"
    return f"{value / 1024**power:.2f} {_UNITS[power] + word[0] if power else word}"


def human_to_bytes(
    value: Any, default_unit: str | None = None, isbits: bool = False
) -> int:
    """Parse a size, such as ``1.5 MB``."""
    if not (match := _SIZE.fullmatch(str(value))):
        raise ValueError(f"{value!r} is not a size")
    unit = match[2] or default_unit or "B"
    letter, word = ("b", "bit") if isbits else ("B", "byte")
    if unit[1:] not in ("", letter) and word not in unit.lower():
        raise ValueError(f"{value!r} is not a size in {word}s")
    return round(float(match[1]) * 1024 ** _power(unit))


def strftime(value: str, second: Any = None, utc: bool = False) -> str:
    """Format a Unix time, by default the current time, with the format ``value``."""
    moment = None if second is None else float(second)
    return time.strftime(value, (time.gmtime if utc else time.localtime)(moment))


def to_datetime(value: Any, format: str = "%Y-%m-%d %H:%M:%S") -> datetime:
    """Parse a date and time."""
    # Python 3.12 accepted the modifier O, and took a final % literally.
    format = re.sub("%O?(.|$)", lambda found: "%" + (found[1] or "%"), format)
    directives = set(re.findall("%E?(.)", format))
    if directives & set("de") and not directives & set("YyGCcxFD"):
        # Python 3.15 rejects a day without a year, which used to mean 1900.
        try:
            return datetime.strptime(f"1900 {value}", f"%Y {format}")
        except ValueError as error:
            problem = str(error).replace(repr(f"1900 {value}"), repr(str(value)))
            raise ValueError(problem.replace(f"%Y {format}", format)) from None
    return datetime.strptime(str(value), format)
