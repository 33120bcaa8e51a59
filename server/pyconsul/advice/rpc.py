"""Call RPC handlers and record the ACL permissions that their requests need.

Recording may add at most 5 % to the cost of a request, which is about 2 microseconds
for a KV read. Each method therefore gets a function that does only what it needs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.advice.needs import Derive, Need, acting_token
from pyconsul.advice.recorder import HitCell, Recorder, allows
from pyconsul.calls.methods import METHODS
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.types.messages import DeregisterRequest, KeyRequest, KVSRequest

Handler = Callable[[Any, Any, Authorizer], Any]
RecordedCall = Callable[[Handler, Any, Any, Authorizer, str], Any]
"""Calls ``handler(server, args, authz)`` and records the request under a token."""


def recorded_calls(recorder: Recorder, state: StateStore) -> dict[str, RecordedCall]:
    """Return the recording function of each RPC method."""
    needs, traced = recorder.needs, _traced(recorder)
    calls = {
        name: _public if method.permission.is_public else traced
        for name, method in METHODS.items()
    }
    calls |= {name: _listed(recorder, state, one) for name, one in needs.items()}
    for name in ("PreparedQuery.Execute", "PreparedQuery.ExecuteRemote"):
        calls[name] = _query(recorder, state, needs[name])
    calls["Catalog.Deregister"] = _deregister(recorder, state)
    calls["KVS.Get"] = _key_read(recorder)
    calls["KVS.Apply"] = _key_write(recorder)
    calls["Health.ServiceNodes"] = _service_read(recorder, calls["Health.ServiceNodes"])
    calls["Session.Renew"] = _renewal(recorder, state)
    return calls


def _public(handler: Handler, server: Any, args: Any, authz: Authorizer, _: str) -> Any:
    return handler(server, args, authz)


def _traced(recorder: Recorder) -> RecordedCall:
    """Record the permissions that the handler checks."""

    def call(
        handler: Handler, server: Any, args: Any, authz: Authorizer, token: str
    ) -> Any:
        needs: set[Need] = set()
        outer, authz.trace = authz.trace, needs
        try:
            result = handler(server, args, authz)
        finally:
            authz.trace = outer
            recorder.defer(token, needs, authz)
        if needs and type(result) is Read and result.cells:
            cell: Any = HitCell(recorder, token, authz, needs)
            result.cells += (cell,)
        return result

    return call


def _listed(recorder: Recorder, state: StateStore, derive: Derive) -> RecordedCall:
    """Record the permissions that ``derive`` finds in the request's arguments."""

    def call(
        handler: Handler, server: Any, args: Any, authz: Authorizer, token: str
    ) -> Any:
        # A write can remove the record that says which permission it needed.
        needs = derive(args, state)
        try:
            result = handler(server, args, authz)
        finally:
            recorder.defer(token, needs, authz)
        if type(result) is Read and result.cells and needs:
            cell: Any = HitCell(recorder, token, authz, needs)
            result.cells += (cell,)
        return result

    return call


def _key_read(recorder: Recorder) -> RecordedCall:
    """Record the read of one key like ``_listed``, but without creating any objects."""
    allowed = recorder.pending.allowed

    def call(
        handler: Handler, server: Any, args: KeyRequest, authz: Authorizer, token: str
    ) -> Read:
        try:
            result = handler(server, args, authz)
        except Exception:
            recorder.defer(token, (("key:read", args.key),), authz)
            raise
        try:
            allowed[authz][token]["key:read"].append(args.key)
        except KeyError:
            recorder.defer(token, (("key:read", args.key),), authz)
        cell = result.cells[0]
        cell.observer, cell.request = recorder, args
        return result

    return call


def _key_write(recorder: Recorder) -> RecordedCall:
    """Record a KV write like ``_listed``, but without creating any objects."""
    allowed, derive = recorder.pending.allowed, recorder.needs["KVS.Apply"]

    def call(
        handler: Handler, server: Any, args: KVSRequest, authz: Authorizer, token: str
    ) -> Any:
        try:
            return handler(server, args, authz)
        finally:
            if authz.last_denied is not None or args.op == "delete-tree":
                recorder.defer(token, derive(args, None), authz)
            else:
                try:
                    allowed[authz][token]["key:write"].append(args.dir_ent.key)
                except KeyError:
                    recorder.defer(token, derive(args, None), authz)

    return call


def _service_read(recorder: Recorder, listed: RecordedCall) -> RecordedCall:
    """Record a plain query for one service's instances without creating any objects.

    Other queries are passed to ``listed``.
    """
    allowed, derive = recorder.pending.allowed, recorder.needs["Health.ServiceNodes"]

    def call(
        handler: Handler, server: Any, args: Any, authz: Authorizer, token: str
    ) -> Any:
        if args.connect or args.ingress or args.peer_name or not args.service_name:
            return listed(handler, server, args, authz, token)
        try:
            result = handler(server, args, authz)
        except Exception:
            recorder.defer(token, derive(args, None), authz)
            raise
        # Without a readable instance, the token might lack the permission.
        if authz.last_denied is not None or not result.value:
            cell = HitCell(recorder, token, authz, derive(args, None))
            result.cells += (cell,)
            recorder.defer(token, cell.needs, authz)
            return result
        try:
            kinds = allowed[authz][token]
            services, nodes = kinds["service:read?"], kinds["node_prefix:read?"]
        except KeyError:
            recorder.defer(token, derive(args, None), authz)
        else:
            services.append(args.service_name)
            nodes.append("")
        first = result.cells[0]
        first.observer, first.request = recorder, args
        return result

    return call


def _renewal(recorder: Recorder, state: StateStore) -> RecordedCall:
    """Record a session renewal from its reply, which saves a lookup of the session."""
    allowed, derive = recorder.pending.allowed, recorder.needs["Session.Renew"]

    def call(
        handler: Handler, server: Any, args: Any, authz: Authorizer, token: str
    ) -> Any:
        try:
            result = handler(server, args, authz)
        except Exception:
            recorder.defer(token, derive(args, state), authz)
            raise
        try:
            allowed[authz][token]["session:write"].append(result.value[0].node)
        except LookupError:  # The reply is empty if the session has expired.
            recorder.defer(token, derive(args, state), authz)
        return result

    return call


def _query(recorder: Recorder, state: StateStore, derive: Derive) -> RecordedCall:
    """Record a prepared query's execution under its stored token, if it has one."""

    def call(
        handler: Handler, server: Any, args: Any, authz: Authorizer, token: str
    ) -> Any:
        try:
            return handler(server, args, authz)
        finally:
            if acting := acting_token(args, state):
                token, authz = acting, ALLOW_ALL
            recorder.defer(token, derive(args, state), authz)

    return call


def _deregister(recorder: Recorder, state: StateStore) -> RecordedCall:
    """Record a deregistration, for which ``node:write`` can replace ``service:write``.

    Agents remove any service of their node with ``node:write``. That permission is
    recorded if the token already uses it on the node, or lacks the other one.
    """
    derive = recorder.needs["Catalog.Deregister"]

    def call(
        handler: Handler,
        server: Any,
        args: DeregisterRequest,
        authz: Authorizer,
        token: str,
    ) -> Any:
        needs = derive(args, state)
        if recorder.has_used(token, authz, "node:write", args.node) or not all(
            allows(authz, kind, name) for kind, name in needs
        ):
            needs = (("node:write", args.node),)
        try:
            return handler(server, args, authz)
        finally:
            recorder.defer(token, needs, authz)

    return call
