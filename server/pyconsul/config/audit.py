"""The ``audit`` section of the agent configuration: its schema and validation."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, cast

from pyconsul.config.key_types import (
    BOOL,
    BYTES,
    DURATION,
    INT,
    STRING,
    STRING_LIST,
    MapOf,
    no_effect,
    obj,
)
from pyconsul.types.durations import HOUR, DurationError, parse_duration
from pyconsul.types.errors import ConfigError

START = "OperationStart"
COMPLETE = "OperationComplete"

AUDIT = obj(
    enabled=BOOL(
        "Writes an [audit log](../how-to/secure/audit-log.md) of HTTP requests.",
        default="false",
    ),
    filter=MapOf(
        obj(
            type=STRING,
            endpoints=STRING_LIST,
            stages=STRING_LIST,
            operations=STRING_LIST,
        )
    )(
        "Named [filters](../how-to/secure/audit-log.md#filters) that "
        "exclude events from the audit log."
    ),
    rpc_enabled=BOOL("", no_effect("only HTTP requests are audited")),
    sink=MapOf(
        obj(
            name=STRING,
            type=STRING,
            format=STRING,
            path=STRING,
            delivery_guarantee=STRING,
            mode=STRING,
            rotate_bytes=BYTES,
            rotate_duration=DURATION,
            rotate_max_files=INT,
        )
    )("Named [destinations](../how-to/secure/audit-log.md#sinks) of the audit log."),
)

_SINK_CHOICES = {
    "type": ("file",),
    "format": ("json",),
    "delivery_guarantee": ("best-effort", "enforced"),
}
_METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE", "OPTIONS", "PATCH", "*")
_MODE = re.compile(r"0?[0-7]{3}")


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditSink:
    """One destination of the audit log. ``rotate_duration`` is in nanoseconds."""

    name: str
    path: str
    is_enforced: bool = False
    mode: int = 0o600
    rotate_bytes: int = 0
    rotate_duration: int = 0
    rotate_max_files: int = 0

    def key(self, name: str) -> str:
        """Return the full configuration key of this sink's setting ``name``.

        The key has the form ``audit.sink[SINK].NAME`` and is used in messages.
        """
        return f"audit.sink[{self.name}].{name}"


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditFilter:
    """A rule that excludes events from the audit log.

    An event is excluded if its path, HTTP method and stage each match an item of the
    corresponding list. ``endpoints`` holds glob patterns, and ``*`` matches anything.
    """

    endpoints: tuple[str, ...] = ("*",)
    operations: tuple[str, ...] = ("*",)
    stages: tuple[str, ...] = ("*",)

    def has_stage(self, stage: str) -> bool:
        """Return whether the filter applies to events of this stage."""
        return stage in self.stages or "*" in self.stages

    def matches(self, method: str, path: str) -> bool:
        """Return whether the filter applies to a request."""
        return (method in self.operations or "*" in self.operations) and any(
            fnmatchcase(path, pattern) for pattern in self.endpoints
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditConfig:
    """The ``audit`` section. The fields have the names of the keys."""

    enabled: bool = False
    sink: tuple[AuditSink, ...] = ()
    filter: tuple[AuditFilter, ...] = ()


def drop_unrecognized_audit(document: Any) -> bool:
    """Remove an ``audit`` value that has none of the section's keys from a parsed file.

    Returns whether a value was removed. Earlier versions ignored ``audit`` whatever its
    value was, so a file with such a value must remain valid.
    """
    if not isinstance(document, dict):
        return False
    keys = cast("dict[str, Any]", document)
    dropped = [
        key
        for key, value in keys.items()
        if key.lower() == "audit" and value is not None and not _has_audit_key(value)
    ]
    for key in dropped:
        del keys[key]
    return bool(dropped)


def _has_audit_key(value: Any) -> bool:
    # An HCL block parses as a list of maps.
    blocks = cast("list[Any]", value) if isinstance(value, list) else [value]
    return any(
        key.lower() in AUDIT.fields
        for block in blocks
        if isinstance(block, dict)
        for key in cast("dict[str, Any]", block)
    )


def audit_config(raw: Mapping[str, Any]) -> AuditConfig:
    """Convert the decoded ``audit`` section; raise ``ConfigError`` if it is invalid."""
    if not raw.get("enabled"):
        return AuditConfig()
    sinks = tuple(_sink(name, given) for name, given in raw.get("sink", {}).items())
    if not sinks:
        raise ConfigError(
            'audit.enabled requires a sink, such as sink "file" { path = '
            '"/var/log/consul/audit.json" }'
        )
    owners: dict[str, AuditSink] = {}
    for sink in sinks:
        owner = owners.setdefault(os.path.abspath(sink.path), sink)
        if owner is not sink:
            raise ConfigError(
                f"{sink.key('path')} must differ from {owner.key('path')}"
            )
    is_enforced = any(sink.is_enforced for sink in sinks)
    filters = tuple(
        _filter(name, given, is_enforced)
        for name, given in raw.get("filter", {}).items()
    )
    return AuditConfig(enabled=True, sink=sinks, filter=filters)


def _sink(name: str, given: Mapping[str, Any]) -> AuditSink:
    where = f"audit.sink[{name}]"
    for problem in _sink_problems(given):
        raise ConfigError(f"{where}.{problem}")
    try:
        duration = parse_duration(given.get("rotate_duration") or "0s")
    except DurationError as error:
        raise ConfigError(f"{where}.rotate_duration: {error}") from None
    if duration < 0:
        raise ConfigError(f"{where}.rotate_duration must not be negative")
    size = given.get("rotate_bytes", 0)
    return AuditSink(
        name=name,
        path=given["path"],
        is_enforced=given.get("delivery_guarantee") == "enforced",
        mode=int(given.get("mode") or "600", 8),
        rotate_bytes=size,
        rotate_duration=duration or (0 if size else 24 * HOUR),
        rotate_max_files=given.get("rotate_max_files", 0),
    )


def _sink_problems(given: Mapping[str, Any]) -> Iterator[str]:
    for key, choices in _SINK_CHOICES.items():
        if given.get(key):
            yield from _choice_problems(key, given[key], choices)
    path = given.get("path", "")
    if not path or path.endswith("/") or "\0" in path or os.path.isdir(path):
        yield 'path must name a file, such as "/var/log/consul/audit.json"'
    if given.get("mode") and not _MODE.fullmatch(given["mode"]):
        yield f'mode must be octal permissions such as "0600", not "{given["mode"]}"'
    for key in ("rotate_bytes", "rotate_max_files"):
        if given.get(key, 0) < 0:
            yield f"{key} must not be negative"


def _filter(name: str, given: Mapping[str, Any], is_enforced: bool) -> AuditFilter:
    where = f"audit.filter[{name}]"
    lists = {key: tuple(value) for key, value in given.items() if key != "type"}
    if not lists:
        raise ConfigError(f"{where} must set endpoints, operations or stages")
    result = AuditFilter(**lists)
    for problem in _filter_problems(given, result, is_enforced):
        raise ConfigError(f"{where}.{problem}")
    return result


def _filter_problems(
    given: Mapping[str, Any], result: AuditFilter, is_enforced: bool
) -> Iterator[str]:
    yield from _choice_problems("type", given.get("type", "HTTPEvent"), ("HTTPEvent",))
    for key, value in given.items():
        if not value:
            yield f'{key} must not be empty; use ["*"] to match everything'
    for stage in result.stages:
        yield from _choice_problems("stages", stage, (START, COMPLETE, "*"))
    for method in result.operations:
        yield from _choice_problems("operations", method, _METHODS)
    for pattern in result.endpoints:
        if not pattern.startswith(("/", "*")):
            yield f'endpoints must start with "/" or "*", not "{pattern}"'
    if is_enforced and not result.has_stage(COMPLETE):
        yield (
            f"stages cannot exclude only {START}, because enforced delivery depends on "
            "that event"
        )


def _choice_problems(key: str, value: str, choices: tuple[str, ...]) -> Iterator[str]:
    if value not in choices:
        allowed = " or ".join(f'"{choice}"' for choice in choices)
        yield f'{key} must be {allowed}, not "{value}"'
