"""Validation and Raft write helpers that the ACL endpoints share.

The helpers also hash ACL records and resolve links to policies and roles.
"""

from __future__ import annotations

import re
import uuid
from asyncio import Future
from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any

import msgspec
from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.templates import IDENTITY_NAME, find_template, templated_policy
from pyconsul.endpoints.context import Context
from pyconsul.lib.futures import then_shielded
from pyconsul.state.apply_acl_mesh import acl_delete_command, acl_write_command
from pyconsul.state.memdb.schema import Schema
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.declared import POLICIES, ROLES
from pyconsul.types.acl import (
    ACLNodeIdentity,
    ACLPolicy,
    ACLRole,
    ACLServiceIdentity,
    ACLTemplatedPolicy,
    ACLTokenPolicyLink,
    ACLTokenRoleLink,
)
from pyconsul.types.errors import (
    AclDisabledError,
    ConsulError,
    MissingAclRecordError,
    PermissionDeniedError,
)
from pyconsul.types.messages import Reply

RESERVED_ID_PREFIX = "00000000-0000-0000-0000-0000000000"
"""The ID prefix of built-in ACL records."""
REDACTED_SECRET = "<hidden>"
"""The placeholder that replaces a secret for callers with only ``acl:read``."""
NAME_RULE = "Only alphanumeric characters, '-' and '_' are allowed"
_IDENTITY_RULE = NAME_RULE.replace("Only", "Only lowercase")
_NAME = re.compile(r"[A-Za-z0-9_-]+")


def check_enabled(server: Context) -> None:
    """Raise ``AclDisabledError`` unless ACLs are on."""
    if not server.options.acl.enabled:
        raise AclDisabledError


def check_read(server: Context, authz: Authorizer) -> None:
    """Raise ``ConsulError`` unless ACLs are enabled and the token has ``acl:read``."""
    check_enabled(server)
    if not authz.acl_read():
        raise PermissionDeniedError


def check_write(server: Context, authz: Authorizer) -> None:
    """Raise ``ConsulError`` unless ACLs are enabled and the token has ``acl:write``."""
    check_enabled(server)
    if not authz.acl_write():
        raise PermissionDeniedError


def check_name(name: str, what: str, limit: int) -> None:
    """Raise ``ConsulError`` unless ``name`` is a valid name for an ACL object.

    ``what`` is the object type for the error message, and ``limit`` is the maximum
    length.
    """
    if not name:
        raise ConsulError(f"Invalid {what}: no Name is set")
    if len(name) > limit or _NAME.fullmatch(name) is None:
        raise ConsulError(f"Invalid {what}: invalid Name. {NAME_RULE}")


def is_uuid(text: str) -> bool:
    """Return whether a string is a UUID in its canonical form."""
    try:
        return str(uuid.UUID(text)) == text.lower()
    except ValueError:
        return False


def check_id(text: str, what: str) -> None:
    """Raise ``ConsulError`` if ``text`` is not a valid UUID.

    The message matches Consul's error for a failed lookup. ``what`` is the type of ACL
    record that the message names.
    """
    if len(text) != 36:
        reason = "index error: UUID must be 36 characters"
    elif not is_uuid(text):
        reason = "index error: Invalid UUID"
    else:
        return
    raise ConsulError(f"failed acl {what} lookup: {reason}")


def check_given_id(text: str, what: str) -> None:
    """Raise ``ConsulError`` if the ID of an ACL record being updated is not a UUID.

    ``what`` is the type of the record, for the error message.
    """
    if not is_uuid(text):
        raise ConsulError(f"{what} ID invalid UUID")


def hash_of(record: msgspec.Struct, *fields: str) -> bytes:
    """Return a hash of the attributes of an ACL record that ``fields`` lists.

    Comparing two hashes shows whether the record's content has changed.
    """
    values = [getattr(record, field) for field in fields]
    return blake2b(msgspec.msgpack.encode(values), digest_size=32).digest()


def stub_of[R: msgspec.Struct](
    record: msgspec.Struct, stub: type[R], **more: object
) -> R:
    """Convert an ACL record to ``stub``, the shorter type that list responses use."""
    names = (name for name in stub.__struct_fields__ if name not in more)
    return stub(**{name: getattr(record, name) for name in names}, **more)


def find_by_name[N: (ACLPolicy, ACLRole)](
    server: Context, kind: Schema[N], name: str
) -> N | None:
    """Return the policy or role with this name, ignoring case."""
    return next(iter(server.state.table(kind).where("Name", name.lower())), None)


# -- links


def link_policies(
    server: Context, links: Iterable[ACLTokenPolicyLink] | None
) -> list[ACLTokenPolicyLink] | None:
    """Convert policy links, given by name or ID, to links that have only the ID.

    Raises ``ConsulError`` if a policy does not exist.
    """
    policies = _linked(server, POLICIES, links or (), "policy")
    return [ACLTokenPolicyLink(id=policy) for policy in policies] or None


def link_roles(
    server: Context, links: Iterable[ACLTokenRoleLink] | None
) -> list[ACLTokenRoleLink] | None:
    """Convert role links, given by name or ID, to links that have only the ID.

    Raises ``ConsulError`` if a role does not exist.
    """
    roles = _linked(server, ROLES, links or (), "role")
    return [ACLTokenRoleLink(id=policy) for policy in roles] or None


def _linked[N: (ACLPolicy, ACLRole)](
    server: Context,
    kind: Schema[N],
    links: Iterable[ACLTokenPolicyLink | ACLTokenRoleLink],
    what: str,
) -> Sequence[str]:
    table = server.state.table(kind)
    ids: dict[str, None] = {}
    for link in links:
        if link.id:
            check_id(link.id, what)
            if table.find(link.id) is None:
                raise ConsulError(f'No such ACL {what} with ID "{link.id}"')
            ids[link.id] = None
            continue
        named = find_by_name(server, kind, link.name)
        if named is None:
            raise ConsulError(f'No such ACL {what} with name "{link.name}"')
        ids[named.id] = None
    return list(ids)


def read_with_links(server: Context, kind: Schema[Any], value: object) -> Read:
    """Wrap tokens or roles in a ``Read`` that also depends on what they link to.

    A link shows the current name of its policy or role, and disappears with it.
    """
    read = server.state.table(kind).as_read(value)
    read.depend_on(server.state.table(POLICIES).as_read(None))
    if kind is not ROLES:
        read.depend_on(server.state.table(ROLES).as_read(None))
    return read


def record_read(server: Context, read: Read, item: str, record: object | None) -> Read:
    """Make the read of one record wait only for that record and what it links to."""
    state, items = server.state, [item]
    holders = [record]
    for link in getattr(record, "roles", None) or ():
        items.append(state.table(ROLES).item(link.id))
        holders.append(state.table(ROLES).find(link.id))
    for holder in holders:
        links: Iterable[ACLTokenPolicyLink] = getattr(holder, "policies", None) or ()
        items += [state.table(POLICIES).item(link.id) for link in links]
    return state.table(POLICIES).journal.narrow(read, *items)


def with_policy_names(
    server: Context, links: Iterable[ACLTokenPolicyLink] | None
) -> list[ACLTokenPolicyLink] | None:
    """Return policy links with their current names, omitting deleted policies."""
    named = _named(server, POLICIES, (link.id for link in links or ()))
    return [
        ACLTokenPolicyLink(id=policy_id, name=name) for policy_id, name in named
    ] or None


def with_role_names(
    server: Context, links: Iterable[ACLTokenRoleLink] | None
) -> list[ACLTokenRoleLink] | None:
    """Return role links with their current names, omitting deleted roles."""
    named = _named(server, ROLES, (link.id for link in links or ()))
    return [
        ACLTokenRoleLink(id=policy_id, name=name) for policy_id, name in named
    ] or None


def _named[N: (ACLPolicy, ACLRole)](
    server: Context, kind: Schema[N], ids: Iterable[str]
) -> Iterable[tuple[str, str]]:
    table = server.state.table(kind)
    for link_id in ids:
        record = table.find(link_id)
        if record is not None:
            yield link_id, record.name


# -- identities


def validate_service_identities(
    given: Iterable[ACLServiceIdentity] | None, what: str, *, local: bool = False
) -> list[ACLServiceIdentity] | None:
    """Validate service identities and return them sorted, with one for each name.

    Identities with the same service name are merged. An invalid identity raises
    ``ConsulError``. ``what`` is ``token`` or ``role``, for the error message. ``local``
    is true for a local token, whose identities may not list datacenters.
    """
    by_name: dict[str, ACLServiceIdentity] = {}
    for identity in given or ():
        name = identity.service_name
        if not name:
            raise ConsulError(
                f"Service identity is missing the service name field on this {what}"
            )
        if local and identity.datacenters:
            raise ConsulError(
                f'Service identity "{name}" cannot specify a list of datacenters on a '
                "local token"
            )
        if not IDENTITY_NAME.fullmatch(name):
            raise ConsulError(
                f'Service identity "{name}" has an invalid name. {_IDENTITY_RULE}'
            )
        if known := by_name.get(name):
            both = _merged_datacenters(known.datacenters, identity.datacenters)
            identity = ACLServiceIdentity(service_name=name, datacenters=both)
        by_name[name] = identity
    return [by_name[name] for name in sorted(by_name)] or None


def validate_node_identities(
    given: Iterable[ACLNodeIdentity] | None, what: str
) -> list[ACLNodeIdentity] | None:
    """Return the node identities validated and without duplicates.

    Raises ``ConsulError`` for an invalid identity. ``what`` is ``token`` or ``role``,
    for the error message.
    """
    by_key: dict[tuple[str, str], ACLNodeIdentity] = {}
    for identity in given or ():
        if not identity.node_name:
            raise ConsulError(
                f"Node identity is missing the node name field on this {what}"
            )
        if not identity.datacenter:
            raise ConsulError(
                f"Node identity is missing the datacenter field on this {what}"
            )
        if not IDENTITY_NAME.fullmatch(identity.node_name):
            raise ConsulError(f"Node identity has an invalid name. {_IDENTITY_RULE}")
        by_key[identity.node_name, identity.datacenter] = identity
    return list(by_key.values()) or None


def validate_templated_policies(
    given: Iterable[ACLTemplatedPolicy] | None, what: str
) -> list[ACLTemplatedPolicy] | None:
    """Return the templated policies validated, with their IDs and without duplicates.

    ``what`` is ``token`` or ``role``, for the error message.
    """
    by_key: dict[tuple[str, str], ACLTemplatedPolicy] = {}
    for identity in given or ():
        if not identity.template_name:
            raise ConsulError(
                f"templated policy is missing the template name field on this {what}"
            )
        template = find_template(identity.template_name)
        template.check_variable(identity.variable)
        variable = identity.variable if template.needs_name else ""
        datacenters = identity.datacenters or None
        if known := by_key.get((template.name, variable)):
            datacenters = _merged_datacenters(known.datacenters, datacenters)
        policy = templated_policy(template.name, variable, datacenters)
        by_key[template.name, variable] = replace(policy, template_id=template.id)
    return list(by_key.values()) or None


def _merged_datacenters(
    first: list[str] | None, other: list[str] | None
) -> list[str] | None:
    """Return the union of two datacenter lists.

    An empty list or ``None`` means all datacenters. If either argument has that
    meaning, the result is ``None``.
    """
    return sorted({*first, *other}) if first and other else None


# -- writes


def propose[R: msgspec.Struct](
    server: Context, kind: Schema[R], *records: R
) -> Future[object]:
    """Propose a Raft command that stores ACL records."""
    command = acl_write_command(kind, records)
    return server.log.propose(server.older_servers.marked(command))


def propose_deletion[R: msgspec.Struct](
    server: Context, kind: Schema[R], *keys: str, **flags: bool
) -> Future[object]:
    """Propose a Raft command that deletes the ACL records with these keys."""
    return server.log.propose(acl_delete_command(kind, keys, **flags))


def delete_record[R: msgspec.Struct](
    server: Context, kind: Schema[R], noun: str, key: str, reply: Reply, **flags: bool
) -> Future[Reply]:
    """Delete an ACL record and return ``reply``, or raise ``MissingAclRecordError``.

    The state machine decides, because callers take that error for "already deleted",
    and a new or deposed leader's own state can lack a record that exists.
    """

    def deleted(count: object) -> Reply:
        if not count:
            raise MissingAclRecordError(noun)
        return reply

    return then_shielded(propose_deletion(server, kind, key, **flags), deleted)


def write_record[R: msgspec.Struct](
    server: Context, kind: Schema[R], record: R
) -> Future[R]:
    """Store an ACL record through Raft and return it with its Raft indexes."""

    def stored(result: object) -> R:
        return server.state.table(kind).find(kind.key(record)) or record

    return then_shielded(propose(server, kind, record), stored)
