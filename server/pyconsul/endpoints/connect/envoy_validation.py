"""Validate the config entry fields that are passed to Envoy.

Envoy rejects a whole listener, cluster or route table if one value is invalid, so such
values must not be stored. In each function, ``where`` is the path of the struct that
holds the fields, with a trailing dot. The functions raise ``ConsulError``.
"""

from __future__ import annotations

import re

from pyconsul.mesh.envoy.settings import EXACT_BALANCE, UINT32_MAX
from pyconsul.mesh.tls_parameters import tls_problem
from pyconsul.types.config_entries import Plain
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import PERMISSIVE
from pyconsul.types.service_validation import access_logs_problem

HEADER_FIELDS = ("RequestHeaders", "ResponseHeaders")
_MTLS_MODES = ("strict", PERMISSIVE)
_RETRY_CONDITIONS = (
    *("5xx", "gateway-error", "reset", "reset-before-request", "connect-failure"),
    *("envoy-ratelimited", "retriable-4xx", "refused-stream", "cancelled"),
    *("deadline-exceeded", "internal", "resource-exhausted", "unavailable"),
)
_HEADER_NAME = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
_VARIABLE = re.compile(r"%%|%[A-Z0-9_]+(?:\([^)]*\))?(?::[0-9]+)?%")
"""Matches an Envoy variable in a header value, or an escaped percent sign."""
_CONTROL = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")
_HEADER_BYTES_MAX = 16384
_HEADERS_MAX = 500
"""The most headers in ``Add`` or in ``Set``. Envoy allows 1000 in total."""
_PERCENT = 100


def check_service_defaults(fields: Plain) -> None:
    """Validate the proxy settings in a ``service-defaults`` entry."""
    _check_choice("", fields, "MutualTLSMode", _MTLS_MODES)
    _check_choice("", fields, "BalanceInboundConnections", (EXACT_BALANCE,))
    for name in (
        "MaxInboundConnections",
        "LocalConnectTimeoutMs",
        "LocalRequestTimeoutMs",
    ):
        _check_range("", fields, name, UINT32_MAX)
    config: Plain = fields["UpstreamConfig"] or {}
    overrides: list[Plain] = config.get("Overrides") or []
    upstreams = {f"Overrides[{at}]": one for at, one in enumerate(overrides)}
    upstreams["Defaults"] = config.get("Defaults") or {}
    for name, upstream in upstreams.items():
        where = f"UpstreamConfig.{name}."
        _check_choice(where, upstream, "BalanceOutboundConnections", (EXACT_BALANCE,))
        check_passive_health_check(where, upstream)


def check_proxy_defaults(fields: Plain) -> None:
    """Validate the proxy settings in a ``proxy-defaults`` entry."""
    _check_choice("", fields, "MutualTLSMode", _MTLS_MODES)
    if problem := access_logs_problem(fields.get("AccessLogs") or {}):
        raise ConsulError(f"AccessLogs: {problem}")


def check_passive_health_check(where: str, holder: Plain) -> None:
    """Validate the ``PassiveHealthCheck`` field of an upstream or an ingress service.

    ``holder`` has the fields of the upstream or service, and ``where`` is its path for
    error messages.
    """
    settings: Plain = holder.get("PassiveHealthCheck") or {}
    where += "PassiveHealthCheck."
    _check_range(where, settings, "EnforcingConsecutive5xx", _PERCENT)
    _check_range(where, settings, "MaxEjectionPercent", _PERCENT)
    if (settings.get("BaseEjectionTime") or 0) < 0:
        raise ConsulError(f"{where}BaseEjectionTime cannot be negative")


def check_tls(where: str, settings: Plain) -> None:
    """Validate TLS versions and cipher suites."""
    if problem := tls_problem(settings):
        raise ConsulError(where + problem)


def check_retries(where: str, destination: Plain) -> None:
    """Validate the retry conditions of a route's destination."""
    for condition in destination.get("RetryOn") or ():
        if condition not in _RETRY_CONDITIONS:
            raise ConsulError(
                f"{where}RetryOn must be among {', '.join(_RETRY_CONDITIONS)}, "
                f'not "{condition}"'
            )


def check_headers(where: str, holder: Plain) -> None:
    """Validate the HTTP headers that a route, split or ingress service modifies.

    ``holder`` has the fields of that object, and ``where`` is its path for error
    messages.
    """
    for field in HEADER_FIELDS:
        modifiers: Plain = holder.get(field) or {}
        for name in modifiers.get("Remove") or ():
            _check_header(f"{where}{field}.Remove", name, "")
        for action in ("Add", "Set"):
            headers: dict[str, str] = modifiers.get(action) or {}
            path = f"{where}{field}.{action}"
            if len(headers) > _HEADERS_MAX:
                raise ConsulError(f"{path} has more than {_HEADERS_MAX} headers")
            for name, value in headers.items():
                _check_header(path, name, value)


def _check_header(path: str, name: str, value: str) -> None:
    if not _HEADER_NAME.fullmatch(name) or len(name) > _HEADER_BYTES_MAX:
        raise ConsulError(f"{path}: {name!r} is not a valid header name")
    if name.lower() == "host":
        raise ConsulError(f"{path}: Envoy cannot modify the Host header")
    if len(value.encode()) > _HEADER_BYTES_MAX or _CONTROL.search(value):
        raise ConsulError(
            f"{path}: the value of {name} must have at most {_HEADER_BYTES_MAX} bytes "
            "and no control characters"
        )
    if "%" in _VARIABLE.sub("", value):
        raise ConsulError(
            f"{path}: the value of {name} has a % that does not start an Envoy "
            "variable; write %% for a percent sign"
        )


def _check_choice(
    where: str, fields: Plain, name: str, choices: tuple[str, ...]
) -> None:
    if fields.get(name) and fields[name] not in choices:
        listed = " or ".join(f'"{choice}"' for choice in choices)
        raise ConsulError(f'{where}{name} must be {listed}, not "{fields[name]}"')


def _check_range(where: str, fields: Plain, name: str, most: int) -> None:
    if not 0 <= (fields.get(name) or 0) <= most:
        raise ConsulError(f"{where}{name} must be from 0 to {most}, not {fields[name]}")
