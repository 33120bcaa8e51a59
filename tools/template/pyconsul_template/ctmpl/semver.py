"""Semantic versions, for ``sprig_semver`` and ``sprig_semverCompare``."""

from __future__ import annotations

import re

from pyconsul_template.ctmpl.gotypes.records import Version
from pyconsul_template.errors import GoExecError

_VERSION = re.compile(
    r"v?(\d{1,9})(?:\.(\d{1,9}))?(?:\.(\d{1,9}))?(?:-([0-9A-Za-z.-]+))?(?:\+([0-9A-Za-z.-]+))?"
)
_Version = tuple[int, int, int, tuple[tuple[int, int, str], ...]]
_LAST: _Version = (1 << 32, 0, 0, ())


def _version(text: str) -> _Version:
    match = _VERSION.fullmatch(text.strip())
    if match is None:
        raise GoExecError(f"Invalid Semantic Version: {text!r}")
    # A pre-release sorts before its release, and numeric parts sort before words.
    parts = (
        tuple(
            (0, int(part), "") if part.isdigit() else (1, 0, part)
            for part in match[4].split(".")
        )
        if match[4]
        else ((2, 0, ""),)
    )
    return int(match[1]), int(match[2] or 0), int(match[3] or 0), parts


def semver(text: str) -> Version:
    """Parse a semantic version into fields such as ``Major``, ``Minor`` and ``Patch``.

    In a template, the result prints as the full version string.
    """
    match = _VERSION.fullmatch(text.strip())
    major, minor, patch, _ = _version(text)
    before, build = (match[4] or "", match[5] or "") if match else ("", "")
    return Version(
        Major=major,
        Minor=minor,
        Patch=patch,
        Prerelease=before,
        Metadata=build,
        Original=text,
    )


_CONSTRAINT = re.compile(r"\s*(!=|>=|=>|<=|=<|~>|[=<>~^])?\s*([^\s,|]+)\s*,?")
_SPAN = re.compile(r"(\S+)\s+-\s+(\S+)")


def semver_compare(constraint: str, text: str) -> bool:
    """Return whether the semantic version ``text`` satisfies ``constraint``.

    An example of a constraint is ``>=1.2, <2 || ^3.1 || 4.1 - 4.5``.
    """
    version = _version(text)
    satisfied = False
    for part in _SPAN.sub(r">=\1 <=\2", constraint).split("||"):
        wanted = _CONSTRAINT.findall(part)
        if not wanted:
            raise GoExecError(f"improper constraint: {constraint}")
        satisfied |= all(_satisfies(version, word or "=", low) for word, low in wanted)
    return satisfied


def _satisfies(version: _Version, operator: str, text: str) -> bool:
    digits = text.removeprefix("v").split("-")[0].split(".")
    given = [part for part in digits if part not in ("x", "X", "*")]
    is_open = len(given) < 3
    low = _version(".".join(given or ["0"]) + text[text.find("-") :] * ("-" in text))
    major, minor = low[0], low[1]
    is_pre = version[3] != ((2, 0, ""),)
    if is_pre and low[3] == ((2, 0, ""),):
        return False
    next_major = (major + 1, 0, 0, ())
    next_minor = (major, minor + 1, 0, ())
    # 1.2 stands for all versions from 1.2.0 to before 1.3.0.
    after = next_minor if len(given) > 1 else next_major if given else _LAST
    match operator:
        case "=" | "!=":
            is_meant = low <= version < after if is_open else version == low
            return is_meant == (operator == "=")
        case ">":
            return version >= after if is_open else version > low
        case "<":
            return version < low
        case ">=" | "=>":
            return version >= low
        case "<=" | "=<":
            return version < after if is_open else version <= low
        case "^":
            next_patch = (0, 0, low[2] + 1, ())
            within_zero = next_minor if minor or is_open else next_patch
            is_whole = major or len(given) < 2
            return low <= version < (next_major if is_whole else within_zero)
        case _:
            return low <= version < after
