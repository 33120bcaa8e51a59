"""Overrides: rules that drain service instances, or change their tags or weights."""

from __future__ import annotations

from typing import Annotated

import msgspec

from pyconsul.types.field_table import Trait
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
    node_id: Annotated[str, Trait.NEWER] = msgspec.field(name="NodeID", default="")
    """The ID that ``node`` had at the last change. It selects nothing."""


def drains_node(rule: Override) -> bool:
    """Return whether a rule drains a whole node, and not only some instances."""
    return rule.drain and not (rule.service or rule.tag)


def weight_precedence(rule: Override) -> tuple[int, int]:
    """Return a sort key that is lowest for the rule whose weight applies."""
    selectors = rule.service, rule.node, rule.service_id, rule.tag
    return selectors.count(""), rule.weight


def selected_as(service: NodeService) -> tuple[str, str]:
    """Return the name and ID that rules compare; a sidecar has its destination's."""
    if service.kind == "connect-proxy" and service.proxy:
        proxied = service.proxy.get("DestinationServiceID") or ""
        return service.proxy_destination, str(proxied)
    return service.service, service.id


class ListedOverride(Record, frozen=True, kw_only=True):
    """A rule with its number of readable matching instances, without sidecars."""

    rule: Override = Override()
    matches: int = 0
    instances: Annotated[list[list[str]] | None, Trait.NEWER] = None
    """The node and ID of the requested instances whose tags or weight the rule sets."""


class OverrideQuery(QueryOptions, frozen=True, kw_only=True):
    """Request for ``Override.List``; each field that is set narrows the list."""

    name: str = ""
    service: str = ""
    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")
    with_instances: Annotated[bool, Trait.NEWER] = False
    """Whether to fill in ``ListedOverride.instances``."""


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


class KeptTag(Record, frozen=True, kw_only=True):
    """A tag that a rule no longer adds to instances that also registered it.

    ``node`` and ``service_id`` identify the first of these instances.
    """

    service: str = ""
    tag: str = ""
    instances: int = 0
    node: str = ""
    service_id: str = msgspec.field(name="ServiceID", default="")


class OverrideResult(Record, frozen=True, kw_only=True):
    """Reply of ``Override.Apply``; ``override`` is the stored or deleted rule."""

    applied: bool = False
    override: ListedOverride | None = None
    changed: int = 0
    changes: list[InstanceChange] = msgspec.field(default_factory=list[InstanceChange])
    unavailable: list[UnavailableService] = msgspec.field(
        default_factory=list[UnavailableService]
    )
    only_warning: list[UnavailableService] = msgspec.field(
        default_factory=list[UnavailableService]
    )
    """The services and tags that keep healthy instances, but no passing one."""
    kept_tags: list[KeptTag] = msgspec.field(default_factory=list[KeptTag])
