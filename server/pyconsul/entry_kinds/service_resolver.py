"""The ``service-resolver`` config entry.

Discovery chains also carry its subsets and its load balancer.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Annotated, Any, ClassVar

from pyconsul.entry_kinds.base import ROUTING_ROLES, Entry
from pyconsul.entry_kinds.proxies import (
    FAILOVER_POLICY,
    ByLocality,
    FailoverPolicy,
    check_prioritization,
)
from pyconsul.types.catalog_keys import Scope, ScopedName
from pyconsul.types.durations import format_duration
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, Trait
from pyconsul.types.intentions import NAMESPACE, WILDCARD
from pyconsul.types.records import Duration, Record
from pyconsul.types.wire_fields import (
    First,
    Nanoseconds,
    Newer,
    Plain,
    Uint32,
    is_zero,
    wire_name,
)

HASH_POLICIES = ("ring_hash", "maglev")
_POLICIES = ("", "random", "round_robin", "least_request", *HASH_POLICIES)
_HASH_FIELDS = ("header", "cookie", "query_parameter")
_SUBSET = re.compile(r"[a-z0-9](?:[a-z0-9-]*[a-z0-9])?")
_SUBSET_LENGTH = 63
"""The maximum length of a DNS label, which a subset name becomes in an SNI."""
_NOT_ROUTING = ("Kind", "Name", "Meta", "Hash", "PrioritizeByLocality")
_Undeclared = Annotated[Any, Trait.NOT_IN_SCHEMA]


class ServiceResolverSubset(Record, frozen=True, kw_only=True):
    """The filter that selects a subset of a service's instances."""

    filter: str = ""
    """A [filter expression](reference/filters.md#instances-with-health) that selects
    the instances.
    """
    only_passing: bool = False
    """Excludes `warning` instances in addition to `critical` instances."""


class Destination(Record, frozen=True, kw_only=True):
    """The service and subset to which a redirect or a failover sends traffic."""

    service: str = ""
    """The target service. The default is the entry's `Name`."""
    service_subset: str = ""
    """The target subset."""

    def resolve(self, service: ScopedName, subset: str) -> tuple[ScopedName, str]:
        """Return the service and subset that receive the traffic of the given ones.

        The subset is not carried over to a different service.
        """
        if self.service in ("", service.name):
            return service, self.service_subset or subset
        return ScopedName(self.service), self.service_subset


class Redirect(Destination, frozen=True, kw_only=True):
    """The destination of all of a service's traffic."""

    namespace: str = ""
    """Leave it empty or `default`, because namespaces are not supported."""
    datacenter: str = ""
    """The target datacenter."""
    partition: Newer[str] = ""
    """Leave it empty or `default`, because admin partitions are not supported."""
    peer: Newer[str] = ""
    """The cluster peer that exports the target service."""
    sameness_group: Newer[str] = ""
    """Sends the traffic to the first member of this sameness group that has a healthy
    instance.
    """


class FailoverTarget(Destination, frozen=True, kw_only=True):
    """One destination that is tried if the earlier ones have no healthy instance."""

    datacenter: str = ""
    """The target datacenter."""
    namespace: Annotated[str, Details(unsupported="namespaces")] = ""
    partition: Annotated[str, Details(unsupported="admin partitions")] = ""
    peer: Newer[str] = ""
    """The cluster peer that exports the target service."""
    sameness_group: _Undeclared = None


class Failover(Destination, frozen=True, kw_only=True):
    """The destinations of a subset's traffic if it has no healthy instance."""

    namespace: str = ""
    """Leave it empty or `default`, because namespaces are not supported."""
    datacenters: list[str] | None = None
    """The datacenters to try, in order."""
    targets: Newer[list[FailoverTarget] | None] = None
    """The targets to try, in order, instead of `Service`, `ServiceSubset` and
    `Datacenters`.
    """
    policy: Annotated[FailoverPolicy | None, FAILOVER_POLICY] = None
    sameness_group: Newer[str] = ""
    """The sameness group whose members are tried in order, instead of `Targets`,
    `Datacenters` and `ServiceSubset`.
    """
    partition: _Undeclared = None
    peer: _Undeclared = None

    def supported_targets(self) -> list[FailoverTarget]:
        """Return the destinations in order, except the unsupported ones.

        They would otherwise be mistaken for local services of the same name.
        """
        if self.targets or self.peer or not is_supported(self):
            return [
                target
                for target in self.targets or ()
                if is_supported(target) and not target.sameness_group
            ]
        service, subset = self.service, self.service_subset
        if self.sameness_group:  # The compiler replaces it with the group's members.
            return [FailoverTarget(service=service, sameness_group=self.sameness_group)]
        return [
            FailoverTarget(service=service, service_subset=subset, datacenter=name)
            for name in self.datacenters or ("",)
        ]


def is_supported(to: Redirect | Failover | FailoverTarget) -> bool:
    """Return whether a redirect or failover stays in the default admin partition.

    Only an entry from a restored snapshot can name another one.
    """
    return not to.partition or to.partition == NAMESPACE


def destination_of(
    to: Redirect | FailoverTarget, service: ScopedName, subset: str
) -> tuple[ScopedName, str]:
    """Like ``Destination.resolve``, but the result can be a service of a peer."""
    if to.peer:
        return ScopedName(to.service or service.name, Scope(to.peer)), ""
    return to.resolve(service, subset)


class RingHashConfig(Record, frozen=True, kw_only=True):
    """The ring size limits of the ``ring_hash`` load balancing policy."""

    minimum_ring_size: Annotated[int, Trait.UNSIGNED] = 0
    """The minimum number of entries in the hash ring."""
    maximum_ring_size: Annotated[int, Trait.UNSIGNED] = 0
    """The maximum number of entries in the hash ring."""


class LeastRequestConfig(Record, frozen=True, kw_only=True):
    """The number of candidate instances that the ``least_request`` policy compares."""

    choice_count: Uint32 = 0
    """The number of instances that the proxy picks at random. The request goes to the
    least busy of them.
    """


class CookieConfig(Record, frozen=True, kw_only=True):
    """The settings of the cookie that a hash policy uses."""

    session: bool = False
    """Generates a session cookie, which has no expiry time."""
    ttl: Nanoseconds = wire_name("TTL", 0)
    """The lifetime of the cookie."""
    path: str = ""
    """The path of the cookie."""


class HashPolicy(Record, frozen=True, kw_only=True):
    """Selects the request attribute that hash-based load balancing uses."""

    field: str = ""
    """`header`, `cookie` or `query_parameter`."""
    field_value: str = ""
    """The name of the header, cookie or parameter."""
    cookie_config: CookieConfig | None = None
    """Makes the proxy generate the cookie if it is missing."""
    source_ip: bool = wire_name("SourceIP", False)
    """Hashes the client's IP address instead of a `Field`."""
    terminal: bool = False
    """Skips the remaining policies if this one produces a hash."""


class LoadBalancer(Record, frozen=True, kw_only=True):
    """The load balancing policy for choosing a service instance."""

    policy: str = ""
    """`round_robin` (the default), `random`, `least_request`, `ring_hash` or `maglev`.
    """
    ring_hash_config: RingHashConfig | None = None
    """Settings for `ring_hash`."""
    least_request_config: LeastRequestConfig | None = None
    """Settings for `least_request`."""
    hash_policies: list[HashPolicy] | None = None
    """The parts of a request that are hashed to choose an instance, for the policies
    `ring_hash` and `maglev`.
    """


class ServiceResolver(Entry, frozen=True, kw_only=True):
    """Selects the instances that receive a service's traffic, with subsets, redirects,
    [failover](how-to/mesh/traffic-management.md#failover) and load balancing.
    """

    KIND = "service-resolver"
    PURPOSE = "subsets, redirects and failover"
    EXAMPLE: ClassVar[Plain] = {
        "DefaultSubset": "v1",
        "Subsets": {
            "v1": {"Filter": "Service.Meta.version == 1"},
            "v2": {"Filter": "Service.Meta.version == 2"},
        },
    }
    WRITE_PERMISSION = "service"
    ROLES = ROUTING_ROLES
    WRITE_ORDER = 2

    connect_timeout: First[Duration] = 0
    """The timeout for a caller's proxy to connect to the service. The default is 5 s.
    """
    request_timeout: First[Newer[Duration]] = 0
    """How long a caller's proxy waits for the service's response. The default is 15 s.
    If a `service-splitter` divides the traffic among several services, the longest of
    their timeouts applies.
    """
    default_subset: str = ""
    """The subset to use when no subset is specified. By default, all instances are
    used.
    """
    subsets: dict[str, ServiceResolverSubset] | None = None
    """Groups of instances, keyed by subset name."""
    redirect: Redirect | None = None
    """Sends all traffic to another service, subset, datacenter or peer."""
    failover: dict[str, Failover] | None = None
    """Where traffic goes if no instance is healthy, keyed by subset name or `*`."""
    load_balancer: LoadBalancer | None = None
    """How proxies [choose an
    instance](how-to/mesh/traffic-management.md#load-balancing).
    """
    prioritize_by_locality: ByLocality = None
    """Whether callers prefer the instances in their own zone and region."""

    @property
    def has_settings(self) -> bool:
        """Whether any field, including an unknown one, might affect routing."""
        stored: Plain = self.stored or {}
        return any(stored[name] for name in stored if name not in _NOT_ROUTING)

    def has_subset(self, subset: str) -> bool:
        """Return whether a subset is defined; the empty name selects all instances."""
        return not subset or subset in (self.subsets or ())

    def failover_targets(self, subset: str) -> list[FailoverTarget]:
        """Return the destinations to which a subset fails over, in order."""
        failovers = self.failover or {}
        failover = failovers.get(subset) or failovers.get(WILDCARD)
        return failover.supported_targets() if failover else []

    def routed_services(self) -> Iterable[str]:
        """Yield the services of the redirect and the failovers.

        Observed: Consul exempts a failover target at a peer, but not a redirect to one.
        """
        if self.redirect:
            yield self.redirect.service
        for failover in (self.failover or {}).values():
            yield failover.service
            yield from (to.service for to in failover.targets or () if not to.peer)

    def referenced_subsets(self) -> Iterable[str]:
        """Return the subsets of the failovers and the redirect."""
        destinations = (*(self.failover or {}).values(), self.redirect)
        return (to.service_subset for to in destinations if to)

    def validate(self) -> None:
        """Validate the subsets, destinations, timeouts and load balancer."""
        super().validate()
        check_prioritization(self.prioritize_by_locality)
        for subset in self.subsets or ():
            _check_subset_name(subset)
        if not self.has_subset(default := self.default_subset):
            raise ConsulError(f'DefaultSubset "{default}" is not a valid subset')
        if self.redirect:
            self._check_redirect(self.redirect)
        for subset, failover in (self.failover or {}).items():
            self._check_failover(subset, failover)
        timeouts = {"Connect": self.connect_timeout, "Request": self.request_timeout}
        for name, timeout in timeouts.items():
            if timeout < 0:
                text = format_duration(timeout)
                raise ConsulError(f"Bad {name}Timeout '{text}', must be >= 0")
        if self.load_balancer:
            _check_load_balancer(self.load_balancer)

    def _check_redirect(self, redirect: Redirect) -> None:
        if self.failover:
            raise ConsulError("Redirect and Failover cannot both be set")
        if is_zero(redirect):
            raise ConsulError("Redirect is empty")
        if not redirect.service and (redirect.service_subset or redirect.namespace):
            field = "ServiceSubset" if redirect.service_subset else "Namespace"
            raise ConsulError(f"Redirect.{field} defined without Redirect.Service")
        if field := _conflict_with_peer(redirect):
            raise ConsulError(f"Redirect.Peer cannot be set with Redirect.{field}")
        for field, value in (
            ("ServiceSubset", redirect.service_subset),
            ("Datacenter", redirect.datacenter),
            ("Peer", redirect.peer),
        ):
            if value and redirect.sameness_group:
                raise ConsulError(
                    f"Redirect.SamenessGroup cannot be set with Redirect.{field}"
                )
        if redirect.peer and not redirect.service:
            raise ConsulError("Redirect.Peer defined without Redirect.Service")
        self._check_own_subset("Redirect", redirect)

    def _check_failover(self, subset: str, failover: Failover) -> None:
        where = f'Bad Failover["{subset}"]'
        if subset != WILDCARD and subset not in (self.subsets or ()):
            raise ConsulError(f"{where}: not a valid subset subset")
        if is_zero(failover):
            raise ConsulError(
                f"{where} one of Service, ServiceSubset, Namespace, or Datacenters is"
                " required"
            )
        self._check_own_subset(where, failover)
        if "" in (failover.datacenters or ()):
            raise ConsulError(f"{where}.Datacenters: found empty datacenter")
        for field, value in (
            ("Service", failover.service),
            ("ServiceSubset", failover.service_subset),
            ("Datacenters", failover.datacenters),
        ):
            if value and failover.targets:
                raise ConsulError(f"{where}: Targets cannot be set with {field}")
        for field, value in (
            ("ServiceSubset", failover.service_subset),
            ("Datacenters", failover.datacenters),
            ("Targets", failover.targets),
        ):
            if value and failover.sameness_group:
                raise ConsulError(f"{where}: SamenessGroup cannot be set with {field}")
        for at, target in enumerate(failover.targets or ()):
            if is_zero(target):
                raise ConsulError(
                    f"{where}.Targets[{at}]: one of Service, ServiceSubset or"
                    " Datacenter is required"
                )
            if field := _conflict_with_peer(target):
                raise ConsulError(
                    f"{where}.Targets[{at}]: Peer cannot be set with {field}"
                )
            self._check_own_subset(f"{where}.Targets[{at}]", target)

    def _check_own_subset(self, where: str, to: Destination) -> None:
        if to.service in ("", self.name) and not self.has_subset(to.service_subset):
            raise ConsulError(
                f'{where}.ServiceSubset "{to.service_subset}" is not a valid subset of'
                f' "{to.service}"'
            )


def _conflict_with_peer(to: Redirect | FailoverTarget) -> str:
    """Return the name of a field that is set but cannot be combined with ``Peer``."""
    if not to.peer:
        return ""
    return "ServiceSubset" if to.service_subset else to.datacenter and "Datacenter"


def _check_subset_name(subset: str) -> None:
    invalid = f'Subset "{subset}" is invalid'
    if not subset:
        raise ConsulError("Subset defined with empty name")
    if len(subset) > _SUBSET_LENGTH:
        raise ConsulError(f"{invalid}: must be non-empty and 63 characters or fewer")
    if _SUBSET.fullmatch(subset) is None:
        raise ConsulError(
            f"{invalid}: must be 63 characters or fewer, begin or end with lower case"
            " alphanumeric characters, and contain lower case alphanumeric characters"
            " or '-' in between"
        )


def _check_load_balancer(balancer: LoadBalancer) -> None:
    policy = balancer.policy
    if policy not in _POLICIES:
        raise ConsulError(f'Bad LoadBalancer policy: "{policy}" is not supported')
    for field, config, needed_policy in (
        ("RingHashConfig", balancer.ring_hash_config, "ring_hash"),
        ("LeastRequestConfig", balancer.least_request_config, "least_request"),
    ):
        if config and policy != needed_policy:
            raise ConsulError(
                f"Bad LoadBalancer configuration. {field} specified for incompatible"
                f' load balancing policy "{policy}"'
            )
    if balancer.hash_policies and policy not in HASH_POLICIES:
        raise ConsulError(
            "Bad LoadBalancer configuration: HashPolicies specified for"
            f' non-hash-based Policy: "{policy}"'
        )
    for at, hash_policy in enumerate(balancer.hash_policies or ()):
        if problem := _hash_problem(hash_policy):
            raise ConsulError(f"Bad LoadBalancer HashPolicy[{at}]: {problem}")


def _hash_problem(policy: HashPolicy) -> str:
    field, value, cookie = policy.field, policy.field_value, policy.cookie_config
    if field and field not in _HASH_FIELDS:
        return f'"{field}" is not a supported field'
    if policy.source_ip and field:
        return f'A single hash policy cannot hash both a source address and a "{field}"'
    if policy.source_ip and value:
        return "A FieldValue cannot be specified when hashing SourceIP"
    if field and not value:
        return f'Field "{field}" was specified without a FieldValue'
    if value and not field:
        return "FieldValue requires a Field to apply to"
    if cookie is None:
        return ""
    if field != "cookie":
        return f'cookie_config provided for "{field}"'
    if cookie.session and cookie.ttl:
        return "a session cookie cannot have an associated TTL"
    return ""
