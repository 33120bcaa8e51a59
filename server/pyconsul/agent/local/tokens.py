"""The agent's own ACL tokens, from configuration files or the API.

If ``acl.enable_token_persistence`` is set, tokens set through the API survive a restart
and override the tokens in configuration files.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from secrets import token_hex
from typing import Final, cast

import msgspec

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.rules import Level, Rule
from pyconsul.agent.local.identities import INTERNAL, Identity
from pyconsul.config.model import AgentConfig
from pyconsul.lib.checksummed_json import add_checksum, verify_checksum
from pyconsul.types.errors import (
    ConsulError,
    NotFoundError,
    StartError,
    format_os_error,
)
from pyconsul_support.redaction import SecretStr, hide_secrets
from pyconsul_support.system.atomic_files import replace_file

log = logging.getLogger("agent")
FILE: Final = "acl-tokens.json"
_KINDS: Final = {
    "default": "default",
    "agent": "agent",
    "replication": "replication",
    "agent_master": "agent_recovery",
    "agent_recovery": "agent_recovery",
    "dns": "dns",
    "dns_token": "dns",
    "config_file_service_registration": "config_file_service_registration",
    "acl_token": "default",
    "acl_agent_token": "agent",
    "acl_agent_master_token": "agent_recovery",
    "acl_replication_token": "replication",
}
"""Maps the token names in the API to the internal token types."""
_STORED_AS: Final = {"agent_recovery": "agent_master"}


@hide_secrets
class SetToken(msgspec.Struct, frozen=True):
    """A token that was set through the API, for a restart in place."""

    kind: str
    secret: SecretStr
    configured: SecretStr
    """The token of this type in the configuration, which ``secret`` has replaced."""


class AgentTokens:
    """Holds the secrets of the ACL tokens that the agent itself uses.

    The attribute ``known`` maps the secret of the agent recovery token to its
    authorizer, so that the agent can resolve the recovery token without a server.
    """

    def __init__(self, config: AgentConfig) -> None:
        """Load the tokens; raises ``StartError`` if the token file cannot be read."""
        self.on_change: list[Callable[[], None]] = []
        self.known: dict[str, Authorizer] = {}
        is_primary = config.primary_datacenter in ("", config.datacenter)
        self._internal = token_hex(32) if config.server and is_primary else ""
        """The token for the writes that a leader's own configuration asks for.

        Only this process knows it, so no other server accepts it.
        """
        persists = config.acl_keeps_tokens and config.data_dir
        self._file = Path(config.data_dir) / FILE if persists else None
        recovery_rules = (
            Rule("agent", config.node_name, Level.WRITE),
            Rule("node", "", Level.READ, prefix=True),
        )
        self._recovery = Authorizer(recovery_rules, default_allow=False)
        self._set: dict[str, str] = {}
        self._secrets: dict[str, str] = {}
        self._given: Mapping[str, str] = {}
        if self._file is not None:
            self._set = _read(self._file)
        self.apply_config(config.acl_tokens)

    def secret(self, identity: Identity, own: str = "") -> str:
        """Return the token for an operation; ``own`` is that of its subject, if any."""
        return identity.choose(self._secrets, own)

    def local(self) -> dict[str, Authorizer]:
        """Return the authorizers of the secrets that no other agent can resolve."""
        return self.known | ({self._internal: ALLOW_ALL} if self._internal else {})

    def configured(self) -> dict[str, str]:
        """Return the secrets that are set and that servers must resolve, by type."""
        kinds = set(_KINDS.values()) - {"agent_recovery"}
        return {
            kind: self._secrets[kind]
            for kind in sorted(kinds)
            if self._secrets.get(kind)
        }

    def apply_config(self, given: Mapping[str, str]) -> None:
        """Apply the ACL tokens from the configuration, at startup or on reload.

        A token that was set through the API and persisted overrides the configured
        token.
        """
        self._given = given
        if self._file is None:
            self._set.clear()
        for kind in self._set.keys() & given.keys():
            log.warning(
                '"%s" token present in both the configuration and persisted token '
                "store, using the persisted token",
                _STORED_AS.get(kind, kind),
            )
        self._use({**given, **self._set, INTERNAL: self._internal})

    def replace_configured(self, old: str, new: str) -> None:
        """Replace the configured agent token, if its secret is ``old``."""
        if self._given.get("agent", "") == old:
            self._given = {**self._given, "agent": new}
            self._use({**self._given, **self._set, INTERNAL: self._internal})

    def set(self, kind: str, secret: str) -> None:
        """Set the token of type ``kind``, as named in ``/v1/agent/token/<kind>``.

        An empty ``secret`` clears the token.
        """
        name = _KINDS.get(kind)
        if name is None:
            raise NotFoundError(f'Token "{kind}" is unknown')
        changed = {**self._set, name: secret}
        if self._file is not None:
            stored = {
                _STORED_AS.get(token_kind, token_kind): text
                for token_kind, text in changed.items()
            }
            try:
                replace_file(self._file, add_checksum(json.dumps(stored).encode()))
            except OSError as error:
                raise ConsulError(
                    f"the token was not changed: cannot write {self._file}: "
                    f"{error.strerror}"
                ) from error
        self._set = changed
        self._use({**self._secrets, name: secret})

    def set_through_api(self) -> list[SetToken]:
        """Return the tokens that differ from the configuration."""
        return [
            SetToken(kind, secret, self._given.get(kind, ""))
            for kind, secret in self._set.items()
        ]

    def restore(self, tokens: Iterable[SetToken]) -> None:
        """Use another process's tokens, except unsaved ones that were reconfigured."""
        self._set = {
            token.kind: token.secret
            for token in tokens
            if self._file or token.configured == self._given.get(token.kind, "")
        }
        self._use({**self._given, **self._set, INTERNAL: self._internal})

    def _use(self, secrets: dict[str, str]) -> None:
        if secrets == self._secrets:
            return
        self._secrets = secrets
        self.known.clear()
        if recovery := secrets.get("agent_recovery"):
            self.known[recovery] = self._recovery
        for changed in self.on_change:
            changed()


def _read(path: Path) -> dict[str, str]:
    try:
        stored = json.loads(verify_checksum(path.read_bytes()).decode("utf-8-sig"))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise StartError(f"cannot read {path}: {format_os_error(error)}") from None
    except ValueError as error:
        raise StartError(f"cannot read {path}: {error}") from None
    if not isinstance(stored, dict):
        raise StartError(f"cannot read {path}: expected an object of tokens")
    given = cast("dict[str, object]", stored)
    given.pop("Checksum", None)
    for kind, secret in given.items():
        if not isinstance(secret, str):
            raise StartError(f'cannot read {path}: "{kind}" must be a string')
    return {_KINDS.get(kind, kind): str(secret) for kind, secret in given.items()}
