"""Applies ``http_config.block_endpoints`` to the RPC calls of UI pages.

A page calls methods directly, so each call is checked as if it had been sent to the
HTTP endpoint that offers the same data. A method that is not listed here is an error.
"""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from pyconsul.acl.kinds import AUTH_METHOD, BINDING_RULE, POLICY, ROLE, TOKEN, AclKind
from pyconsul.doctor import lost_servers
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import Caller, Reply

_Paths = str | Callable[[Any], Iterable[str]]
"""Paths below ``/v1/``: a format string for the arguments, or a function of them."""


class BlockedError(ConsulError):
    """A page needs an endpoint that the agent's configuration blocks."""

    def __init__(self, path: str, prefix: str) -> None:
        super().__init__(f"Endpoint is blocked by agent configuration: {path}")
        self.prefix = prefix


def check_endpoint(blocked: tuple[str, ...], path: str) -> None:
    """Raise ``BlockedError`` if the path below ``/v1/`` has a ``blocked`` prefix."""
    for prefix in blocked:
        if f"/v1/{path}".startswith(prefix):
            raise BlockedError(f"/v1/{path}", prefix)


def endpoints_of(method: str, args: Any) -> Iterable[str]:
    """Return the paths below ``/v1/`` that an API client would use for a call."""
    paths = ENDPOINTS[method]
    return [paths.format(args)] if isinstance(paths, str) else paths(args)


class RestrictedCaller:
    """The only ``Caller`` that pages get."""

    def __init__(self, caller: Caller, blocked: tuple[str, ...]) -> None:
        self._caller, self._blocked = caller, blocked

    def call(self, method: str, args: Any) -> Reply | Future[Reply]:
        """Make the call, or raise ``BlockedError``."""
        for path in endpoints_of(method, args):
            check_endpoint(self._blocked, path)
        return self._caller.call(method, args)


def _of_key(key: str) -> list[str]:
    is_record = key == lost_servers.KEY
    return ["operator/autopilot/lost-servers" if is_record else f"kv/{key}"]


def _of_token(args: Any) -> list[str]:
    # A secret must not appear in the error.
    return [f"acl/token/{'self' if args.token_id_type == 'secret' else args.token_id}"]


def _of_acl_kind(kind: AclKind) -> Iterator[tuple[str, _Paths]]:
    def of_write(args: Any) -> list[str]:
        record = getattr(args, kind.field)
        key = record.name if kind.is_keyed_by_name else record.id
        return [f"acl/{kind.path}/{key}".removesuffix("/")]

    yield kind.rpc("List"), f"acl/{kind.plural_path}"
    yield kind.rpc("Read"), f"acl/{kind.path}/{{0.{kind.key_field}}}"
    yield kind.rpc("Delete"), f"acl/{kind.path}/{{0.{kind.key_field}}}"
    yield kind.rpc("Set"), of_write


ENDPOINTS: dict[str, _Paths] = {
    **{
        method: paths
        for kind in (AUTH_METHOD, BINDING_RULE, POLICY, ROLE, TOKEN)
        for method, paths in _of_acl_kind(kind)
    },
    "ACL.AdviceCheck": "acl/advice/check",
    "ACL.AdviceList": "acl/advice",
    "ACL.AdviceRead": "acl/advice/{0.accessor_id}",
    "ACL.Explain": "acl/explain",
    "ACL.Logout": "acl/logout",
    "ACL.OIDCAuthURL": "acl/oidc/auth-url",
    "ACL.OIDCCallback": "acl/oidc/callback",
    "ACL.OIDCMethodList": "acl/oidc/auth-url",
    "ACL.PolicyBatchRead": lambda args: [f"acl/policy/{i}" for i in args.policy_ids],
    "ACL.RoleBatchRead": lambda args: [f"acl/role/{i}" for i in args.role_ids],
    "ACL.TokenClone": "acl/token/{0.acl_token.accessor_id}/clone",
    "ACL.TokenRead": _of_token,
    "ACL.TokenSet": lambda args: [
        "acl/token" if args.create else f"acl/token/{args.acl_token.accessor_id}"
    ],
    "Catalog.ListDatacenters": "catalog/datacenters",
    "Catalog.ListNodes": "catalog/nodes",
    "Catalog.ListServices": "catalog/services",
    "ConfigEntry.Apply": "config",
    "ConfigEntry.Delete": "config/{0.entry.kind}/{0.entry.name}",
    "ConfigEntry.Get": "config/{0.kind}/{0.name}",
    "ConfigEntry.List": "config/{0.kind}",
    "ConnectCA.Roots": "connect/ca/roots",
    "Coordinate.ListDatacenters": "coordinate/datacenters",
    "Coordinate.ListNodes": "coordinate/nodes",
    "DiscoveryChain.Get": "discovery-chain/{0.name}",
    "Health.ChecksInState": "health/state/{0.state}",
    "Health.ServiceNodes": "health/service/{0.service_name}",
    "Intention.Apply": "connect/intentions/exact",
    "Intention.List": "connect/intentions",
    "Intention.Match": "connect/intentions/match",
    "Internal.Changes": "internal/ui/changes",
    "Internal.NodeInfo": "internal/ui/node/{0.node}",
    "Internal.ServiceDump": "internal/ui/services",
    "Internal.Timeline": "internal/ui/timeline",
    "KVS.Apply": lambda args: _of_key(args.dir_ent.key),
    "KVS.Diff": "kv-history/diff/{0.key}",
    "KVS.Get": lambda args: _of_key(args.key),
    "KVS.History": "kv-history/changes/{0.key}",
    "KVS.List": "kv/{0.key}",
    "KVS.ListKeys": "kv/{0.prefix}",
    "KVS.Rollback": "kv-history/rollback/{0.key}",
    "Operator.AutopilotGetConfiguration": "operator/autopilot/configuration",
    "Operator.RaftGetConfiguration": "operator/raft/configuration",
    "Operator.ReplicationStatus": "operator/replication",
    "Operator.ServerCharts": "operator/autopilot/health",
    "Operator.ServerHealth": "operator/autopilot/health",
    "Operator.TransferLeader": "operator/raft/transfer-leader",
    "Override.Apply": "override/{0.override.name}",
    "Override.List": lambda args: [
        f"override/{args.name}" if args.name else "overrides"
    ],
    "Peering.List": "peerings",
    "Session.Apply": "session/destroy/{0.session.id}",
    "Session.Get": "session/info/{0.session_id}",
    "Session.List": "session/list",
    "Session.NodeSessions": "session/node/{0.node}",
    # Pages use transactions only to edit keys, which Consul's UI does one at a time.
    "Txn.Apply": lambda args: [f"kv/{op.kv.dir_ent.key}" for op in args.ops],
}
