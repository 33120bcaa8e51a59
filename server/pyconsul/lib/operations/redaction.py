"""Removal of credentials from error messages of unknown origin."""

from __future__ import annotations

import re

from pyconsul.lib.private_keys import hide_private_keys
from pyconsul_support.redaction import HIDDEN

_SCANNED_CHARS = 4096

_SECRETS = re.compile(
    r"""
      (?<=://)[^/\s]*(?=@)                           # credentials in a URL
    | \b(?:hv[sbr]\.|[sb]\.(?=\w{24})|eyJ)[\w.-]{16,}  # Vault tokens and JWTs
    | (?<=Bearer\ )\S+
    """,
    re.VERBOSE,
)
_ASSIGNED = re.compile(
    r"""
    ( (?:token|secret|secret_?id|password|signature|encrypt|_key)
      (?: = | "?\ ?[:=]\ ?(?=") ) )
    (?: "[^"]*"? | [^\s&"]+ )
    """,
    re.VERBOSE | re.IGNORECASE,
)
_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


def hide_credentials(text: str) -> str:
    """Return the start of ``text`` without the credentials that have a known form."""
    text = _SECRETS.sub(HIDDEN, hide_private_keys(text)[:_SCANNED_CHARS])
    return _ASSIGNED.sub(rf"\1{HIDDEN}", text)


def hide_uuids(text: str) -> str:
    """Hide all UUIDs, because an ACL token's secret looks like any other ID."""
    return _UUID.sub(HIDDEN, text)
