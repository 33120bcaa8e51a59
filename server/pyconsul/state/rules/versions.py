"""The versions of the log rules, which define the effect of each Raft command.

A server replays its log at every start, so a command must have the same effect in every
release. Never change an existing version: add a field and a new version. See
``docs/design/log-rules.md``.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from pyconsul.state.memdb.schema import Table
from pyconsul.state.rules import chains_v1, chains_v2
from pyconsul.types.config_entries import ConfigEntry

ChainCheck = Callable[[Table[ConfigEntry], ConfigEntry, ConfigEntry | None, str], None]
"""A function that validates the discovery chains after a config entry write.

It takes the changed table, the written entry, the old entry and the datacenter.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """One version of the rules for applying Raft commands to the state store.

    Each field is a behaviour that differs between versions.
    """

    version: int
    fold: Callable[[str], str]
    """Converts a service ID, check ID or config entry name to its lookup key.

    This decides whether those identifiers are case-sensitive.
    """
    check_chains: ChainCheck
    """Validates discovery chains; its ``CommandError`` rolls back a config entry
    write.
    """
    exact_check_node: bool
    """Whether a registration and its checks must spell the node name identically."""
    renames_replace_dead_nodes: bool
    """Whether a renamed node can take the name of a node that is not alive."""
    empty_differs_from_nil: bool
    """Whether replacing a nil map or list with an empty one modifies a record."""
    wan_federation_meta: bool
    """Whether a mesh gateway can have the ``consul-wan-federation`` meta key."""
    txn_finds_nodes_by_name: bool
    """Whether a transaction's node write ignores the node ID to find its target."""
    strict_session_ids: bool
    """Whether a session ID with misplaced dashes is an error and not just unknown."""
    byte_prefixes: bool
    """Whether the prefix of a recursive delete can end inside a UTF-8 sequence."""


V1 = Rules(
    version=1,
    fold=str,
    check_chains=chains_v1.check_chains,
    exact_check_node=False,
    renames_replace_dead_nodes=False,
    empty_differs_from_nil=False,
    wan_federation_meta=False,
    txn_finds_nodes_by_name=False,
    strict_session_ids=True,
    byte_prefixes=False,
)
"""Version 1 of the rules for applying Raft commands, as of commit ``de10d50``."""

V2 = Rules(
    version=2,
    fold=str.lower,
    check_chains=chains_v2.check_chains,
    exact_check_node=True,
    renames_replace_dead_nodes=True,
    empty_differs_from_nil=True,
    wan_federation_meta=True,
    txn_finds_nodes_by_name=True,
    strict_session_ids=False,
    byte_prefixes=True,
)
"""Version 2 of the rules for applying Raft commands, as of commit ``9a3411b``.

This version matches Consul's behaviour.
"""

RULES = {rules.version: rules for rules in (V1, V2)}
LATEST = RULES[max(RULES)]
DEFAULT = V2
"""The rules at the start of a new log, and of every log that Consul started.

This never changes. A later version starts with a command in the log.
"""
