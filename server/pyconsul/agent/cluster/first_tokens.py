"""Parsing of ``acl.first_tokens``, the ACL tokens that a new cluster starts with."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from pyconsul.acl.rules import check_enforceable, parse
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.acl.common import is_uuid
from pyconsul.endpoints.acl.policies import check_policy_name
from pyconsul.endpoints.context import InitialToken
from pyconsul.lib.timeslice import run_to_end
from pyconsul.types.acl import ACLPolicy
from pyconsul.types.errors import ConsulError, StartError


def first_tokens(config: AgentConfig) -> Iterator[InitialToken]:
    """Yield the ACL tokens in ``acl.first_tokens``; raise ``StartError`` if invalid."""
    acl: Mapping[str, Sequence[Mapping[str, str]]] = config.raw.get("acl", {})
    for at, token in enumerate(acl.get("first_tokens", ())):
        name, secret, rules = (
            token.get(key, "") for key in ("name", "secret", "rules")
        )
        try:
            check_policy_name(ACLPolicy(name=name))
            if not is_uuid(secret):
                raise ConsulError("secret has to be a UUID")
            parse(rules)
            if not _might_have_state(config):
                run_to_end(check_enforceable(rules))
        except ConsulError as error:
            raise StartError(f"acl.first_tokens[{at}]: {error}") from None
        yield InitialToken(name, secret, rules)


def _might_have_state(config: AgentConfig) -> bool:
    """Return whether the server might have run before, and stored the policies."""
    if not config.data_dir:
        return False
    try:
        Path(config.data_dir, "raft").stat()
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True
