"""The ``Subscribe`` gRPC method: service health events built on blocking queries.

A client first receives the current instances, then the differences between successive
``Health.ServiceNodes`` results. A subscription therefore waits like any other blocking
query, and identical subscriptions share one evaluation.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Any

from pyconsul.calls.watch import Watch
from pyconsul.lib.grpc import Status
from pyconsul.lib.protobuf import DecodeError
from pyconsul.net.rpc.streaming.grpc_server import StatusError
from pyconsul.net.rpc.streaming.messages import (
    SERVICE_HEALTH,
    SERVICE_HEALTH_CONNECT,
    batch,
    deregister_event,
    end_of_snapshot,
    instance_event,
    new_snapshot,
    read_subscription,
)
from pyconsul.types.durations import MINUTE
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.messages import Caller, Row, ServiceSpecificRequest

PATH = "/subscribe.StateChangeSubscription/Subscribe"
WAIT = 10 * MINUTE

Rows = dict[tuple[str, str], Row]


async def subscribe(caller: Caller, request: bytes) -> AsyncGenerator[bytes, None]:
    """Serve a ``Subscribe`` call by yielding encoded service health events.

    The events continue until the client disconnects. Raises ``StatusError``.
    """
    try:
        subscription = read_subscription(request)
    except DecodeError as error:
        raise StatusError(Status.INVALID_ARGUMENT, str(error)) from error
    if subscription.topic not in (SERVICE_HEALTH, SERVICE_HEALTH_CONNECT):
        text = f"topic {subscription.topic} is not served"
        raise StatusError(Status.UNKNOWN, text)
    query = ServiceSpecificRequest(
        service_name=subscription.key,
        connect=subscription.topic == SERVICE_HEALTH_CONNECT,
        token=subscription.token,
        datacenter=subscription.datacenter,
        allow_stale=True,
        max_query_time=WAIT,
    )
    watch = Watch(caller, "Health.ServiceNodes", query)
    rows, index = await _next_rows(watch)
    if subscription.index != index:
        if subscription.index:
            yield new_snapshot()
        for row in rows.values():
            yield instance_event(index, row.record)
        yield end_of_snapshot(index)
    while True:
        newer, at = await _next_rows(watch)
        if at < index:
            raise StatusError(Status.ABORTED, "the state was replaced")
        events = _differences(rows, newer, at)
        rows, index = newer, at
        if len(events) > 1:
            yield batch(index, events)
        elif events:
            yield events[0]


async def _next_rows(watch: Watch) -> tuple[Rows, int]:
    try:
        reply = await anext(watch)
    except PermissionDeniedError as error:
        raise StatusError(Status.PERMISSION_DENIED, str(error)) from error
    except ConsulError as error:
        raise StatusError(Status.UNAVAILABLE, str(error)) from error
    return {_key(row.record): row for row in reply.value}, reply.index


def _key(instance: Any) -> tuple[str, str]:
    return instance.node.node, instance.service.id


def _differences(old: Rows, new: Rows, index: int) -> list[bytes]:
    """Return the register and deregister events between two sets of service instances.

    The time is linear in the number of instances. An unchanged instance is usually the
    same object in ``old`` and ``new``, so its fields need not be compared.
    """
    events = [
        deregister_event(index, row.record)
        for key, row in old.items()
        if key not in new
    ]
    for key, row in new.items():
        before = old.get(key)
        if before is not row and (before is None or before.record != row.record):
            events.append(instance_event(index, row.record))
    return events
