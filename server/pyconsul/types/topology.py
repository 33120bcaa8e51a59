"""Records for a service's upstreams and downstreams, as in ``rpc-schema.json``."""

from __future__ import annotations

import msgspec

from pyconsul.types.records import CheckServiceNode, Record

REGISTERED = "proxy-registration"
"""Marks an upstream or downstream that a proxy registration or gateway entry
declares.
"""
SPECIFIC = "specific-intention"
WILDCARD = "wildcard-intention"
DEFAULT = "default-allow"
ROUTED = "routing-config"
"""Marks an upstream or downstream that results from routing config entries."""


class IntentionDecisionSummary(Record, frozen=True, kw_only=True):
    """Whether intentions allow traffic between two services.

    ``has_permissions`` means that L7 permissions decide per request.
    ``external_source`` is the external system that created the intention.
    """

    allowed: bool = False
    has_permissions: bool = False
    external_source: str = ""
    has_exact: bool = False
    default_allow: bool = False


class ServiceTopology(Record, frozen=True, kw_only=True):
    """The upstreams and downstreams of a service.

    ``upstreams`` and ``downstreams`` hold the instances and proxies of those services.
    The ``*_decisions`` fields map each service name to its intention decision. The
    ``*_sources`` fields map each service name to the reason why it is listed, such as
    ``proxy-registration`` or ``specific-intention``.
    """

    upstreams: list[CheckServiceNode] | None = None
    downstreams: list[CheckServiceNode] | None = None
    upstream_decisions: dict[str, IntentionDecisionSummary] | None = None
    downstream_decisions: dict[str, IntentionDecisionSummary] | None = None
    metrics_protocol: str = ""
    transparent_proxy: bool = False
    upstream_sources: dict[str, str] | None = None
    downstream_sources: dict[str, str] | None = None


class IndexedServiceTopology(Record, frozen=True, kw_only=True):
    """Reply of ``Internal.ServiceTopology``."""

    service_topology: ServiceTopology | None = None
    filtered_by_acls: bool = msgspec.field(name="FilteredByACLs", default=False)
