"""The ``http-route`` config entry."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Annotated, ClassVar

from pyconsul.entry_kinds.attachments import Route, check_hostname
from pyconsul.entry_kinds.gateway_policies import (
    NO_TOKEN,
    Backend,
    GatewayJWT,
    accepted_tokens,
)
from pyconsul.entry_kinds.http import (
    METHODS,
    HTTPHeaderModifiers,
    check_modifiers,
    check_retry_conditions,
)
from pyconsul.entry_kinds.malformed import maps_in
from pyconsul.entry_kinds.service_intentions import check_jwt
from pyconsul.lib.regex_check import pattern_problem
from pyconsul.types.errors import ConsulError
from pyconsul.types.field_table import Details, FieldFeature, Trait
from pyconsul.types.records import Record
from pyconsul.types.wire_fields import (
    First,
    Nanoseconds,
    Plain,
    Shown,
    Uint32,
    is_zero,
    wire_name,
)

_HEADER_MATCHES = ("present", "exact", "prefix", "suffix", "regex")
_QUERY_MATCHES = ("present", "exact", "regex")
_PATH_MATCHES = ("exact", "prefix", "regex")
_NOT_IN_NAMES = frozenset("\0\r\n")
_INVERT = Details(feature=FieldFeature("Invert", level=5, consul_since=(2, 1)))


class HTTPPathMatch(Record, frozen=True, kw_only=True):
    """A condition on the path."""

    match: Shown[str] = ""
    """`exact`, `prefix` or `regex`."""
    value: Shown[str] = ""
    """The path, the regular expression, or a prefix of whole path segments."""


class HTTPHeaderMatch(Record, frozen=True, kw_only=True):
    """A condition on one header."""

    match: Shown[str] = ""
    """`exact`, `prefix`, `suffix`, `regex` or `present`."""
    name: Shown[str] = ""
    """The name of the header."""
    value: Shown[str] = ""
    """The string or regular expression."""
    invert: Annotated[bool, _INVERT] = False
    """Negates the condition, so that a request without the header also matches."""


class HTTPQueryMatch(Record, frozen=True, kw_only=True):
    """A condition on one query parameter."""

    match: Shown[str] = ""
    """`exact`, `regex` or `present`."""
    name: Shown[str] = ""
    """The name of the parameter."""
    value: Shown[str] = ""
    """The string or regular expression."""


class HTTPMatch(Record, frozen=True, kw_only=True):
    """Conditions on a request, all of which must match."""

    headers: Shown[list[HTTPHeaderMatch] | None] = None
    """Conditions on headers."""
    method: Shown[str] = ""
    """The HTTP method."""
    path: Shown[HTTPPathMatch] = HTTPPathMatch()
    """The condition on the path. The default is the prefix `/`."""
    query: Shown[list[HTTPQueryMatch] | None] = None
    """Conditions on query parameters."""

    def patterns(self) -> list[str]:
        """Return the regular expressions of the conditions."""
        tests = (self.path, *(self.headers or ()), *(self.query or ()))
        return [test.value for test in tests if test.match == "regex"]


class HTTPHeaderFilter(Record, frozen=True, kw_only=True):
    """Modifications of headers."""

    add: Shown[dict[str, str] | None] = None
    """Headers to add to the existing values."""
    remove: Shown[list[str] | None] = None
    """The names of headers to remove."""
    set: Shown[dict[str, str] | None] = None
    """Headers that replace the existing values."""

    @property
    def modifiers(self) -> HTTPHeaderModifiers:
        """The same modifications, as a ``service-router`` declares them."""
        return HTTPHeaderModifiers(add=self.add, set=self.set, remove=self.remove)


class URLRewrite(Record, frozen=True, kw_only=True):
    """A change of the path."""

    path: Shown[str] = ""
    """[Replaces](how-to/mesh/api-gateway.md#routing) the part of the path that matched.
    """


class RetryFilter(Record, frozen=True, kw_only=True):
    """When the gateway repeats a request."""

    num_retries: Shown[Uint32] = 0
    """The maximum number of retries for one request."""
    retry_on: Shown[list[str] | None] = None
    """The same Envoy conditions as in a `service-router`."""
    retry_on_status_codes: Shown[Annotated[list[int] | None, Trait.UINT32]] = None
    """Retries on these HTTP status codes."""
    retry_on_connect_failure: Shown[bool] = False
    """Retries if the connection fails."""


class TimeoutFilter(Record, frozen=True, kw_only=True):
    """The time limits of a request."""

    request_timeout: Shown[Nanoseconds] = 0
    """The limit for the whole request. The default is 15 s."""
    idle_timeout: Shown[Nanoseconds] = 0
    """The time after which a request ends if no data flows. The default is 5 min."""


class HTTPFilters(Record, frozen=True, kw_only=True):
    """How the gateway changes and sends a request."""

    headers: Shown[list[HTTPHeaderFilter] | None] = None
    """[Header modifications](reference/config-entries.md#header-modification)."""
    url_rewrite: Shown[URLRewrite | None] = wire_name("URLRewrite", None)
    """Rewrites the path."""
    retry_filter: Shown[Annotated[RetryFilter | None, Trait.NEWER]] = None
    """Retries failed requests."""
    timeout_filter: Shown[Annotated[TimeoutFilter | None, Trait.NEWER]] = None
    """Sets timeouts. A negative value means no limit."""
    jwt: Shown[GatewayJWT] = wire_name("JWT", None)
    """The [JWT](how-to/mesh/api-gateway.md#require-a-jwt) that requests must have."""


class HTTPResponseFilters(Record, frozen=True, kw_only=True):
    """How the gateway changes a response."""

    headers: Shown[list[HTTPHeaderFilter] | None] = None
    """Header modifications."""


_ResponseFilters = Shown[Annotated[HTTPResponseFilters, Trait.NEWER]]


class HTTPService(Backend, frozen=True, kw_only=True):
    """A destination of a rule."""

    name: First[Shown[str]] = ""
    """The name of a service with the protocol `http`, `http2` or `grpc`."""
    weight: First[Shown[int]] = 0
    """The service's relative share of the requests, by default 1. With 0, it gets none
    if another service of the rule sets a positive weight, but
    [Go clients differ](reference/differences.md).
    """
    filters: First[Shown[HTTPFilters]] = HTTPFilters()
    """Filters for this service. If the rule has several services, only `Headers` can be
    set.
    """
    response_filters: First[_ResponseFilters] = HTTPResponseFilters()
    """Changes the responses of this service."""


class HTTPRouteRule(Record, frozen=True, kw_only=True):
    """Selects requests and their destination."""

    filters: Shown[HTTPFilters] = HTTPFilters()
    """Changes the requests."""
    response_filters: _ResponseFilters = HTTPResponseFilters()
    """Changes the responses."""
    matches: Shown[list[HTTPMatch] | None] = None
    """The rule applies if any item matches, or if there is none."""
    services: Shown[list[HTTPService] | None] = None
    """The destinations. A rule without one responds with status 500."""

    def weighted_services(self) -> list[HTTPService]:
        """Return the services that get requests."""
        services = self.services or []
        if any(service.weight > 0 for service in services):
            return [service for service in services if service.weight]
        return services

    def jwt_levels(self) -> list[Plain | None]:
        """Return the ``JWT`` blocks of the rule and its service, the service's last."""
        own = [service.filters.jwt for service in self.services or ()]
        if len(own) > 1 and not all(map(is_zero, own)):
            own = [NO_TOKEN]  # Envoy selects a service after it has checked the token.
        return [self.filters.jwt, *own]


class HTTPRoute(Route, frozen=True, kw_only=True):
    """Routes the requests of an [API gateway](how-to/mesh/api-gateway.md)'s HTTP
    listeners to services.
    """

    KIND = "http-route"
    PURPOSE = "HTTP requests through an API gateway"
    EXAMPLE: ClassVar[Plain] = {
        "Parents": [{"Name": "edge"}],
        "Rules": [{"Services": [{"Name": "web"}]}],
    }
    STRICTEST: ClassVar[Plain] = {
        "Rules.Filters.JWT": NO_TOKEN,
        "Rules.Services.Filters.JWT": NO_TOKEN,
    }

    rules: Shown[list[HTTPRouteRule] | None] = None
    """The rules. The [most specific match](how-to/mesh/api-gateway.md#routing) applies.
    """
    hostnames: Shown[list[str] | None] = None
    """The `Host` headers that select the route, without wildcards. The default is the
    listener's `Hostname`, or any host.
    """

    def backends(self) -> Iterator[tuple[str, Backend]]:
        """Yield the services of all rules."""
        for rule in self.rules or ():
            yield from ((service.name, service) for service in rule.services or ())

    def has_zero_weight(self) -> bool:
        """Return whether a service gets no requests because of its weight."""
        return any(
            len(rule.weighted_services()) < len(rule.services or ())
            for rule in self.rules or ()
        )

    @classmethod
    def fill_omitted(cls, fields: Plain) -> None:
        """Give an omitted weight the value 1 where 0 would mean no requests."""
        for rule in maps_in(fields.get("Rules")):
            services = [*maps_in(rule.get("Services"))]
            if _has_positive_weight(services):
                for service in services:
                    service.setdefault("Weight", 1)

    def jwt_providers(self) -> list[str]:
        """Return the names of the JWT providers in the route's filters."""
        return [
            provider.name
            for rule in self.rules or ()
            for provider in accepted_tokens(rule.jwt_levels())
        ]

    def validate(self) -> None:
        """Validate the host names, and each rule's matches and filters."""
        for host in self.hostnames or ():
            check_hostname(host, allows_wildcard=False)
        super().validate()
        for at, rule in enumerate(self.rules or ()):
            _check_rule(f"Rule[{at}], ", rule)
        certificates = {
            backend.certificate
            for _, backend in self.backends()
            if backend.certificate.cert_resource
        }
        if certificates and not self.hostnames:
            raise ConsulError("a route with TLS.SDS in a service needs Hostnames")
        if len(certificates) > 1:
            raise ConsulError(
                "the services of a route must have the same TLS.SDS, because the host "
                "name selects the certificate; use one route for each certificate"
            )

    def normalize(self) -> None:
        """Fill in the default path and weight, and store methods in upper case."""
        super().normalize()
        for rule in self.stored["Rules"] or ():
            for match in rule["Matches"] or ():
                match["Method"] = match["Method"].upper()
                if not match["Path"]["Match"]:
                    match["Path"] = {"Match": "prefix", "Value": "/"}
            keeps_zero = _has_positive_weight(rule["Services"] or [])
            for service in rule["Services"] or ():
                if service["Weight"] or not keeps_zero:
                    service["Weight"] = max(service["Weight"], 1)

    def raise_zero_weights(self) -> None:
        """Change each weight of 0 in ``stored`` to 1."""
        for rule in self.stored["Rules"] or ():
            for service in rule["Services"] or ():
                service["Weight"] = service["Weight"] or 1


def _has_positive_weight(services: list[Plain]) -> bool:
    weights = (service.get("Weight") for service in services)
    return any(isinstance(weight, int) and weight > 0 for weight in weights)


def _check_rule(where: str, rule: HTTPRouteRule) -> None:
    _check_filters(where, rule)
    for at, match in enumerate(rule.matches or ()):
        _check_match(f"{where}Match[{at}], ", match)
    services = rule.services or []
    for at, service in enumerate(services):
        _check_filters(f"{where}Service[{at}], ", service)
        service.validate(f"{where}Service[{at}], ")
        own = service.filters
        for_all = own.url_rewrite, own.retry_filter, own.timeout_filter, own.jwt
        if len(services) > 1 and not all(map(is_zero, for_all)):
            raise ConsulError(
                f"{where}Service[{at}], URLRewrite, RetryFilter, TimeoutFilter and JWT "
                "apply to all services of a rule; move them to the rule's Filters"
            )


def _check_filters(where: str, holder: HTTPRouteRule | HTTPService) -> None:
    filters = holder.filters
    check_jwt(f"{where}JWT", filters.jwt)
    for changes in filters.headers or ():
        check_modifiers(where, changes.modifiers, None)
    for changes in holder.response_filters.headers or ():
        check_modifiers(where, None, changes.modifiers)
    if filters.retry_filter:
        check_retry_conditions(f"{where}RetryFilter.", filters.retry_filter.retry_on)
    if filters.url_rewrite and _NOT_IN_NAMES & set(filters.url_rewrite.path):
        raise ConsulError(f"{where}URLRewrite.Path must not have control characters")


def _check_match(where: str, match: HTTPMatch) -> None:
    if match.method and match.method.upper() not in METHODS:
        raise ConsulError(
            f'{where}Method contains an invalid method "{match.method.upper()}"'
        )
    if not is_zero(path := match.path):
        _check_test(f"{where}Path, ", path, _PATH_MATCHES)
        if path.match != "regex" and not path.value.startswith("/"):
            raise ConsulError(
                f"{where}Path, {path.match} type match doesn't start with '/': "
                f'"{path.value}"'
            )
    for field, tests, choices in (
        ("Headers", match.headers, _HEADER_MATCHES),
        ("Query", match.query, _QUERY_MATCHES),
    ):
        for at, test in enumerate(tests or ()):
            place = f"{where}{field}[{at}], "
            if not test.name:
                raise ConsulError(f"{place}missing required Name field")
            if _NOT_IN_NAMES & set(test.name):
                raise ConsulError(f"{place}Name must not have control characters")
            _check_test(place, test, choices)


def _check_test(
    where: str,
    test: HTTPPathMatch | HTTPHeaderMatch | HTTPQueryMatch,
    choices: tuple[str, ...],
) -> None:
    if test.match not in choices:
        listed = f"{', '.join(choices[:-1])}, or {choices[-1]}"
        raise ConsulError(f"{where}match type should be one of {listed}")
    if test.match == "regex" and (problem := pattern_problem(test.value)):
        raise ConsulError(f"{where}Value: {problem}")
