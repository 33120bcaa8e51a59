"""The data types of requests for Vault secrets and of Vault's responses.

The state file stores these structs, so their field names must not change.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any, Literal
from urllib.parse import unquote

from msgspec import Raw, Struct
from msgspec.structs import replace

from ..vault_settings import interval

REFRESH = "refresh"
"""The query parameter with which a secret's path sets its own refresh interval.

It is not sent to Vault.
"""


class Request(Struct, frozen=True, kw_only=True):
    """A request for a Vault secret. Callers with equal requests share one response."""

    operation: Literal["read", "write", "list"]
    path: str
    query: str = ""
    arguments: tuple[tuple[str, str], ...] = ()
    """The body of a write, as ``(name, value)`` pairs sorted by name. It can hold
    secrets.
    """
    local_key: bool = False
    """Whether to generate a private key and send its CSR with the arguments."""

    def __repr__(self) -> str:
        return f"<Request {self.operation} {self}>"

    def __str__(self) -> str:
        return self.path  # For logs and metrics; the query string can hold a secret.

    @property
    def target(self) -> str:
        """The path with its query string."""
        return f"{self.path}?{self.query}" if self.query else self.path

    def at_version(self, version: int) -> Request:
        """Return the request for one version of a secret, or this one for 0."""
        query = f"{self.query}&version={version}".removeprefix("&")
        return replace(self, query=query) if version else self


class Auth(Struct, frozen=True):
    """A token that Vault has issued."""

    client_token: str = ""
    accessor: str = ""
    policies: list[str] | None = None
    metadata: dict[str, str] | None = None
    lease_duration: int = 0
    renewable: bool = False
    num_uses: int = 0

    def __repr__(self) -> str:
        return "<Auth>"


class WrapInfo(Struct, frozen=True):
    """A response-wrapping token."""

    token: str = ""
    ttl: int = 0
    creation_time: str = ""
    wrapped_accessor: str = ""

    def __repr__(self) -> str:
        return "<WrapInfo>"


class Secret(Struct, frozen=True):
    """A response from Vault; durations are in seconds."""

    request_id: str = ""
    lease_id: str = ""
    lease_duration: int = 0
    renewable: bool = False
    data: Raw = Raw(b"null")
    """The response's ``data`` as raw JSON, so that numbers keep their exact spelling.

    Go templates and envconsul must output numbers as Vault sent them.
    """
    warnings: list[str] | None = None
    auth: Auth | None = None
    wrap_info: WrapInfo | None = None

    def __repr__(self) -> str:
        return "<Secret>"

    @property
    def is_leased(self) -> bool:
        """Whether the response has a lease or an issued token.

        Vault revokes such a secret when the token that fetched it expires.
        """
        return bool(self.lease_id) or self.auth is not None

    def fields(self, number: Callable[[str], Any] | None = None) -> dict[str, Any]:
        """Return the ``data`` object of Vault's response, decoded from JSON into a
        dict.

        If the function ``number`` is given, it is called with the text of each JSON
        number, and its result replaces that number.
        """
        fields: dict[str, Any] = json.loads(
            bytes(self.data), parse_int=number, parse_float=number
        )
        return fields if type(fields) is dict else {}

    def same_value(self, other: Secret) -> bool:
        """Return whether two responses have the same lease ID, data and tokens."""
        mine = self.lease_id, self.data, self.auth, self.wrap_info
        return mine == (other.lease_id, other.data, other.auth, other.wrap_info)


def is_credential(request: Request, secret: Secret | None) -> bool:
    """Return whether a secret expires or is rotated, so that old values stop working.

    A rollout never holds such a secret back, and never rolls it back.
    """
    if request.operation == "write":
        return True
    if secret is not None and (secret.is_leased or secret.wrap_info is not None):
        return True
    fields = {} if secret is None else secret.fields()
    if request.operation == "list" or {"data", "metadata"} <= fields.keys():
        return False
    return (
        not {"static-cred", "static-creds"}.isdisjoint(request.path.split("/")[:-1])
        or request.path.startswith("identity/oidc/token/")
        or any(names <= fields.keys() for names in _ROTATING_FIELDS)
    )


_ROTATING_FIELDS = (
    {"rotation_period", "ttl"},
    {"rotation_schedule", "ttl"},
    {"last_vault_rotation"},
    {"current_password", "username"},  # The Active Directory engine.
)

NO_CONTENT = Secret()
"""The response to a write that returns status 204."""


def parse_request(
    target: str, words: Iterable[str] | None = None, *, is_list: bool = False
) -> tuple[Request, float | None]:
    """Parse a Vault path with an optional query string (``target``) into a request.

    Return the request and its refresh interval in seconds. The interval comes from the
    ``refresh`` query parameter, and is ``None`` if that parameter is absent. For a
    write request, pass its ``name=value`` arguments as ``words``. Raises ``ValueError``
    for invalid input. The error message does not quote the arguments.
    """
    path, _, query = target.strip().partition("?")
    segments = unquote(path, errors="surrogateescape").split("/")
    path = "/".join(segment for segment in segments if segment not in ("", "."))
    if not path:
        raise ValueError("the path is empty")
    if not path.isprintable() or ".." in segments:
        raise ValueError('the path contains ".." or a control character')
    refresh_s: float | None = None
    parameters: list[str] = []
    for parameter in filter(None, query.split("&")):
        name, _, value = parameter.partition("=")
        if name != REFRESH:
            parameters.append(parameter)
            continue
        try:
            refresh_s = interval(value)
        except ValueError as error:
            raise ValueError(f"{path}: {REFRESH}: {error}") from None
    arguments: dict[str, str] = {}
    for position, word in enumerate(words or (), 1):
        name, equals, value = word.partition("=")
        if equals:
            arguments[name.strip()] = value.strip()
        elif word:
            raise ValueError(f"{path}: argument {position} is not NAME=VALUE")
    request = Request(
        operation="list" if is_list else "read" if words is None else "write",
        path=path,
        query="&".join(parameters),
        arguments=tuple(sorted(arguments.items())),
    )
    return request, refresh_s
