"""Synchronous HTTP client that the CLI commands use to call the agent.

Successive requests share a connection (``pyconsul_client.oneshot``). Error messages
match those of the Consul 1.10.11 CLI.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import BinaryIO

from pyconsul.types.errors import starts_with_acl_denial
from pyconsul_client.commandline import Flags
from pyconsul_client.errors import OptionsError, TransportError
from pyconsul_client.oneshot import Chunks, ConnectionPool, request, stream
from pyconsul_client.options import from_flags
from pyconsul_support.formats.host_port import join_host_port

from .errors import CommandError

Record = dict[str, object]
"""A JSON object from an API response."""

_OPTIONAL_S = 3.0
_KEYS = "/v1/kv/"
_ANY_PERMISSION = "RESOURCE:ACCESS:NAME"
_UNQUOTED = frozenset(
    b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_.~/:@"
)


def quoted(text: str) -> str:
    """Percent-encode a URL path or query value, leaving slashes unencoded.

    This avoids ``urllib.parse``, whose import would add about 50% to a command's run
    time.
    """
    data = text.encode("utf-8", "surrogateescape")
    if _UNQUOTED.issuperset(data):
        return text
    return "".join(chr(b) if b in _UNQUOTED else f"%{b:02X}" for b in data)


class AgentResponse:
    """The status and body of an HTTP response; the body is decoded on demand."""

    __slots__ = ("_failing", "body", "headers", "status")

    def __init__(
        self,
        status: int,
        body: bytes,
        failing: str,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        self.headers = headers or {}
        self.status = status
        self.body = body
        self._failing = failing

    @property
    def cursor(self) -> str:
        """The ``after`` parameter of the next page, or ``""`` on the last page."""
        from urllib.parse import unquote

        return unquote(self.headers.get("x-consul-next", ""), errors="surrogateescape")

    def record(self) -> Record | None:
        """Decode the body as a JSON object; return ``None`` for JSON null."""
        decoded = self._decoded()
        if decoded is None or isinstance(decoded, dict):
            return decoded  # pyright: ignore[reportUnknownVariableType]
        raise CommandError(
            f"{self._failing}: the agent's response is not a JSON object"
        )

    def records(self) -> list[Record]:
        """Decode the body as a list of JSON objects; null gives an empty list."""
        return [record for record in self._as_list() if isinstance(record, dict)]

    def strings(self) -> list[str]:
        """Decode the body as a list of strings; null gives an empty list."""
        return [record for record in self._as_list() if isinstance(record, str)]

    def _as_list(self) -> list[object]:
        decoded = self._decoded()
        if decoded is None:
            return []
        if isinstance(decoded, list):
            return decoded  # pyright: ignore[reportUnknownVariableType]
        raise CommandError(f"{self._failing}: the agent's response is not a JSON list")

    def _decoded(self) -> object:
        import json

        try:
            return json.loads(self.body)
        except (ValueError, RecursionError) as error:
            raise CommandError(f"{self._failing}: {error}") from None


class AgentClient:
    """HTTP client for the agent selected by the flags and environment variables.

    Any response other than 2xx raises CommandError. The request methods share these
    parameters:

    - ``failing`` is the prefix of the error message.
    - ``absent_ok`` returns a 404 response instead of raising.
    - ``terse`` also accepts 404, and omits the response body from error messages, as
      Consul does for KV reads.
    """

    def __init__(self, flags: Flags, environ: Mapping[str, str] | None = None) -> None:
        try:
            self._options = options = from_flags(flags, environ)
            given = (options.ca_file, options.ca_path, options.client_cert)
            if any(given) or options.client_key:
                # Reject invalid TLS files even if the connection does not use TLS.
                options.ssl_context()
        except OptionsError as error:
            raise CommandError(f"Error connecting to Consul agent: {error}") from None
        self._pool = ConnectionPool()
        namespaced = flags.text("namespace") if "namespace" in flags else ""
        self._namespace = namespaced or os.environ.get("CONSUL_NAMESPACE", "")

    @property
    def host(self) -> str:
        """The agent's host name or IP address."""
        return self._options.host

    @property
    def address(self) -> str:
        """The agent's host and port, or the path of its socket."""
        options = self._options
        return options.socket_path or join_host_port(options.host, options.port)

    @property
    def uses_tls(self) -> bool:
        """Whether the address is an HTTPS port."""
        return self._options.tls

    def use_port(self, port: int) -> None:
        """Send further requests to another port of the same host."""
        self._options.port = port
        self._pool = ConnectionPool()

    def get(
        self,
        path: str,
        query: Mapping[str, str | list[str]] | None = None,
        *,
        failing: str,
        absent_ok: bool = False,
    ) -> AgentResponse:
        """Send a GET request to ``path`` and return the response."""
        query = dict(query or {})
        if self._options.stale:
            query["stale"] = ""
        return self.send("GET", path, query, b"", failing=failing, absent_ok=absent_ok)

    def optional_records(self, path: str, query: Mapping[str, str]) -> list[Record]:
        """GET a list that only adds detail, and give up quickly and silently."""
        with suppress(CommandError, TransportError, OptionsError):
            status, _, body = request(
                "GET",
                self._target(path, query),
                options=self._options,
                timeout=_OPTIONAL_S,
                pool=self._pool,
            )
            if status == 200:
                return AgentResponse(status, body, "").records()
        return []

    def put(
        self,
        path: str,
        query: Mapping[str, str | list[str]],
        body: bytes = b"",
        *,
        failing: str,
        absent_ok: bool = False,
    ) -> AgentResponse:
        """Send a PUT request to ``path`` and return the response."""
        return self.send("PUT", path, query, body, failing=failing, absent_ok=absent_ok)

    def delete(
        self, path: str, query: Mapping[str, str | list[str]], *, failing: str
    ) -> AgentResponse:
        """Send a DELETE request to ``path`` and return the response."""
        return self.send("DELETE", path, query, b"", failing=failing)

    def stream(self, path: str, query: Mapping[str, str], *, failing: str) -> Chunks:
        """GET ``path`` and return the body as a stream that the caller must close."""
        try:
            status, _, chunks = stream(
                "GET", self._target(path, query), options=self._options
            )
            if status != 200:
                raise _status_error(failing, status, b"".join(chunks))
            return chunks
        except (TransportError, OptionsError) as error:
            raise _connection_error(failing, error) from None

    def _target(self, path: str, query: Mapping[str, str | list[str]]) -> str:
        params = dict(query)
        if self._options.datacenter:
            params["dc"] = params.get("dc") or self._options.datacenter
        if self._namespace:
            params["ns"] = self._namespace
        parts: list[str] = []
        for name, value in params.items():
            values = value if isinstance(value, list) else [value]
            parts += [f"{name}={quoted(item)}" if item else name for item in values]
        return quoted(path) + ("?" + "&".join(parts) if parts else "")

    def send(
        self,
        method: str,
        path: str,
        query: Mapping[str, str | list[str]],
        body: bytes | BinaryIO,
        *,
        failing: str,
        absent_ok: bool = False,
        also_ok: int = 200,
    ) -> AgentResponse:
        """Send a request, and also accept the status ``also_ok``.

        A file ``body`` is not loaded into memory.
        """
        target = self._target(path, query)
        try:
            status, headers, content = request(
                method, target, body, options=self._options, pool=self._pool
            )
        except (TransportError, OptionsError) as error:
            raise _connection_error(failing, error) from None
        if 200 <= status < 300 or status == also_ok or (status == 404 and absent_ok):
            return AgentResponse(status, content, failing, headers)
        error = _status_error(failing, status, content)
        if path.startswith(_KEYS) and _UNQUOTED.issuperset(path.encode()):
            # A KV denial of Consul 1.10 lacks the missing permission, so derive it.
            access = "read" if method == "GET" else "write"
            permission = f"key:{access}:{path.removeprefix(_KEYS)}"
            error.advice = error.advice.replace(_ANY_PERMISSION, permission)
        raise error


def _connection_error(failing: str, error: Exception) -> CommandError:
    advice = ""
    if is_refused := "connection refused" in str(error):
        advice = (
            "No agent is listening at that address. Start a development agent with "
            "'pyconsul agent -dev', or set -http-addr or CONSUL_HTTP_ADDR."
        )
    return CommandError(f"{failing}: {error}", advice, is_connection_refused=is_refused)


def _denied_permission(detail: str) -> tuple[str, str, str]:
    """Extract the missing permission from the message of an ACL denial.

    An example result is ``("service:write", " on ", "web")``.
    """
    if lacks := detail.partition(" lacks permission '")[2]:
        permission, _, rest = lacks.partition("'")
        name = rest.removeprefix(' on "').rpartition('"')[0]
        return permission, name and " on ", name
    # Agents of pyconsul 0.2 and Consul 1.10 say
    # "Permission denied: Missing service:write on web".
    return detail.partition(": Missing ")[2].partition(" on ")


def _status_error(failing: str, status: int, body: bytes) -> CommandError:
    detail = body.decode("utf-8", "replace").strip()
    text = f"{failing}: Unexpected response code: {status} ({detail})"
    advice = ""
    if status == 429 and not detail:
        text += (
            "\nThis address has too many open connections to the agent. Close some, or "
            "raise limits.http_max_conns_per_client."
        )
    if status == 403 and starts_with_acl_denial(detail):
        permission, on, name = _denied_permission(detail)
        known = on and _UNQUOTED.issuperset((permission + name).encode())
        required = f"{permission}:{name}" if known else _ANY_PERMISSION
        advice = (
            f"Run 'pyconsul acl explain {required}' to see why, and which rule would "
            "allow it."
        )
    return CommandError(text, advice, status=status)
