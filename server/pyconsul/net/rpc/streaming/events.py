"""The subscriber's side of the ``Subscribe`` messages: requests and event decoding."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec

from pyconsul.calls.views.view import Change, ViewKey
from pyconsul.lib.protobuf import DecodeError, fields, message, number, text
from pyconsul.lib.timeslice import SlicedWork
from pyconsul.net.rpc.streaming import messages
from pyconsul.net.rpc.streaming.record_fields import (
    EXTENSION,
    FIELDS,
    Wire,
    read_extension,
)
from pyconsul.types.catalog_keys import name_of, scope_of
from pyconsul.types.durations import SECOND
from pyconsul.types.gomsgpack import MsgpackError
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    HealthCheckDefinition,
    Node,
    NodeService,
    ServiceAddress,
    Weights,
)

_DEPTH_MAX = 4
_TEXT, _NUMBER, _INDEXES = Wire.TEXT, Wire.NUMBER, Wire.INDEXES
_NO_DEFINITION = HealthCheckDefinition()


class IncompleteError(DecodeError):
    """An event lacks data that is needed to reconstruct a service instance exactly.

    The agent must not serve that instance to clients.
    """


class Event(NamedTuple):
    """A decoded subscription event; a batch becomes one flat list of ``changes``."""

    raft_index: int
    changes: list[Change]
    starts_snapshot: bool
    ends_snapshot: bool
    resumes: bool


def subscribe_request(key: ViewKey, index: int, digest: int, datacenter: str) -> bytes:
    """Encode a ``SubscribeRequest`` for a service's instances and their changes.

    ``index`` and ``digest`` describe the instances that the agent has, if any. Consul's
    own index field stays empty, because an equal index does not prove equal data: the
    cluster might have been rebuilt or restored.
    """
    return (
        number(1, 2 if key.connect else 1)
        + text(2, name_of(key.service))
        + text(3, key.token)
        + text(5, datacenter)
        + text(8, scope_of(key.service).peer)
        + number(messages.RESUME_INDEX, index)
        + number(messages.RESUME_DIGEST, digest & messages.DIGEST_MASK)
    )


def read_event(data: bytes) -> SlicedWork[Event]:
    """Decode an event, yielding after each service instance; raises ``DecodeError``."""
    changes: list[Change] = []
    try:
        values = dict(fields(data))
        for update in _updates(values, 0):
            changes.append(_change(update))
            yield
        index = _number(values.get(1, 0))
        return Event(
            index, changes, 3 in values, 2 in values, messages.RESUMED in values
        )
    except (TypeError, AttributeError, MsgpackError) as error:
        # Checking each field's wire type in advance would slow down every event.
        raise DecodeError("a field has an unexpected type") from error


def _updates(event: dict[int, Any], depth: int) -> Iterator[bytes]:
    if depth > _DEPTH_MAX:
        raise DecodeError("batches are nested too deeply")
    if 10 in event:
        yield event[10]
    for _, inner in fields(event.get(4, b"")):
        yield from _updates(dict(fields(inner)), depth + 1)


def _change(data: bytes) -> Change:
    update = dict(fields(data))
    is_removed = bool(update.get(1))
    node, service, checks = Node(), NodeService(), list[HealthCheck]()
    for field, value in fields(update.get(2, b"")):
        if field == 1:
            node = _record(value, Node, is_exact=not is_removed)
        elif field == 2:
            service = _record(value, NodeService, is_exact=not is_removed)
        elif field == 3 and not is_removed:
            checks.append(_record(value, HealthCheck))
    instance = CheckServiceNode(node=node, service=service, checks=checks)
    digest = messages.instance_digest(message(10, data))
    return Change(instance, is_removed, len(data), digest)


def _record[S: msgspec.Struct](
    data: bytes, kind: type[S], *, is_exact: bool = True
) -> S:
    """Decode the protobuf message ``data`` into a struct of type ``kind``.

    If ``is_exact`` is true, raise ``IncompleteError`` when the struct cannot be
    reconstructed completely, for example because the message has unknown fields.
    """
    known = FIELDS[kind]
    values: dict[str, Any] = {"passing": 0, "warning": 0} if kind is Weights else {}
    extended: dict[str, Any] | None = None
    skipped: list[int] = []
    for field, value in fields(data):
        entry = known.get(field)
        if entry is not None:
            if entry[1] is _TEXT:
                values[entry[0]] = value.decode("utf-8", "surrogateescape")
            else:
                _read_field(values, *entry, value)
        elif field == EXTENSION:
            extended = read_extension(value, kind)
        elif not _is_zero(value, 0):
            skipped.append(field)
    if extended is not None:
        return kind(**values | extended)
    if is_exact and (skipped or values.get("kind")):
        raise IncompleteError(f"the server sends only part of a {kind.__name__}")
    return kind(**values)


def _read_field(values: dict[str, Any], name: str, wire: Wire, value: Any) -> None:
    if wire is _INDEXES:
        values["create_index"], values["modify_index"] = map(_number, _pair(value, 0))
    elif wire is _NUMBER:
        values[name] = _number(value)
    elif wire is Wire.TEXTS:
        values.setdefault(name, []).append(_text(value))
    elif wire is Wire.DEFINITION:
        definition = _record(value, HealthCheckDefinition)
        values[name] = _NO_DEFINITION if definition == _NO_DEFINITION else definition
    elif wire is Wire.DURATION:
        seconds, nanoseconds = map(_number, _pair(value, 0)) if value else (0, 0)
        values[name] = seconds * SECOND + nanoseconds
    elif wire is Wire.WEIGHTS:
        values[name] = _record(value, Weights)
    elif wire is Wire.FLAG:
        values[name] = bool(value)
    else:
        key, item = _pair(value, b"")
        if wire is Wire.TEXT_MAP:
            item = _text(item)
        elif wire is Wire.ADDRESS_MAP:
            item = _record(item, ServiceAddress)
        else:
            item = [_text(item_value) for _, item_value in fields(item)]
        values.setdefault(name, {})[_text(key)] = item


def _pair(data: bytes, default: Any) -> tuple[Any, Any]:
    values = dict(fields(data))
    return values.get(1, default), values.get(2, default)


def _text(value: bytes) -> str:
    return value.decode("utf-8", "surrogateescape")


def _number(value: int) -> int:
    return value - (value >> 63 << 64)


def _is_zero(value: int | bytes, depth: int) -> bool:
    """Return whether a protobuf field's value is empty.

    Zero and empty bytes are empty, and so is a nested message whose fields are all
    empty. ``depth`` is the current recursion depth.
    """
    if not value:
        return True
    if isinstance(value, int) or depth > _DEPTH_MAX:
        return False
    try:
        return all(_is_zero(inner, depth + 1) for _, inner in fields(value))
    except DecodeError:
        return False
