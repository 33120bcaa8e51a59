"""The reference page for the tokens that the agent's own operations use."""

from __future__ import annotations

from pyconsul.agent.local.identities import INTERNAL, OWN, Identity

_HEAD = """\
# Agent tokens

This page is generated from `agent/local/identities.py` by `make docs`.
The [ACL guide](../how-to/secure/acls.md#agent-tokens) explains how to set the tokens.

## The token of each operation

An operation uses the first of its tokens that is set, and otherwise the anonymous
token. The names are keys of `acl.tokens`. "Its own" is the token of the request,
service, check or watch.

| Operation | Tokens | Required permission |
|---|---|---|
"""
_TAIL = """
If the servers deny a removal with a service's or check's own token, for example because
the token was deleted, the agent repeats the removal with the next token.

The internal token exists only in the memory of a server in the primary datacenter.

## Operations without a token

Gossip, Raft, reading the mesh CA's roots and the leader's maintenance, such as session
expiry, need no token. `auto_config` authenticates with its intro token.

## The agent recovery token

The agent never uses `agent_recovery` itself. The token gives an operator `agent:write`
on that agent and `node:read` on all nodes, even while no server is reachable. As in
Consul, a server also accepts its recovery token in requests that other agents forward
to it, so give each agent a different one.
"""
_NAMES = {OWN: "Its own", INTERNAL: "An internal token"}


def reference() -> str:
    """Return the page."""
    rows: list[str] = []
    for row in Identity:
        tokens = ", ".join(_NAMES.get(kind, f"`{kind}`") for kind in row.tokens)
        rows.append(f"| {row.operation} | {tokens} | {row.needs} |\n")
    return _HEAD + "".join(rows) + _TAIL
