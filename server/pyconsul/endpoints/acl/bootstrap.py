"""Initialize the ACL system on the leader, and serve the ACL bootstrap endpoint."""

from __future__ import annotations

import logging
import time
import uuid
from asyncio import Future
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.builtin_policies import BUILTIN_POLICIES, MANAGEMENT_ID
from pyconsul.endpoints.acl.common import (
    check_enabled,
    find_by_name,
    hash_of,
    propose,
    with_policy_names,
)
from pyconsul.endpoints.acl.legacy import assign_accessors
from pyconsul.endpoints.acl.resolver import ANONYMOUS, ANONYMOUS_ID, SERVER_TOKEN_KEY
from pyconsul.endpoints.acl.tokens import new_secret
from pyconsul.endpoints.context import Context, InitialToken
from pyconsul.lib.futures import then_shielded
from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import BOOTSTRAP
from pyconsul.state.tables.declared import POLICIES, SYSTEM_METADATA, TOKENS
from pyconsul.types.acl import (
    ACLBootstrapRequest,
    ACLPolicy,
    ACLToken,
    ACLTokenPolicyLink,
)
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.gotime import Time
from pyconsul.types.messages import Reply

_log = logging.getLogger("server.acl")


class AclInitializer:
    """A leader routine that creates the built-in ACL policies and initial tokens."""

    def __init__(self, server: Context) -> None:
        self._server = server

    def start(self) -> None:
        """Create the missing built-in ACL records, in the primary datacenter only."""
        server, options = self._server, self._server.options
        primary = options.primary_datacenter or options.datacenter
        if options.acl.enabled:
            self._replace_server_token()
        if not options.acl.enabled or primary != options.datacenter:
            return
        tokens, policies = server.state.table(TOKENS), server.state.table(POLICIES)
        for policy in BUILTIN_POLICIES.values():
            if policies.find(policy.id) is None:
                hashed = replace(policy, hash=hash_of(policy, "id", "rules"))
                _log_failure(propose(server, POLICIES, hashed))
        is_bootstrapped = server.state.table_index(BOOTSTRAP) > 1
        if not is_bootstrapped:
            # Create these before the token that completes the bootstrap, so that an
            # interrupted start skips none of them.
            for first in options.acl.initial_tokens:
                self._create_configured_token(first)
        secret = options.acl.initial_management
        # As in Consul, a new leader recreates a missing management token. With
        # first_tokens, which secure-init writes, it is created only at bootstrap:
        # its secret stays in every server's configuration after the token is rotated.
        is_final = is_bootstrapped and bool(options.acl.initial_tokens)
        if secret and not is_final and not tokens.where("SecretID", secret):
            _log_failure(self._create_management_token(secret))
        if tokens.find(ANONYMOUS_ID) is None:
            token = _token(ANONYMOUS_ID, ANONYMOUS, "Anonymous Token", "")
            _log_failure(propose(server, TOKENS, token))
        assign_accessors(server)

    def _replace_server_token(self) -> None:
        """Replace the server management token, which users have no way to revoke."""
        if self._server.state.table(SYSTEM_METADATA).find(SERVER_TOKEN_KEY):
            entry = {"Key": SERVER_TOKEN_KEY, "Value": str(uuid.uuid4())}
            body = {"Op": "upsert", "Entry": entry}
            command = commands.encode_plain(SYSTEM_METADATA.number, body)
            _log_failure(self._server.log.propose(command))

    def _create_configured_token(self, first: InitialToken) -> None:
        server = self._server
        if server.state.table(TOKENS).where("SecretID", first.secret):
            return
        named = find_by_name(server, POLICIES, first.name)
        policy_id = named.id if named else str(uuid.uuid4())
        if not named:
            policy = ACLPolicy(id=policy_id, name=first.name, rules=first.rules)
            policy = replace(policy, hash=hash_of(policy, "id", "name", "rules"))
            _log_failure(propose(server, POLICIES, policy))
        token = _token(str(uuid.uuid4()), first.secret, first.name, policy_id)
        _log_failure(propose(server, TOKENS, token))

    def _create_management_token(self, secret: str) -> Future[object]:
        token = _token(str(uuid.uuid4()), secret, "Initial Management Token")
        if self._server.state.table_index(BOOTSTRAP) > 1:
            return propose(self._server, TOKENS, token)
        return _bootstrap(self._server, token, 0)

    def stop(self) -> None:
        """Do nothing, because this routine has no background task."""


def _token(
    accessor: str, secret: str, description: str, policy: str = MANAGEMENT_ID
) -> ACLToken:
    token = ACLToken(
        accessor_id=accessor,
        secret_id=secret,
        description=description,
        policies=[ACLTokenPolicyLink(id=policy)] if policy else None,
        create_time=Time(time.time_ns()),
    )
    return replace(token, hash=hash_of(token, "accessor_id", "secret_id"))


def _bootstrap(server: Context, token: ACLToken, reset: int) -> Future[object]:
    body = {"ResetIndex": reset, "Token": to_plain(token)}
    return server.log.propose(commands.encode_plain(commands.ACL_BOOTSTRAP, body))


def _log_failure(done: Future[object]) -> None:
    def on_done(done: Future[object]) -> None:
        if not done.cancelled() and (error := done.exception()):
            _log.warning('failed to set up ACLs: error="%s"', error)

    done.add_done_callback(on_done)


def bootstrap(
    server: Context, args: ACLBootstrapRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``ACL.BootstrapTokens``: create and return the bootstrap management token.

    This succeeds only once. To bootstrap again, an operator writes the reset index from
    the error message into a file on the leader.
    """
    check_enabled(server)
    options = server.options
    if options.primary_datacenter not in ("", options.datacenter):
        # Only the primary datacenter can be bootstrapped.
        raise ConsulError("ACL support disabled")
    last = server.state.table_index(BOOTSTRAP)
    reset = _reset_index(server.options.acl.reset_file)
    if last > 1 and reset != last:
        if reset:
            raise ConsulError(
                f"Invalid bootstrap reset index (specified {reset}, "
                f"reset index: {last})"
            )
        raise PermissionDeniedError(
            f"Permission denied: ACL bootstrap no longer allowed (reset index: {last})"
        )
    description = "Bootstrap Token (Global Management)"
    secret = new_secret(server, args.bootstrap_secret)
    token = _token(str(uuid.uuid4()), secret, description)

    def on_applied(result: object) -> Reply:
        if reset:
            Path(server.options.acl.reset_file).unlink(missing_ok=True)
        stored = server.state.table(TOKENS).find(token.accessor_id) or token
        return Reply(
            replace(stored, policies=with_policy_names(server, stored.policies))
        )

    return then_shielded(_bootstrap(server, token, reset), on_applied)


def _reset_index(name: str) -> int:
    with suppress(OSError, ValueError):
        return int(Path(name).read_text("ascii")) if name else 0
    return 0


HANDLERS = {"ACL.BootstrapTokens": bootstrap}
