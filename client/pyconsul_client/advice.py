"""Advice for users whose requests failed or whose results were filtered by ACLs.

The advice names the ACL permission to grant or the setting to check. This module has no
heavy imports, because envconsul loads it at startup.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from .errors import ApiError, OptionsError, TransportError

FILTERED = "filtered"
"""The reason for missing results when the agent reports that ACLs filtered them."""
ANONYMOUS = "anonymous"
"""The reason for missing results when a request without a token gets an empty result.

ACLs might have filtered it, but the agent never reports filtering to anonymous callers.
"""
DENIED = "denied"
"""The token cannot read the named prefix or service, and all its items are hidden."""
UNREADABLE = "unreadable"
"""The token cannot read the named prefix or service, which has no items."""
ANONYMOUS_DENIED = "anonymous denied"
"""A request without a token cannot read the named prefix or service.

The agent does not report whether it has hidden any items.
"""
KEPT = "kept"
"""ACLs have begun to hide keys, whose last values the result still has."""
WARNINGS_MAX = 5
"""The maximum number of API paths for which a warning about missing results is logged.

One missing ACL rule can affect thousands of lookups.
"""

TOOL_SETTINGS = {
    "address": "-consul-addr, consul.address or CONSUL_HTTP_ADDR",
    "token": "-consul-token-file, consul.token or CONSUL_HTTP_TOKEN",
    "token_file": "-consul-token-file, consul.token_file or CONSUL_HTTP_TOKEN_FILE",
    "auth": "-consul-auth, consul.auth or CONSUL_HTTP_AUTH",
    "ca": "-consul-ssl-ca-cert, -consul-ssl-ca-path, consul.ssl or CONSUL_CACERT",
    "cert": "-consul-ssl-cert and -consul-ssl-key, consul.ssl or CONSUL_CLIENT_CERT",
    "name": "-consul-ssl-server-name, consul.ssl.server_name or CONSUL_TLS_SERVER_NAME",
}
"""The names of the connection settings in the tools with a ``consul`` block."""
CLI_SETTINGS = {
    "address": "-http-addr or CONSUL_HTTP_ADDR",
    "token": "-token-file, -token or CONSUL_HTTP_TOKEN",
    "token_file": "-token-file or CONSUL_HTTP_TOKEN_FILE",
    "auth": "CONSUL_HTTP_AUTH",
    "ca": "-ca-file, -ca-path or CONSUL_CACERT",
    "cert": "-client-cert and -client-key, or CONSUL_CLIENT_CERT",
    "name": "-tls-server-name or CONSUL_TLS_SERVER_NAME",
}
CLIENT_SETTINGS = {
    "address": "the address argument or CONSUL_HTTP_ADDR",
    "token": "the token and token_file arguments or CONSUL_HTTP_TOKEN",
    "token_file": "the token_file argument or CONSUL_HTTP_TOKEN_FILE",
    "auth": "CONSUL_HTTP_AUTH",
    "ca": "the ca_file argument or CONSUL_CACERT",
    "cert": "the client_cert and client_key arguments or CONSUL_CLIENT_CERT",
    "name": "the server_name argument or CONSUL_TLS_SERVER_NAME",
}


def block_settings(block: str, flag: str) -> dict[str, str]:
    """Return the names of a tool's connection settings, for use in error messages.

    ``block`` is the configuration block that holds the settings. For example, for the
    block ``source``, the result maps ``token_file`` to ``source.token_file``. ``flag``
    is the command-line flag that sets the block's address.
    """
    return {
        "address": f"{flag} or {block}.address",
        "token": f"{block}.token or {block}.token_file",
        "token_file": f"{block}.token_file",
        "auth": f"{block}.auth",
        "ca": f"{block}.ssl.ca_cert",
        "cert": f"{block}.ssl.cert and {block}.ssl.key",
        "name": f"{block}.ssl.server_name",
    }


_INSTANCES = 'service:read on "{}" and node:read on its nodes'
_PERMISSIONS = {
    "/v1/kv/": 'key:read on "{}"',
    "/v1/health/service/": _INSTANCES,
    "/v1/health/connect/": _INSTANCES,
    "/v1/health/checks/": _INSTANCES,
    "/v1/catalog/service/": _INSTANCES,
    "/v1/catalog/connect/": _INSTANCES,
    "/v1/health/": "node:read and service:read",
    "/v1/catalog/services": "service:read on every service",
    "/v1/catalog/nodes": "node:read on every node",
    "/v1/catalog/node/": 'node:read on "{}" and service:read on its services',
    "/v1/coordinate/": "node:read",
    "/v1/agent/connect/ca/leaf/": 'service:write on "{}"',
    "/v1/agent/self": "agent:read on the agent's node",
    "/v1/event/list": "event:read",
    "/v1/session/": "session:read",
    "/v1/query/": "service:read and node:read on the query's results",
    "/v1/connect/intentions": "intention:read",
    "/v1/config/": "service:read",
}
"""The ACL permission that a read needs, by API path prefix. The first match applies."""

_INVALID_OPTIONS = (
    (("Error loading token file",), "token_file"),
    (("the token contains",), "token"),
    (("both client cert", "open ", "TLS: cannot load the client"), "cert"),
    (("Error loading CA File", "TLS: ", "lstat "), "ca"),
)
_FAILED_CONNECTIONS = (
    (("remote error: tls", " alert "), "check {cert}"),
    (("mismatch", "not valid for"), "check {name}"),
    (
        ("verify", "issuer", "self-signed", "self signed", "expired", "signature"),
        "check {ca}",
    ),
    (
        ("wrong version number", "record layer failure", "response to https"),
        "the port does not use TLS; check {address}",
    ),
    (
        ("eof", "reset by peer", "broken pipe", "malformed http"),
        "if the port uses TLS, check for https:// in {address}, and check {cert}",
    ),
    (("dial ", "connect: ", "connecting timed out"), "check {address}"),
)


def read_permission(path: str) -> str:
    """Return the ACL permission that reading an API path needs."""
    for prefix, permission in _PERMISSIONS.items():
        if path.startswith(prefix):
            return permission.format(path[len(prefix) :])
    return "read access"


def is_denied(error: BaseException | None) -> bool:
    """Return whether the agent rejected a request because of its ACL token."""
    return isinstance(error, ApiError) and error.status == 403


def mentions_denial(text: str) -> bool:
    """Return whether an error message reports a denial, with or without a capital."""
    return "ermission denied" in text


def mentions_acl_denial(text: str) -> bool:
    """Return whether an error message has the agent's text for a missing permission."""
    return "Permission denied" in text


def is_unknown_token(error: BaseException) -> bool:
    """Return whether the agent found no such ACL token, or no such ACL object."""
    return is_denied(error) and "ACL not found" in str(error)


def is_invalid_session(error: BaseException) -> bool:
    """Return whether a write failed because its session does not exist."""
    return isinstance(error, ApiError) and "invalid session" in error.text


def is_unknown_method(error: BaseException) -> bool:
    """Return whether the servers lack the RPC method that a request needs."""
    return isinstance(error, ApiError) and "rpc: can't find " in error.text


def advice_for(
    error: BaseException,
    permission: str = "",
    settings: Mapping[str, str] = TOOL_SETTINGS,
) -> str:
    """Return advice on which setting or ACL permission might fix ``error``.

    Return ``""`` if there is no such advice. ``permission`` is the ACL permission that
    the request needs, if it is known.
    """
    return _advice(error).format(
        permission=permission or "more permissions", **settings
    )


def explained(
    error: BaseException, path: str, settings: Mapping[str, str] = TOOL_SETTINGS
) -> str:
    """Return the message of ``error``, followed by advice on how to fix it, if there is
    any.

    ``path`` is the HTTP API path that could not be read. ``settings`` holds the names
    of the connection settings that the advice can tell the user to check.
    """
    advice = advice_for(error, read_permission(path), settings)
    return f"{error}; {advice}" if advice else str(error)


def _advice(error: BaseException) -> str:
    text = str(error)
    if isinstance(error, ApiError):
        if is_unknown_token(error):
            return "the ACL token does not exist or has expired; check {token}"
        if error.status == 403:
            return "the ACL token needs {permission}; check its policies and {token}"
        if error.status == 401:
            return "check {auth}"
        is_wrong_url = error.status == 404 or "to an HTTPS server" in text
        return "check {address}" if is_wrong_url else ""
    if isinstance(error, OptionsError):
        if text.startswith("CONSUL_PARTITION"):
            return ""  # The message has the remedy.
        for beginnings, setting in _INVALID_OPTIONS:
            if text.startswith(beginnings):
                return f"check {{{setting}}}"
        return "check {token_file}" if "no token in it" in text else "check {address}"
    if isinstance(error, TransportError):
        # The quoted URL can contain any word.
        reason = text.rpartition('": ')[2].lower().replace("_", " ")
        for words, advice in _FAILED_CONNECTIONS:
            if any(word in reason for word in words):
                return advice
    return ""


def is_single_key(path: str, params: Iterable[tuple[str, str]]) -> bool:
    """Return whether a request reads one KV key instead of a list."""
    return path.startswith("/v1/kv/") and not any(
        name in ("recurse", "keys") for name, _ in params
    )


def omission(
    headers: Mapping[str, str], body: bytes, *, has_token: bool, is_key: bool
) -> str:
    """Return a code for why ACLs might have hidden results from an HTTP API response.

    The code is ``FILTERED`` if the agent's headers report filtering. It is
    ``ANONYMOUS`` if a list request without a token got an empty result under the
    default ACL policy ``deny``. Otherwise it is ``""``. ``has_token`` says whether the
    request had an ACL token, and ``is_key`` says whether it read a single KV key.
    """
    if headers.get("x-consul-results-filtered-by-acls") == "true":
        return FILTERED
    # An unreadable key is denied, so an empty result means that it does not exist.
    if has_token or is_key or headers.get("x-consul-default-acl-policy") != "deny":
        return ""
    return ANONYMOUS if is_empty_body(body) else ""


def is_empty_body(body: bytes) -> bool:
    """Return whether a response body is an empty list or map, ``null`` or nothing."""
    return len(body) < 8 and body.strip() in (b"", b"[]", b"{}", b"null")


def describe_omission(kind: str, path: str) -> str:
    """Return a warning that ACLs hid results of ``path``, naming the permission needed.

    ``kind`` is ``FILTERED`` if the agent reported that it filtered the results. It is
    ``ANONYMOUS`` if a request without a token got an empty result.
    """
    permission = read_permission(path)
    if kind == KEPT:
        return (
            f"ACLs hide keys that keep their last values; grant {permission}, or "
            "restart the program to drop them"
        )
    if kind == UNREADABLE:
        return f"the result is empty, and the token lacks {permission}"
    if kind not in (ANONYMOUS, ANONYMOUS_DENIED):
        return f"ACLs filtered the results; the token probably lacks {permission}"
    return (
        "the result is empty and no ACL token is set; ACLs hide results unless the "
        f"agent's default token or the anonymous token has {permission}"
    )


class OmissionWarnings:
    """Logs warnings that ACLs have hidden results.

    It warns at most once per API path, and at most ``WARNINGS_MAX`` times in total.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._causes: set[str] = set()

    def note(self, kind: str, path: str, label: str = "") -> None:
        """Warn that ACLs hid results of ``path``, unless this was already reported.

        ``kind`` is ``FILTERED`` or ``ANONYMOUS``. If ``kind`` is empty, there is no
        warning. If ``label`` is given, the warning shows it in place of the path.
        """
        # A missing token is one problem, however many paths it affects.
        cause = ANONYMOUS if kind in (ANONYMOUS, ANONYMOUS_DENIED) else path
        if kind and cause not in self._causes and len(self._causes) < WARNINGS_MAX:
            self._causes.add(cause)
            self._warn(f"{label or path}: {describe_omission(kind, path)}")
