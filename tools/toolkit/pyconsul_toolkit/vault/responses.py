"""Decode Vault's responses, and tell them from the responses of a gateway."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from .errors import (
    DeniedError,
    InvalidTokenError,
    MissingMountError,
    MissingSecretError,
    RejectedError,
    UnavailableError,
    VaultError,
)
from .records import NO_CONTENT, Secret

ADDRESS = "vault.address or VAULT_ADDR"
MESSAGE_CHARACTERS = 400
RETRY_AFTER_MAX_S = 300

_ENVELOPE = frozenset(Secret.__struct_fields__)
_WITHOUT_ENVELOPE = {
    r"sys/(health|init|seal-status)": {"initialized"},
    r"sys/leader": {"ha_enabled"},
    r"sys/(generate-root/attempt|rekey/init)": {"started"},
    r"(.+/)?identity/oidc/(.+/)?\.well-known/.+": {"issuer", "keys"},
}
"""The endpoints that return a bare object, each with fields of which it has one."""


class Reply(NamedTuple):
    """The parts of an HTTP response that the client uses."""

    status: int
    location: str
    body: bytes
    retry_after: str = ""


class _Failure(msgspec.Struct):
    request_id: str | None = None
    errors: list[str] | None = None
    warnings: list[str] | None = None


def decode(reply: Reply, method: str, path: str, private: Mapping[str, str]) -> Secret:
    """Return the response, or raise its ``VaultError`` without ``private`` values."""
    if reply.status == 204 and method != "GET":
        return NO_CONTENT
    try:
        if reply.status == 200:
            secret = _secret(reply.body, path)
            warnings = [scrub(text, private.items()) for text in secret.warnings or ()]
            return msgspec.structs.replace(secret, warnings=warnings or None)
        error = _error(reply, path, private)
    except msgspec.MsgspecError, ValueError, RecursionError:
        error = not_from_vault(path, reply.status)
        if b"HTTPS server" in reply.body[:99]:
            error = RejectedError(str(error).replace(";", ", which expects https://;"))
    if re.fullmatch(r"[0-9]{1,9}", reply.retry_after):
        error.retry_after_s = min(int(reply.retry_after), RETRY_AFTER_MAX_S)
    raise error from None


def not_from_vault(path: str, status: int) -> VaultError:
    """Return the error for a response of a gateway, which counts as an outage."""
    return UnavailableError(
        f"{path}: the response (status {status}) is not from Vault's API; "
        f"check {ADDRESS}"
    )


def _secret(body: bytes, path: str) -> Secret:
    fields = msgspec.json.decode(body, type=dict[str, msgspec.Raw]).keys()
    if "request_id" in fields or fields <= _ENVELOPE:
        secret = msgspec.json.decode(body, type=Secret)
        has_content = secret.is_leased or secret.wrap_info is not None
        if "request_id" in fields or has_content or secret.fields():
            return secret
    for pattern, expected in _WITHOUT_ENVELOPE.items():
        if re.fullmatch(pattern, path) and fields & expected:
            return Secret(data=msgspec.Raw(body))
    raise ValueError("no envelope")


def _error(reply: Reply, path: str, private: Mapping[str, str]) -> VaultError:
    status, failure = reply.status, msgspec.json.decode(reply.body, type=_Failure)
    if failure.errors is None and failure.request_id is None:
        raise ValueError("neither errors nor an envelope")
    text = scrub("; ".join(failure.errors or failure.warnings or ()), private.items())
    if status == 404:
        if "no handler for route" in text:
            return MissingMountError(f"no secrets engine is mounted at {path}", status)
        detail = f": {text}" if text else ""
        return MissingSecretError(f"no secret exists at {path}{detail}", status)
    kind = RejectedError
    if status in (401, 403):
        kind = InvalidTokenError if "invalid token" in text else DeniedError
    elif status >= 500 or status in (408, 412, 429) or status < 400:
        kind = UnavailableError
    return kind(f"{path}: {text or 'request failed'} (status {status})", status)


def scrub(message: str, private: Iterable[tuple[str, str]]) -> str:
    """Return a Vault message as one line, with each secret value replaced by its name.

    ``private`` holds the ``(name, value)`` pairs to hide.
    """
    names: dict[str, str] = {}
    for name, value in private:
        # Vault quotes values, and reports the elements of a list separately.
        for form in (value, json.dumps(value)[1:-1], *value.split(",")):
            names.setdefault(form.strip().lower(), name)
    names.pop("", None)
    if names:
        forms = "|".join(map(re.escape, sorted(names, key=len, reverse=True)))
        message = re.sub(
            rf"(?<![a-z0-9])(?:{forms})(?![a-z0-9])",
            lambda match: f"<{names.get(match[0].lower(), 'value')}>",
            message,
            flags=re.IGNORECASE,
        )
    message = re.sub(r"\d+ errors? occurred:|\t\* ", "", message)
    return " ".join(message.split())[:MESSAGE_CHARACTERS]
