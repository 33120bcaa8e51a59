"""The table of the ACL tokens that the agent's own operations use.

Callers pass a row to ``AgentTokens.secret``, and never choose a token themselves.
``make docs`` turns the table into ``docs/reference/agent-tokens.md``.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, unique
from typing import Final

OWN: Final = "own"
"""The token of the request, service, check or watch that an operation is for."""
INTERNAL: Final = "internal"
"""A management token that only this server process knows."""


@unique
class Identity(Enum):
    """An operation, its tokens in order of preference, and the permission it needs."""

    REQUEST = (
        "Serve an HTTP request",
        (OWN, "default"),
        "That of the endpoint",
    )
    DNS = (
        "Serve a DNS query",
        ("dns", "default"),
        "`node:read`, `service:read`, and `query:read` for prepared queries",
    )
    NODE = (
        "Register the node, and compare the catalog with the local state",
        ("agent", "default"),
        "`node:write`, and `service:read` on the node's services",
    )
    COORDINATES = (
        "Update the node's network coordinates",
        ("agent", "default"),
        "`node:write`",
    )
    CERTIFICATE = (
        "Request an `auto_encrypt` certificate",
        ("agent", "default"),
        "`node:write`",
    )
    REGISTRATION = (
        "Register a service or check in the catalog",
        (OWN, "default"),
        "`service:write`, or `node:write` for a node check",
    )
    FILE_DEFINITION = (
        "Give a service or check from a configuration file its own token",
        (OWN, "config_file_service_registration"),
        "The same as for its registration",
    )
    DEREGISTRATION = (
        "Remove a service or check from the catalog",
        (OWN, "agent", "default"),
        "`service:write` or `node:write`",
    )
    SERVICE_CONFIG = (
        "Read the config entries and other mesh data of a proxy",
        (OWN, "default"),
        "`service:read`, and `service:write` for its leaf certificate",
    )
    LOCAL_ALIAS = (
        "Copy the output of a local check to an alias check",
        (OWN, "default"),
        "`service:read` or `node:read` on the target",
    )
    REMOTE_ALIAS = (
        "Read another node's health for an alias check",
        (OWN, "agent", "default"),
        "`node:read` and `service:read` on the target",
    )
    WATCH = (
        "Run a watch from a configuration file",
        (OWN, "default"),
        "Read access to the watched data",
    )
    WATCH_FALLBACK = (
        "Run a watch without a token, if `default` would hide data from it",
        ("agent", "default"),
        "Read access to the watched data",
    )
    REMOTE_EXEC = (
        "Read a `pyconsul exec` job and write its output",
        ("agent", "default"),
        "`key:write` on the prefix `_rexec/`",
    )
    REPLICATION = (
        "Replicate from the primary datacenter, and request an intermediate CA",
        ("replication",),
        "`acl:write`, `operator:write`, and read access to services and intentions",
    )
    BOOTSTRAP_ENTRIES = (
        "Create the entries of `config_entries.bootstrap`",
        (INTERNAL,),
        "None",
    )

    def __init__(self, operation: str, tokens: tuple[str, ...], needs: str) -> None:
        self.operation = operation
        self.tokens = tokens
        self.needs = needs

    def choose(self, secrets: Mapping[str, str], own: str = "") -> str:
        """Return the first of the tokens that is set, or ``""`` for anonymous."""
        for kind in self.tokens:
            if secret := own if kind == OWN else secrets.get(kind):
                return secret
        return ""
