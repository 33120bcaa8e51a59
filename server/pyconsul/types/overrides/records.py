"""Overrides: rules that drain service instances, or change their tags or weights."""

from __future__ import annotations

import msgspec

from pyconsul.types.messages import QueryOptions, WriteOptions
from pyconsul.types.records import NodeService, Record


class Override(Record, frozen=True, kw_only=True):
    """A rule with its selectors and actions; an empty field is unset."""

    name: str = ""
    service: str = ""
    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    tag: str = ""
    drain: bool = False
    add_tags: list[str] | None = None
    remove_tags: list[str] | None = None
    weight: int = 0
    reason: str = ""
    modify_time: int = 0
    """The time of the last change in Unix nanoseconds, on the leader's clock."""
    create_index: int = 0
    modify_index: int = 0


def selected_as(service: NodeService) -> tuple[str, str]:
    """Return the name and ID that rules compare; a sidecar has its destination's."""
    if service.kind == "connect-proxy" and service.proxy:
        proxied = service.proxy.get("DestinationServiceID") or ""
        return service.proxy_destination, str(proxied)
    return service.service, service.id


class ListedOverride(Record, frozen=True, kw_only=True):
    """A rule with the number of instances that it matches, without sidecars."""

    rule: Override = Override()
    matches: int = 0


class OverrideQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Override.List``; each field that is set narrows the list."""

    name: str = ""
    service: str = ""
    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")


class OverrideRequest(WriteOptions, frozen=True, kw_only=True):
    """Request for ``Override.Apply``; ``cas`` compares the rule's ``modify_index``."""

    override: Override = Override()
    delete: bool = False
    cas: bool = msgspec.field(name="CAS", default=False)
    dry_run: bool = False


class OverrideCommand(Record, frozen=True, kw_only=True):
    """The Raft command that sets or deletes a rule.

    It carries the leader's limits, so that concurrent writes cannot exceed them, and a
    release can change them without new log rules.
    """

    rule: Override = Override()
    delete: bool = False
    cas: bool = msgspec.field(name="CAS", default=False)
    group_max: int = 0
    total_max: int = 0


class InstanceView(Record, frozen=True, kw_only=True):
    """The properties of an instance that rules can change."""

    drained: bool = False
    tags: list[str] = msgspec.field(default_factory=list[str])
    weight: int = 0


class InstanceChange(Record, frozen=True, kw_only=True):
    """The effect of a write on one instance."""

    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    service_name: str = ""
    before: InstanceView = InstanceView()
    after: InstanceView = InstanceView()


class UnavailableService(Record, frozen=True, kw_only=True):
    """A service, or one of its tags, that a write leaves without a healthy instance."""

    service: str = ""
    tag: str = ""


class OverrideResult(Record, frozen=True, kw_only=True):
    """Reply of ``Override.Apply``; ``override`` is the stored or deleted rule."""

    applied: bool = False
    override: ListedOverride | None = None
    changed: int = 0
    changes: list[InstanceChange] = msgspec.field(default_factory=list[InstanceChange])
    unavailable: list[UnavailableService] = msgspec.field(
        default_factory=list[UnavailableService]
    )
