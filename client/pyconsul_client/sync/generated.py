"""The calls of ``SyncClient``. Do not edit: ``make docs`` generates this file."""

from __future__ import annotations

import builtins
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, TypeVar

from ..api.acl import (
    ACLAuthMethod,
    ACLBindingRule,
    ACLPolicy,
    ACLRole,
    ACLToken,
)
from ..api.kv_history import (
    KVChange,
    KVDifference,
    KVRetention,
    KVRollback,
    Point,
)
from ..api.query import PreparedQuery, PreparedQueryResult
from ..caller import CLIENT_TIMEOUT, PLAIN, Found, Page, Read
from ..client import Client
from ..locks import LockRules
from ..options import Options
from ..records import (
    AgentService,
    CatalogNode,
    CatalogService,
    ChangeHistory,
    HealthCheck,
    KVPair,
    NodeServices,
    Override,
    OverrideResult,
    Peering,
    ServiceEntry,
    Session,
    TxnResponse,
    UserEvent,
)
from ..transport import REQUEST_TIMEOUT
from .handles import SyncLock, SyncRegistration
from .portal import Group, Portal

T = TypeVar("T")  # ``get_type_hints`` does not see the type parameters of a class.


class SyncACLObjectsApi[T](Group):
    """The ACL objects of one type. Definitions use the HTTP API's field names.

    ``id`` is a token's accessor ID, an auth method's name, or another object's ID.
    """

    def create(
        self,
        definition: Mapping[str, Any],
        *,
        dc: str = "",
        timeout: float | None = None,
    ) -> T:
        """Create an object and return it."""
        return self._call("create", timeout, definition, dc=dc)

    def get(
        self, id: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[T | None]:
        """Return an object; the result's value is ``None`` if it does not exist."""
        return self._call("get", timeout, id, how)

    def update(
        self,
        id: str,
        changes: Mapping[str, Any],
        *,
        dc: str = "",
        timeout: float | None = None,
    ) -> T:
        """Replace the fields in ``changes``, keep the others, and return the object.

        This reads and then writes the object, so it can overwrite a concurrent update.
        """
        return self._call("update", timeout, id, changes, dc=dc)

    def delete(self, id: str, *, dc: str = "", timeout: float | None = None) -> bool:
        """Delete an object; return ``False`` if it does not exist."""
        return self._call("delete", timeout, id, dc=dc)

    def list(
        self, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[builtins.list[T]]:
        """Return all objects of this type."""
        return self._call("list", timeout, how)


class SyncACLNamedObjectsApi[T](SyncACLObjectsApi[T]):
    """Policies or roles. Definitions use the HTTP API's field names."""

    def get_by_name(
        self, name: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[T | None]:
        """Return the object with a name; the value is ``None`` if there is none."""
        return self._call("get_by_name", timeout, name, how)


class SyncACLTokensApi(SyncACLObjectsApi[ACLToken]):
    """Tokens. ``id`` is the accessor ID, and definitions use the API's field names."""

    def self(self, *, timeout: float | None = None) -> ACLToken:
        """Return the client's own token."""
        return self._call("self", timeout)

    def delete(self, id: str, *, dc: str = "", timeout: float | None = None) -> bool:
        """Delete a token; raise ApiError 404 if no token has this accessor ID."""
        return self._call("delete", timeout, id, dc=dc)

    def clone(
        self,
        id: str,
        description: str = "",
        *,
        dc: str = "",
        timeout: float | None = None,
    ) -> ACLToken:
        """Create a token with the same permissions as another one."""
        return self._call("clone", timeout, id, description, dc=dc)


class SyncACLApi(Group):
    """Tokens, policies, roles, auth methods, binding rules and logins."""

    def __init__(self, portal: Portal, path: str) -> None:
        super().__init__(portal, path)
        self.auth_method = SyncACLObjectsApi[ACLAuthMethod](
            portal, path + "auth_method."
        )
        self.binding_rule = SyncACLObjectsApi[ACLBindingRule](
            portal, path + "binding_rule."
        )
        self.policy = SyncACLNamedObjectsApi[ACLPolicy](portal, path + "policy.")
        self.role = SyncACLNamedObjectsApi[ACLRole](portal, path + "role.")
        self.token = SyncACLTokensApi(portal, path + "token.")

    def bootstrap(self, secret: str = "", *, timeout: float | None = None) -> ACLToken:
        """Create the cluster's first management token, optionally with a given UUID."""
        return self._call("bootstrap", timeout, secret)

    def login(
        self,
        auth_method: str,
        bearer_token: str,
        meta: Mapping[str, str] | None = None,
        *,
        timeout: float | None = None,
    ) -> ACLToken:
        """Exchange a bearer token for an ACL token. The client's token is unchanged."""
        return self._call("login", timeout, auth_method, bearer_token, meta)

    def logout(self, *, timeout: float | None = None) -> None:
        """Delete the client's own token, which a login must have created."""
        return self._call("logout", timeout)

    def templated_policies(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return the templated policies by name, as the API's raw JSON."""
        return self._call("templated_policies", timeout)

    def preview(
        self,
        template: str,
        variables: Mapping[str, Any],
        *,
        timeout: float | None = None,
    ) -> ACLPolicy:
        """Return the policy that a templated policy generates from ``variables``."""
        return self._call("preview", timeout, template, variables)


class SyncAgentApi(Group):
    """The local agent's services and checks. Registrations survive agent restarts."""

    def self(self, *, timeout: float | None = None) -> dict[str, Any]:
        """Return the agent's configuration and member data, as the API's raw JSON."""
        return self._call("self", timeout)

    def members(
        self, *, wan: bool = False, timeout: float | None = None
    ) -> list[dict[str, Any]]:
        """Return the gossip members, as the API's raw JSON objects.

        With ``wan``, return the WAN pool, which is empty on a client agent.
        """
        return self._call("members", timeout, wan=wan)

    def services(
        self, filter: str = "", *, timeout: float | None = None
    ) -> dict[str, AgentService]:
        """Return the agent's services by service ID, optionally filtered."""
        return self._call("services", timeout, filter)

    def service(self, id: str, *, timeout: float | None = None) -> AgentService:
        """Return one of the agent's services; raise ApiError if it does not exist."""
        return self._call("service", timeout, id)

    def checks(
        self, filter: str = "", *, timeout: float | None = None
    ) -> dict[str, HealthCheck]:
        """Return the agent's checks by check ID, optionally filtered."""
        return self._call("checks", timeout, filter)

    def register_service(
        self, definition: Mapping[str, Any], *, timeout: float | None = None
    ) -> None:
        """Register a service with the agent.

        ``definition`` uses the HTTP API's field names, such as ``Name`` and ``Port``.
        It can include ``Check`` or ``Checks``.
        """
        return self._call("register_service", timeout, definition)

    def deregister_service(self, id: str, *, timeout: float | None = None) -> bool:
        """Deregister a service and its checks; return ``False`` for an unknown ID."""
        return self._call("deregister_service", timeout, id)

    def register_check(
        self, definition: Mapping[str, Any], *, timeout: float | None = None
    ) -> None:
        """Register a check; ``definition`` uses the HTTP API's field names."""
        return self._call("register_check", timeout, definition)

    def deregister_check(self, id: str, *, timeout: float | None = None) -> bool:
        """Deregister a check; return ``False`` for an unknown ID."""
        return self._call("deregister_check", timeout, id)

    def update_check(
        self, id: str, status: str, output: str = "", *, timeout: float | None = None
    ) -> None:
        """Set a TTL check's status to ``passing``, ``warning`` or ``critical``."""
        return self._call("update_check", timeout, id, status, output)

    def maintenance(
        self,
        enable: bool,
        reason: str = "",
        service_id: str = "",
        *,
        timeout: float | None = None,
    ) -> None:
        """Enable or disable maintenance mode for the node, or for one service."""
        return self._call("maintenance", timeout, enable, reason, service_id)


class SyncCatalogApi(Group):
    """The catalog: the servers' registry of nodes and services."""

    def datacenters(self, *, timeout: float | None = None) -> list[str]:
        """Return the known datacenters, nearest first."""
        return self._call("datacenters", timeout)

    def nodes(
        self, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[list[CatalogNode]]:
        """Return all nodes in the catalog."""
        return self._call("nodes", timeout, how)

    def services(
        self, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[dict[str, list[str]]]:
        """Return a mapping from each service name to the tags of its instances."""
        return self._call("services", timeout, how)

    def service(
        self,
        name: str,
        tags: str | Sequence[str] = (),
        how: Read = PLAIN,
        *,
        timeout: float | None = None,
    ) -> Found[list[CatalogService]]:
        """Return a service's instances that have all ``tags``, regardless of health."""
        return self._call("service", timeout, name, tags, how)

    def node(
        self, name: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[NodeServices | None]:
        """Return a node and its services; ``value`` is ``None`` for an unknown node."""
        return self._call("node", timeout, name, how)

    def register(
        self, registration: Mapping[str, Any], *, timeout: float | None = None
    ) -> None:
        """Register a node, and optionally a service and a check, in the catalog.

        ``registration`` uses the HTTP API's field names, such as ``Node``, ``Service``
        and ``Check``.
        """
        return self._call("register", timeout, registration)

    def deregister(
        self,
        node: str,
        *,
        service_id: str = "",
        check_id: str = "",
        dc: str = "",
        timeout: float | None = None,
    ) -> None:
        """Deregister a node, or only its ``service_id`` or ``check_id`` entry."""
        return self._call(
            "deregister", timeout, node, service_id=service_id, check_id=check_id, dc=dc
        )


class SyncChangesApi(Group):
    """The last 24 hours of changes to checks, services, nodes, keys and leadership."""

    def list(
        self,
        since: float | str = "24h",
        *,
        service: str = "",
        category: str = "",
        how: Read = PLAIN,
        timeout: float | None = None,
    ) -> Found[ChangeHistory]:
        """Return the changes of a period, newest first, and the gaps in its history.

        ``since`` is a number of seconds or a duration before now, or an RFC 3339 time.
        ``category`` is ``health``, ``deployments``, ``kv`` or ``elections``. Raises
        ApiError if the agent or its servers run Consul.
        """
        return self._call(
            "list", timeout, since, service=service, category=category, how=how
        )


class SyncConfigApi(Group):
    """Config entries, including intentions, as dicts with the API's field names."""

    def get(
        self, kind: str, name: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[dict[str, Any] | None]:
        """Return an entry; the result's value is ``None`` if it does not exist."""
        return self._call("get", timeout, kind, name, how)

    def list(
        self, kind: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[builtins.list[dict[str, Any]]]:
        """Return the entries of a kind, such as ``service-defaults``."""
        return self._call("list", timeout, kind, how)

    def put(
        self,
        entry: Mapping[str, Any],
        *,
        cas: int | None = None,
        dc: str = "",
        timeout: float | None = None,
    ) -> bool:
        """Create or replace an entry, which has a ``Kind`` and a ``Name``.

        Returns ``False`` if ``cas`` is given and does not match its ModifyIndex.
        """
        return self._call("put", timeout, entry, cas=cas, dc=dc)

    def delete(
        self,
        kind: str,
        name: str,
        *,
        cas: int | None = None,
        dc: str = "",
        timeout: float | None = None,
    ) -> bool:
        """Delete an entry; return ``False`` if ``cas`` is not its ModifyIndex."""
        return self._call("delete", timeout, kind, name, cas=cas, dc=dc)


class SyncEventApi(Group):
    """User events, which are broadcast by gossip without guaranteed delivery."""

    def fire(
        self,
        name: str,
        payload: bytes | str = b"",
        *,
        node: str = "",
        service: str = "",
        tag: str = "",
        dc: str = "",
        timeout: float | None = None,
    ) -> UserEvent:
        """Fire a user event and return it.

        ``node``, ``service`` and ``tag`` are regular expressions that limit which nodes
        receive the event.
        """
        return self._call(
            "fire", timeout, name, payload, node=node, service=service, tag=tag, dc=dc
        )

    def list(
        self, name: str = "", how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[builtins.list[UserEvent]]:
        """Return up to 256 recent events, oldest first, optionally filtered by name."""
        return self._call("list", timeout, name, how)


class SyncHealthApi(Group):
    """Queries for health checks and for service instances with their checks."""

    def service(
        self,
        name: str,
        tags: str | Sequence[str] = (),
        *,
        passing: bool = False,
        how: Read = PLAIN,
        timeout: float | None = None,
    ) -> Found[list[ServiceEntry]]:
        """Return a service's instances that have all ``tags``, with their checks.

        With ``passing``, return only the instances whose checks are all passing.
        """
        return self._call("service", timeout, name, tags, passing=passing, how=how)

    def node(
        self, name: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[list[HealthCheck]]:
        """Return all checks of a node."""
        return self._call("node", timeout, name, how)

    def checks(
        self, service: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[list[HealthCheck]]:
        """Return the checks of a service's instances."""
        return self._call("checks", timeout, service, how)

    def state(
        self, state: str = "any", how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[list[HealthCheck]]:
        """Return the checks in a state: any, passing, warning or critical."""
        return self._call("state", timeout, state, how)


class SyncKVHistoryApi(Group):
    """The earlier values of keys. With ``recurse``, ``key`` is a prefix."""

    def enable(
        self,
        prefix: str,
        *,
        max_versions: int | None = None,
        max_age: float | None = None,
        max_bytes: int | None = None,
        dc: str = "",
        timeout: float | None = None,
    ) -> KVRetention:
        """Start a prefix's history or change its bounds; ``max_age`` is in seconds."""
        return self._call(
            "enable",
            timeout,
            prefix,
            max_versions=max_versions,
            max_age=max_age,
            max_bytes=max_bytes,
            dc=dc,
        )

    def disable(
        self, prefix: str, *, dc: str = "", timeout: float | None = None
    ) -> None:
        """Stop and delete a prefix's history."""
        return self._call("disable", timeout, prefix, dc=dc)

    def prefixes(
        self, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[list[KVRetention]]:
        """Return the prefixes that have a history."""
        return self._call("prefixes", timeout, how)

    def changes(
        self,
        key: str,
        how: Read = PLAIN,
        *,
        recurse: bool = False,
        timeout: float | None = None,
    ) -> Iterator[KVChange]:
        """Yield writes and deletions, newest first."""
        return self._iterate("changes", timeout, key, how, recurse=recurse)

    def entries(
        self,
        key: str,
        at: Point,
        how: Read = PLAIN,
        *,
        recurse: bool = False,
        timeout: float | None = None,
    ) -> Iterator[KVPair]:
        """Yield the entries that existed at a point."""
        return self._iterate("entries", timeout, key, at, how, recurse=recurse)

    def diff(
        self,
        key: str,
        old: Point,
        new: Point | None = None,
        how: Read = PLAIN,
        *,
        recurse: bool = False,
        timeout: float | None = None,
    ) -> Iterator[KVDifference]:
        """Yield the keys that differ between ``old`` and ``new``, by default now."""
        return self._iterate("diff", timeout, key, old, new, how, recurse=recurse)

    def rollback(
        self,
        key: str,
        at: Point,
        *,
        recurse: bool = False,
        skip_unknown: bool = False,
        force: bool = False,
        dc: str = "",
        timeout: float | None = None,
    ) -> KVRollback:
        """Restore the values of a point. Keys that a session holds need ``force``.

        A large rollback takes several transactions. After a TransportError, or an
        ApiError that says "incomplete", repeat the call with the same point.
        """
        return self._call(
            "rollback",
            timeout,
            key,
            at,
            recurse=recurse,
            skip_unknown=skip_unknown,
            force=force,
            dc=dc,
        )

    def purge(
        self,
        key: str,
        *,
        recurse: bool = False,
        dc: str = "",
        timeout: float | None = None,
    ) -> int:
        """Delete earlier values, and return their number."""
        return self._call("purge", timeout, key, recurse=recurse, dc=dc)


class SyncKVApi(Group):
    """The KV store. Values are limited to 512 KiB by default, and a str is UTF-8."""

    def __init__(self, portal: Portal, path: str) -> None:
        super().__init__(portal, path)
        self.history = SyncKVHistoryApi(portal, path + "history.")

    def get(
        self, key: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[KVPair | None]:
        """Return a key's entry; the result's value is ``None`` for a missing key."""
        return self._call("get", timeout, key, how)

    def list(
        self, prefix: str = "", how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[builtins.list[KVPair]]:
        """Return the entries whose keys begin with ``prefix``, sorted by key."""
        return self._call("list", timeout, prefix, how)

    def keys(
        self,
        prefix: str = "",
        separator: str = "",
        how: Read = PLAIN,
        *,
        timeout: float | None = None,
    ) -> Found[builtins.list[str]]:
        """Return the names of the keys that begin with ``prefix``.

        With ``separator``, each name is truncated after the first separator that
        follows the prefix.
        """
        return self._call("keys", timeout, prefix, separator, how)

    def list_page(
        self,
        prefix: str = "",
        how: Read = PLAIN,
        *,
        limit: int = 1000,
        after: str = "",
        timeout: float | None = None,
    ) -> Page[KVPair]:
        """Return at most ``limit`` entries under a prefix, after the key ``after``."""
        return self._call("list_page", timeout, prefix, how, limit=limit, after=after)

    def keys_page(
        self,
        prefix: str = "",
        separator: str = "",
        how: Read = PLAIN,
        *,
        limit: int = 1000,
        after: str = "",
        timeout: float | None = None,
    ) -> Page[str]:
        """Return at most ``limit`` names like ``keys``, after the name ``after``."""
        return self._call(
            "keys_page", timeout, prefix, separator, how, limit=limit, after=after
        )

    def iterate(
        self,
        prefix: str = "",
        how: Read = PLAIN,
        *,
        page_size: int = 1000,
        timeout: float | None = None,
    ) -> Iterator[KVPair]:
        """Yield the entries under a prefix, reading one page at a time.

        Unlike ``list``, the entries can be from different moments.
        """
        return self._iterate("iterate", timeout, prefix, how, page_size=page_size)

    def put(
        self,
        key: str,
        value: bytes | str,
        *,
        flags: int = 0,
        cas: int | None = None,
        acquire: str = "",
        release: str = "",
        ttl: float | None = None,
        dc: str = "",
        timeout: float | None = None,
    ) -> bool:
        """Write a key; return ``False`` if a check-and-set or lock operation failed.

        ``cas`` is the ModifyIndex that the key must have; 0 means that the key must not
        exist. ``acquire`` and ``release`` are the ID of the session that locks or
        unlocks the key. The servers delete the key ``ttl`` seconds after this write. If
        the agent ignores ``ttl``, as Consul does, ProtocolError is raised.
        """
        return self._call(
            "put",
            timeout,
            key,
            value,
            flags=flags,
            cas=cas,
            acquire=acquire,
            release=release,
            ttl=ttl,
            dc=dc,
        )

    def delete(
        self,
        key: str,
        *,
        recurse: bool = False,
        cas: int | None = None,
        dc: str = "",
        timeout: float | None = None,
    ) -> bool:
        """Delete a key, or all keys with the prefix ``key`` if ``recurse`` is true.

        Returns ``False`` if ``cas`` is given and does not match the key's ModifyIndex.
        """
        return self._call("delete", timeout, key, recurse=recurse, cas=cas, dc=dc)


class SyncOverrideApi(Group):
    """Drains instances, or changes their tags or weights, through any agent."""

    def set(
        self,
        name: str,
        *,
        service: str = "",
        node: str = "",
        service_id: str = "",
        tag: str = "",
        drain: bool = False,
        add_tags: Sequence[str] = (),
        remove_tags: Sequence[str] = (),
        weight: int = 0,
        reason: str = "",
        cas: int | None = None,
        dry_run: bool = False,
        dc: str = "",
        timeout: float | None = None,
    ) -> OverrideResult:
        """Create or replace a rule. ``cas`` is its ``modify_index``, or 0 if new."""
        return self._call(
            "set",
            timeout,
            name,
            service=service,
            node=node,
            service_id=service_id,
            tag=tag,
            drain=drain,
            add_tags=add_tags,
            remove_tags=remove_tags,
            weight=weight,
            reason=reason,
            cas=cas,
            dry_run=dry_run,
            dc=dc,
        )

    def delete(
        self,
        name: str,
        *,
        cas: int | None = None,
        dry_run: bool = False,
        dc: str = "",
        timeout: float | None = None,
    ) -> OverrideResult:
        """Delete a rule, if it exists."""
        return self._call("delete", timeout, name, cas=cas, dry_run=dry_run, dc=dc)

    def get(
        self, name: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[Override | None]:
        """Return a rule, or ``None``."""
        return self._call("get", timeout, name, how)

    def list(
        self,
        *,
        service: str = "",
        node: str = "",
        how: Read = PLAIN,
        timeout: float | None = None,
    ) -> Found[list[Override]]:
        """Return all rules, or those that concern a service or node."""
        return self._call("list", timeout, service=service, node=node, how=how)


class SyncPeeringApi(Group):
    """Creates, lists and deletes the peerings with other clusters."""

    def generate_token(
        self,
        name: str,
        *,
        meta: Mapping[str, str] | None = None,
        server_external_addresses: Sequence[str] = (),
        timeout: float | None = None,
    ) -> str:
        """Create the peering ``name``, and return the token that the peer redeems."""
        return self._call(
            "generate_token",
            timeout,
            name,
            meta=meta,
            server_external_addresses=server_external_addresses,
        )

    def establish(
        self,
        name: str,
        token: str,
        *,
        meta: Mapping[str, str] | None = None,
        timeout: float | None = None,
    ) -> None:
        """Redeem another cluster's token; ``name`` is the local name of that peer."""
        return self._call("establish", timeout, name, token, meta=meta)

    def list(
        self, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[list[Peering]]:
        """Return all peerings. A change of a stream's state does not end a wait."""
        return self._call("list", timeout, how)

    def delete(self, name: str, *, timeout: float | None = None) -> None:
        """Delete a peering and its imported services, if it exists."""
        return self._call("delete", timeout, name)


class SyncPreparedQueryApi(Group):
    """Prepared queries. Definitions use the HTTP API's field names."""

    def create(
        self,
        definition: Mapping[str, Any],
        *,
        dc: str = "",
        timeout: float | None = None,
    ) -> str:
        """Create a prepared query and return its ID."""
        return self._call("create", timeout, definition, dc=dc)

    def get(
        self, id: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[PreparedQuery | None]:
        """Return a definition; the result's value is ``None`` if it does not exist."""
        return self._call("get", timeout, id, how)

    def replace(
        self,
        id: str,
        definition: Mapping[str, Any],
        *,
        dc: str = "",
        timeout: float | None = None,
    ) -> None:
        """Replace the whole definition of a prepared query."""
        return self._call("replace", timeout, id, definition, dc=dc)

    def delete(self, id: str, *, dc: str = "", timeout: float | None = None) -> None:
        """Delete a prepared query."""
        return self._call("delete", timeout, id, dc=dc)

    def list(
        self, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[builtins.list[PreparedQuery]]:
        """Return all prepared queries."""
        return self._call("list", timeout, how)

    def execute(
        self,
        name: str,
        how: Read = PLAIN,
        *,
        limit: int | None = None,
        timeout: float | None = None,
    ) -> Found[PreparedQueryResult]:
        """Run the query with a name or ID, and return at most ``limit`` instances."""
        return self._call("execute", timeout, name, how, limit=limit)

    def explain(
        self, name: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> PreparedQuery:
        """Return the query that a name or ID selects, with its template filled in."""
        return self._call("explain", timeout, name, how)


class SyncSessionApi(Group):
    """Client methods for sessions, which hold locks on KV entries."""

    def create(
        self,
        name: str = "",
        *,
        ttl: float | str = "",
        lock_delay: float | str = "",
        behavior: str = "",
        node: str = "",
        node_checks: Sequence[str] | None = None,
        dc: str = "",
        timeout: float | None = None,
    ) -> str:
        """Create a session and return its ID.

        ``ttl`` and ``lock_delay`` are seconds, or Go durations such as ``"15s"``.
        ``behavior`` is ``release`` or ``delete``, and applies to the locked keys when
        the session is invalidated.

        ``node`` defaults to the agent's node, which other datacenters do not know. If
        you create a session with a TTL in another datacenter, it is therefore attached
        to a healthy server there. That session has no node checks, and it lasts as long
        as its TTL is renewed.
        """
        return self._call(
            "create",
            timeout,
            name,
            ttl=ttl,
            lock_delay=lock_delay,
            behavior=behavior,
            node=node,
            node_checks=node_checks,
            dc=dc,
        )

    def destroy(self, id: str, dc: str = "", *, timeout: float | None = None) -> None:
        """Destroy a session. Its keys can be locked again after the lock delay."""
        return self._call("destroy", timeout, id, dc)

    def renew(
        self, id: str, dc: str = "", *, timeout: float | None = None
    ) -> Session | None:
        """Renew a session's TTL and return the session.

        Returns ``None`` if the session no longer exists, in which case its locks are
        lost.
        """
        return self._call("renew", timeout, id, dc)

    def info(
        self, id: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[Session | None]:
        """Return a session by ID; the result's value is ``None`` if it is missing."""
        return self._call("info", timeout, id, how)

    def list(
        self, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[builtins.list[Session]]:
        """Return all sessions."""
        return self._call("list", timeout, how)

    def node(
        self, name: str, how: Read = PLAIN, *, timeout: float | None = None
    ) -> Found[builtins.list[Session]]:
        """Return the sessions of a node."""
        return self._call("node", timeout, name, how)


class SyncStatusApi(Group):
    """The addresses of the Raft leader and its peers."""

    def leader(self, *, timeout: float | None = None) -> str:
        """Return the leader's ``address:port``, or ``""`` if there is no leader."""
        return self._call("leader", timeout)

    def peers(self, *, timeout: float | None = None) -> list[str]:
        """Return the ``address:port`` of each Raft peer."""
        return self._call("peers", timeout)


class SyncTxnApi(Group):
    """Transactions, which apply several operations atomically."""

    def apply(
        self,
        operations: Sequence[Mapping[str, Any]],
        dc: str = "",
        *,
        timeout: float | None = None,
    ) -> TxnResponse:
        """Apply the operations atomically and return their results.

        If the transaction is rolled back, the result's ``errors`` give the reasons.
        Raises ApiError if the request is rejected before the transaction is attempted.
        """
        return self._call("apply", timeout, operations, dc)


class GeneratedClient(Group):
    """The part of ``SyncClient`` that mirrors ``Client``."""

    def __init__(
        self,
        address: str = "",
        token: str = "",
        datacenter: str = "",
        *,
        token_file: str | os.PathLike[str] = "",
        ca_file: str | os.PathLike[str] = "",
        client_cert: str | os.PathLike[str] = "",
        client_key: str | os.PathLike[str] = "",
        server_name: str = "",
        timeout: float = REQUEST_TIMEOUT,
        options: Options | None = None,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        client = Client(
            address,
            token,
            datacenter,
            token_file=token_file,
            ca_file=ca_file,
            client_cert=client_cert,
            client_key=client_key,
            server_name=server_name,
            timeout=timeout,
            options=options,
            environ=environ,
        )
        self.options = client.options
        self.queries = client.queries
        portal, path = Portal(client.options, timeout), ""
        super().__init__(portal, path)
        self.acl = SyncACLApi(portal, path + "acl.")
        self.agent = SyncAgentApi(portal, path + "agent.")
        self.catalog = SyncCatalogApi(portal, path + "catalog.")
        self.changes = SyncChangesApi(portal, path + "changes.")
        self.config = SyncConfigApi(portal, path + "config.")
        self.event = SyncEventApi(portal, path + "event.")
        self.health = SyncHealthApi(portal, path + "health.")
        self.kv = SyncKVApi(portal, path + "kv.")
        self.override = SyncOverrideApi(portal, path + "override.")
        self.peering = SyncPeeringApi(portal, path + "peering.")
        self.prepared_query = SyncPreparedQueryApi(portal, path + "prepared_query.")
        self.session = SyncSessionApi(portal, path + "session.")
        self.status = SyncStatusApi(portal, path + "status.")
        self.txn = SyncTxnApi(portal, path + "txn.")

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        params: Mapping[str, str | list[str]] | None = None,
        timeout: float = CLIENT_TIMEOUT,
    ) -> Any:
        """Call any other endpoint, such as ``/v1/operator/raft/configuration``.

        ``path`` is not percent-encoded. ``body`` is sent as JSON unless it is bytes or
        a string. A JSON response is decoded, and any other is returned as bytes.
        """
        return self._call(
            "request", None, method, path, body, params=params, timeout=timeout
        )

    def registration(
        self,
        definition: Mapping[str, Any],
        *,
        ttl: float | None = 15.0,
        drain: float | None = None,
        required: bool = True,
    ) -> SyncRegistration:
        """Return a context manager that keeps a service registered with the agent.

        ``definition`` is the same as for ``agent.register_service``. The service is
        registered again within five seconds if the agent loses it or the token changes.

        A heartbeat check fails ``ttl`` seconds after this process dies, and the agent
        deregisters the service ten minutes later. ``ttl=None`` omits that check.

        With ``drain``, SIGTERM deregisters the service, and reaches the server's own
        handler that many seconds later. With ``required=False``, a failure to register
        is logged and retried instead of raised.
        """
        return SyncRegistration(
            self._portal,
            lambda client: client.registration(
                definition, ttl=ttl, drain=drain, required=required
            ),
        )

    def lock(
        self,
        key: str,
        value: bytes | str = b"",
        *,
        name: str = "",
        timeout: float | None = None,
        rules: LockRules | None = None,
    ) -> SyncLock:
        """Return an exclusive lock on ``key``; acquire it with ``with``.

        ``value`` is stored in the key, so that other clients can identify the holder.
        ``name`` is the session name. ``timeout`` is the time to wait in seconds:
        ``None`` waits indefinitely, and 0 tries only once. The timeout never cancels
        the first attempt.

        To share a lock with ``consul lock PREFIX``, use the key ``PREFIX/.lock``.
        """
        return SyncLock(
            self._portal,
            lambda client: client.lock(
                key, value, name=name, timeout=timeout, rules=rules
            ),
        )

    def semaphore(
        self,
        prefix: str,
        limit: int,
        value: bytes | str = b"",
        *,
        name: str = "",
        timeout: float | None = None,
        rules: LockRules | None = None,
    ) -> SyncLock:
        """Return a semaphore with ``limit`` slots; acquire a slot with ``with``.

        All contenders must use the same ``limit``. The keys under ``prefix`` are
        compatible with ``consul lock -n``. The other parameters are the same as for
        ``lock``.
        """
        return SyncLock(
            self._portal,
            lambda client: client.semaphore(
                prefix, limit, value, name=name, timeout=timeout, rules=rules
            ),
        )

    def leader(self, key: str, *, timeout: float | None = None) -> KVPair | None:
        """Return the leader's KV entry at ``key``, or ``None`` if no leader exists."""
        return self._call("leader", timeout, key)
