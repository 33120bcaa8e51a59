"""``builtin/ext-authz`` asks an authorizer about each request or connection."""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus

from pyconsul.entry_kinds.malformed import as_map
from pyconsul.lib.regex_check import pattern_problem
from pyconsul.mesh.envoy.extensions.arguments import check_choice
from pyconsul.mesh.envoy.extensions.base import (
    API_GATEWAY,
    DIRECTIONS,
    INBOUND,
    SIDECAR,
    Callout,
    Extension,
    Site,
    http_filters,
    insert_last,
)
from pyconsul.mesh.envoy.extensions.callouts import (
    GrpcService,
    Header,
    Target,
    check_headers,
    headers,
)
from pyconsul.mesh.envoy.inputs import Plain
from pyconsul.mesh.envoy.listeners import typed_filter
from pyconsul.mesh.envoy.settings import seconds
from pyconsul.types.durations import SECOND
from pyconsul.types.records import Duration, Record

_RELATIVE = ("BeforeFirstMatch", "AfterFirstMatch", "BeforeLastMatch", "AfterLastMatch")
_STATUSES = frozenset(status.value for status in HTTPStatus if status >= 400) - {
    *(418, 425, 451)  # Envoy's enumeration lacks these.
}


class HeaderMatcher(Record, frozen=True, kw_only=True):
    """Selects headers by name."""

    exact: str = ""
    prefix: str = ""
    suffix: str = ""
    contains: str = ""
    safe_regex: str = ""
    ignore_case: bool = False

    @property
    def tests(self) -> Plain:
        """The conditions that are set, as Envoy's fields."""
        tests = {
            "exact": self.exact,
            "prefix": self.prefix,
            "suffix": self.suffix,
            "contains": self.contains,
            "safe_regex": self.safe_regex and {"regex": self.safe_regex},
        }
        return {name: test for name, test in tests.items() if test}


_Matchers = list[HeaderMatcher] | None


class AuthorizationRequest(Record, frozen=True, kw_only=True):
    """The headers that an HTTP authorizer receives."""

    allowed_headers: _Matchers = None
    headers_to_add: list[Header] | None = None


class AuthorizationResponse(Record, frozen=True, kw_only=True):
    """Where the headers of an HTTP authorizer's response go."""

    allowed_upstream_headers: _Matchers = None
    allowed_upstream_headers_to_append: _Matchers = None
    allowed_client_headers: _Matchers = None
    allowed_client_headers_on_success: _Matchers = None
    dynamic_metadata_from_headers: _Matchers = None


class HttpService(Record, frozen=True, kw_only=True):
    """An HTTP authorizer."""

    target: Target = Target()
    path_prefix: str = ""
    authorization_request: AuthorizationRequest = AuthorizationRequest()
    authorization_response: AuthorizationResponse = AuthorizationResponse()

    def validate(self, where: str) -> None:
        """Validate the address and the headers."""
        self.target.validate(f"{where}.Target")
        request = self.authorization_request
        added = f"{where}.AuthorizationRequest.HeadersToAdd"
        check_headers(added, request.headers_to_add)
        for matchers in (request.allowed_headers, *self._response().values()):
            for matcher in matchers or ():
                if len(matcher.tests) != 1:
                    raise ValueError(
                        f"{where}: a header matcher needs exactly one of Exact, "
                        "Prefix, Suffix, Contains and SafeRegex"
                    )
                if problem := pattern_problem(matcher.safe_regex):
                    raise ValueError(f"{where}: SafeRegex: {problem}")

    def _response(self) -> dict[str, _Matchers]:
        response = self.authorization_response
        return {name: getattr(response, name) for name in response.__struct_fields__}

    def fields(self, cluster: str, timeout: int) -> Plain:
        """Return the filter's fields; ``timeout`` is the default."""
        request, target = self.authorization_request, self.target
        server = {
            "uri": f"http://{target.uri or target.service.name}",
            "cluster": cluster,
            "timeout": seconds(target.timeout or timeout),
        }
        service = {
            "server_uri": server,
            "path_prefix": self.path_prefix,
            "authorization_request": {
                "headers_to_add": headers(request.headers_to_add)
            },
            "authorization_response": _patterns(self._response()),
        }
        allowed = _patterns({"allowed_headers": request.allowed_headers})
        return {"http_service": service, **allowed}


def _patterns(lists: dict[str, _Matchers]) -> Plain:
    return {
        name: {
            "patterns": [
                item.tests | {"ignore_case": item.ignore_case} for item in matchers
            ]
        }
        for name, matchers in lists.items()
        if matchers
    }


class RequestBody(Record, frozen=True, kw_only=True):
    """How much of a request's body the authorizer receives."""

    max_request_bytes: int = 0
    allow_partial_message: bool = False
    pack_as_bytes: bool = False


class Config(Record, frozen=True, kw_only=True):
    """The authorizer, and the settings of the filter."""

    grpc_service: GrpcService | None = None
    http_service: HttpService | None = None
    timeout: Duration = 0
    stat_prefix: str = ""
    status_on_error: int = 0
    clear_route_cache: bool = False
    include_peer_certificate: bool = False
    bootstrap_metadata_labels_key: str = ""
    metadata_context_namespaces: list[str] | None = None
    with_request_body: RequestBody | None = None


class InsertOptions(Record, frozen=True, kw_only=True):
    """The position of the filter."""

    location: str = ""
    filter_name: str = ""

    def insert(self, filters: list[Plain], added: Plain) -> None:
        """Insert a filter; the one that forwards the traffic always stays last."""
        if self.location == "First":
            filters.insert(0, added)
        elif self.location in _RELATIVE:
            names = (as_map(item).get("name") for item in filters)
            found = [at for at, name in enumerate(names) if name == self.filter_name]
            if not found:
                raise ValueError(f"the listener has no filter {self.filter_name}")
            at = found[0 if "First" in self.location else -1]
            at += self.location.startswith("After")
            filters.insert(min(at, len(filters) - 1), added)
        else:
            insert_last(filters, added)


class ExtAuthz(Extension, frozen=True, kw_only=True):
    """The arguments of ``builtin/ext-authz``."""

    PROXY_TYPES = (SIDECAR, API_GATEWAY)

    listener_type: str = ""
    insert_options: InsertOptions = InsertOptions()
    config: Config = Config()

    def validate(self) -> None:
        """Validate the authorizer and the position of the filter."""
        config, position = self.config, self.insert_options
        check_choice("ListenerType", self.listener_type, "", *DIRECTIONS)
        locations = ("", "First", "Last", *_RELATIVE)
        check_choice("InsertOptions.Location", position.location, *locations)
        if position.location in _RELATIVE and not position.filter_name:
            raise ValueError("InsertOptions.FilterName is required for this Location")
        if bool(config.grpc_service) == bool(config.http_service):
            raise ValueError("Config needs either GrpcService or HttpService")
        if config.grpc_service:
            config.grpc_service.validate("Config.GrpcService")
        if config.http_service:
            config.http_service.validate("Config.HttpService")
        if config.status_on_error and config.status_on_error not in _STATUSES:
            raise ValueError("Config.StatusOnError must be an HTTP error status")
        if config.with_request_body and not config.with_request_body.max_request_bytes:
            raise ValueError("Config.WithRequestBody.MaxRequestBytes is required")

    @property
    def directions(self) -> tuple[str, ...]:
        """The direction of the listeners."""
        return (self.listener_type or INBOUND,)

    @property
    def needs_http(self) -> bool:
        """Whether the authorizer uses HTTP, which Envoy's network filter lacks."""
        return self.config.http_service is not None

    def callouts(self) -> Iterator[Callout]:
        """Yield the authorizer."""
        if server := self.config.grpc_service or self.config.http_service:
            yield server.target.callout("local_ext_authz", is_grpc=not self.needs_http)

    def patch_chain(self, filters: list[Plain], site: Site) -> None:
        """Add the HTTP filter, or the network filter to a TCP chain."""
        config, cluster = self.config, site.cluster(next(self.callouts()))
        timeout = config.timeout or SECOND
        fields: Plain = {
            "stat_prefix": config.stat_prefix or "response",
            "transport_api_version": "V3",
            "failure_mode_allow": not site.is_required,
            "include_peer_certificate": config.include_peer_certificate,
            "bootstrap_metadata_labels_key": config.bootstrap_metadata_labels_key,
        }
        if config.grpc_service:
            fields["grpc_service"] = config.grpc_service.message(cluster, timeout)
        if config.http_service:
            fields |= config.http_service.fields(cluster, timeout)
        layer = "network"
        if (listed := http_filters(filters)) is not None:
            layer, filters = "http", listed
            fields |= self._http_fields()
        elif self.needs_http:
            raise ValueError("an HttpService needs an HTTP-based protocol")
        name = f"envoy.filters.{layer}.ext_authz"
        added = typed_filter(name, f"{layer}.ext_authz.v3.ExtAuthz", **fields)
        self.insert_options.insert(filters, added)

    def _http_fields(self) -> Plain:
        config = self.config
        namespaces = [*(config.metadata_context_namespaces or ()), "consul"]
        fields: Plain = {
            "clear_route_cache": config.clear_route_cache,
            "metadata_context_namespaces": namespaces,
            "status_on_error": {"code": config.status_on_error or 403},
        }
        if body := config.with_request_body:
            fields["with_request_body"] = {
                "max_request_bytes": body.max_request_bytes,
                "allow_partial_message": body.allow_partial_message,
                "pack_as_bytes": body.pack_as_bytes,
            }
        return fields
