"""The ``service-router`` config entry. Discovery chains also carry its routes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, ClassVar

from pyconsul.entry_kinds.base import ROUTING_ROLES, Entry
from pyconsul.entry_kinds.http import (
    HTTPHeaderModifiers,
    PathMatch,
    ServiceRouteHTTPMatchHeader,
    check_methods,
    check_modifiers,
    check_retry_conditions,
    count_set,
    upper_case,
)
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Trait
from pyconsul.types.records import Duration, Record
from pyconsul.types.wire_fields import Newer, Plain, Shown, Uint32, wire_name


class ServiceRouteHTTPMatchQueryParam(Record, frozen=True, kw_only=True):
    """A route's match condition on one query parameter."""

    name: Shown[str] = ""
    """The name of the parameter."""
    present: bool = False
    """Matches any value."""
    exact: str = ""
    """The value must equal this string."""
    regex: str = ""
    """The value must match this regular expression."""


class ServiceRouteHTTPMatch(PathMatch, frozen=True, kw_only=True):
    """Matches HTTP requests by path, headers, query parameters and method."""

    case_insensitive: Newer[bool] = False
    """Ignores case in the path."""
    header: list[ServiceRouteHTTPMatchHeader] | None = None
    """Conditions on headers, all of which must match. Each condition has a header
    `Name` and one test, such as `Exact` or `Prefix`.
    """
    query_param: list[ServiceRouteHTTPMatchQueryParam] | None = None
    """Conditions on query parameters, all of which must match."""
    methods: list[str] | None = None
    """The request must use one of these HTTP methods."""


class ServiceRouteMatch(Record, frozen=True, kw_only=True):
    """The criteria that select the requests for a route."""

    http: ServiceRouteHTTPMatch | None = wire_name("HTTP", None)
    """Conditions on the request, all of which must match."""


class ServiceRouteDestination(Record, frozen=True, kw_only=True):
    """A route's destination service, with its rewrite, timeout and retry settings."""

    request_timeout: Duration = 0
    """Overrides the resolver's timeout for this route. A negative value means no limit.
    """
    service: str = ""
    """The destination service. The default is the entry's `Name`."""
    service_subset: str = ""
    """The name of a subset that the destination's `service-resolver` entry defines."""
    namespace: str = ""
    """Leave it empty or `default`, because namespaces are not supported."""
    prefix_rewrite: str = ""
    """The string that replaces the part of the path that `PathPrefix` or `PathExact`
    matched.
    """
    num_retries: Uint32 = 0
    """The maximum number of retries for one request."""
    retry_on_connect_failure: bool = False
    """Retries if the connection fails."""
    retry_on_status_codes: Annotated[list[int] | None, Trait.UINT32] = None
    """Retries on these HTTP status codes."""
    idle_timeout: Newer[Duration] = 0
    """The time after which a request ends if no data flows. The default is 5 min, and a
    negative value means no limit.
    """
    retry_on: Newer[list[str] | None] = None
    """Retries on these Envoy conditions: `5xx`, `gateway-error`, `reset`,
    `reset-before-request`, `connect-failure`, `envoy-ratelimited`, `retriable-4xx`,
    `refused-stream`, and for gRPC `cancelled`, `deadline-exceeded`, `internal`,
    `resource-exhausted`, `unavailable`.
    """
    request_headers: Newer[HTTPHeaderModifiers | None] = None
    """[Header modifications](reference/config-entries.md#header-modification) for HTTP
    requests.
    """
    response_headers: Newer[HTTPHeaderModifiers | None] = None
    """Header modifications for HTTP responses."""
    partition: Newer[str] = ""
    """Leave it empty or `default`, because admin partitions are not supported."""


class ServiceRoute(Record, frozen=True, kw_only=True):
    """One route of a ``service-router`` config entry."""

    match: ServiceRouteMatch | None = None
    """The condition that a request must meet. A route without `Match` matches every
    request.
    """
    destination: ServiceRouteDestination | None = None
    """Where and how to send the request."""

    @property
    def http(self) -> ServiceRouteHTTPMatch | None:
        """The route's conditions, or ``None`` if it matches every request."""
        return self.match.http if self.match else None


class ServiceRouter(Entry, frozen=True, kw_only=True):
    """[Routes HTTP requests](how-to/mesh/traffic-management.md#request-routing) by
    path, header, query parameter or method.
    """

    KIND = "service-router"
    PURPOSE = "routing by path, method or header"
    EXAMPLE: ClassVar[Plain] = {
        "Routes": [
            {
                "Match": {"HTTP": {"PathPrefix": "/v2/"}},
                "Destination": {"Service": "another"},
            }
        ]
    }
    WRITE_PERMISSION = "service"
    ROLES = ROUTING_ROLES
    WRITE_ORDER = 4

    routes: Shown[list[ServiceRoute] | None] = None
    """The routes. The first match applies."""

    def validate(self) -> None:
        """Validate each route's conditions and destination."""
        super().validate()
        for at, route in enumerate(self.routes or ()):
            match = route.http or ServiceRouteHTTPMatch()
            _check_match(f"Route[{at}]", match)
            if route.destination:
                _check_destination(f"Route[{at}]", route.destination, match)

    def normalize(self) -> None:
        """Store the methods in upper case."""
        for at, route in enumerate(self.routes or ()):
            if route.http and route.http.methods:
                match = self.stored["Routes"][at]["Match"]["HTTP"]
                match["Methods"] = upper_case(route.http.methods)

    def routed_services(self) -> Iterable[str]:
        """Return the services of the routes' destinations."""
        destinations = (route.destination for route in self.routes or ())
        return (to.service for to in destinations if to)

    def referenced_subsets(self) -> Iterable[str]:
        """Return the subsets of the routes' destinations."""
        destinations = (route.destination for route in self.routes or ())
        return (to.service_subset for to in destinations if to)


def _check_match(route: str, match: ServiceRouteHTTPMatch) -> None:
    match.check_leading_slash(f"{route} ")
    match.check_single_path(route)
    for at, header in enumerate(match.header or ()):
        header.validate(f"{route} Header[{at}]")
    for at, parameter in enumerate(match.query_param or ()):
        where = f"{route} QueryParam[{at}]"
        if not parameter.name:
            raise ConsulError(f"{where} missing required Name field")
        if count_set(parameter.present, parameter.exact, parameter.regex) != 1:
            raise ConsulError(
                f"{where} should only contain one of Present, Exact, or Regex"
            )
    check_methods(f"{route} ", match.methods)


def _check_destination(
    route: str, destination: ServiceRouteDestination, match: PathMatch
) -> None:
    if destination.prefix_rewrite and not (match.path_exact or match.path_prefix):
        raise ConsulError(
            f"{route} cannot make use of PrefixRewrite without configuring"
            " either PathExact or PathPrefix"
        )
    where = f"{route} Destination."
    check_retry_conditions(where, destination.retry_on)
    check_modifiers(where, destination.request_headers, destination.response_headers)
