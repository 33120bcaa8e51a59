"""The agent's own tokens: from its files, or set by the API while it runs.

With ``acl.enable_token_persistence`` those set by the API outlive a restart, and
win over the files.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final, cast

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.identities import recovery_rules
from pyconsul.config.model import AgentConfig
from pyconsul.lib.checksummed_json import add_checksum, verify_checksum
from pyconsul.types.errors import NotFoundError, StartError, os_reason
from pyconsul_client.system.atomic_files import replace_file

log = logging.getLogger("agent")
FILE: Final = "acl-tokens.json"
_KINDS: Final = {
    "default": "default",
    "agent": "agent",
    "replication": "replication",
    "agent_master": "agent_recovery",
    "acl_token": "default",
    "acl_agent_token": "agent",
    "acl_agent_master_token": "agent_recovery",
    "acl_replication_token": "replication",
}
"""Tokens by the names that the API has for them."""
_STORED_AS: Final = {"agent_recovery": "agent_master"}


class AgentTokens:
    """Secrets by kind; ``known`` are those that no server has to judge."""

    def __init__(self, config: AgentConfig) -> None:
        """Raises ``StartError`` for a stored file that cannot be read."""
        self.on_change: list[Callable[[], None]] = []
        self.known: dict[str, Authorizer] = {}
        persists = config.acl_keeps_tokens and config.data_dir
        self._file = Path(config.data_dir) / FILE if persists else None
        self._recovery = Authorizer(recovery_rules(config.node_name), opens=False)
        self._set: dict[str, str] = {}
        self._held: dict[str, str] = {}
        if self._file is not None:
            self._set = _read(self._file)
        self.take(config.acl_tokens)

    @property
    def default(self) -> str:
        """For requests and registrations that bring none."""
        return self._held.get("default", "")

    @property
    def agent(self) -> str:
        """For what the agent asks and tells about its own node."""
        return self._held.get("agent", "") or self.default

    @property
    def dns(self) -> str:
        """For what DNS asks."""
        return self._held.get("dns", "") or self.default

    @property
    def replication(self) -> str:
        """For copying from the primary datacenter."""
        return self._held.get("replication", "")

    def take(self, given: Mapping[str, str]) -> None:
        """Use what the files say; only stored tokens stay (start and reload)."""
        if self._file is None:
            self._set.clear()
        for kind in self._set.keys() & given.keys():
            log.warning(
                '"%s" token present in both the configuration and persisted token '
                "store, using the persisted token",
                _STORED_AS.get(kind, kind),
            )
        self._use({**given, **self._set})

    def set(self, kind: str, secret: str) -> None:
        """Set a token by the API's name for it; empty removes it."""
        name = _KINDS.get(kind)
        if name is None:
            raise NotFoundError(f'Token "{kind}" is unknown')
        self._set[name] = secret
        if self._file is not None:
            stored = {_STORED_AS.get(one, one): text for one, text in self._set.items()}
            replace_file(
                self._file, add_checksum(json.dumps(stored).encode()), mode=0o600
            )
        self._use({**self._held, name: secret})

    def _use(self, held: dict[str, str]) -> None:
        if held == self._held:
            return
        self._held = held
        self.known.clear()
        if recovery := held.get("agent_recovery"):
            self.known[recovery] = self._recovery
        for changed in self.on_change:
            changed()


def _read(path: Path) -> dict[str, str]:
    try:
        found = json.loads(verify_checksum(path.read_bytes()).decode("utf-8-sig"))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise StartError(f"cannot read {path}: {os_reason(error)}") from None
    except ValueError as error:
        raise StartError(f"cannot read {path}: {error}") from None
    if not isinstance(found, dict):
        raise StartError(f"cannot read {path}: expected an object of tokens")
    given = cast("dict[str, object]", found)
    given.pop("Checksum", None)
    for kind, secret in given.items():
        if not isinstance(secret, str):
            raise StartError(f'cannot read {path}: "{kind}" has to be a text')
    return {_KINDS.get(kind, kind): str(secret) for kind, secret in given.items()}
