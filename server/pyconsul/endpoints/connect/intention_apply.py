"""``Intention.Apply``: create, update and delete intentions.

An intention that is written by source and destination name has no ID. An intention
created through the legacy API has an ID. It keeps that ID until the intentions of its
destination are changed by name or through the config entry.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from asyncio import Future
from functools import partial
from typing import Any, Protocol

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import Claims
from pyconsul.endpoints.connect import config_entry
from pyconsul.endpoints.connect.ca_manager import CAManager
from pyconsul.endpoints.connect.config_entry import authorize_write, warn_of_evasion
from pyconsul.endpoints.connect.config_entry_changes import (
    copy_stored_protocol,
    find_entry,
)
from pyconsul.endpoints.connect.entry_costs import check_source_cost
from pyconsul.endpoints.connect.intention import check_namespace
from pyconsul.endpoints.connect.intention_migration import (
    IntentionMigration,
    as_source,
    command_of,
)
from pyconsul.endpoints.leader.cluster_tasks import ClusterContext
from pyconsul.entry_kinds.service_intentions import (
    ServiceIntentions,
    Source,
    check_no_partial_wildcard,
    check_providers,
    jwt_requirement,
    partial_wildcard_error,
)
from pyconsul.lib.futures import then_shielded
from pyconsul.state.tables.intentions import KIND, find_source
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import BadRequestError, ConsulError, multi_error
from pyconsul.types.gomsgpack import Plain, from_plain, to_plain
from pyconsul.types.gotime import Time
from pyconsul.types.intentions import (
    NAMESPACE,
    WILDCARD,
    Intention,
    IntentionMutation,
    IntentionRequest,
    NamedService,
    SourceIntention,
    intention_hash,
    precedence,
)
from pyconsul.types.messages import Reply
from pyconsul.types.wire_fields import decode_block, without_hash

_DESCRIPTION_MAX = 512
"""The maximum description size in bytes, which Consul enforces on legacy intentions."""


class IntentionContext(ClusterContext, Protocol):
    """A server context with the CA manager and the intention migration state."""

    ca: CAManager
    intentions: IntentionMigration


def apply(
    server: IntentionContext, args: IntentionRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Intention.Apply``: create, update or delete an intention and return its ID.

    The result is ``""`` for an intention that is identified by name instead of by ID.
    """
    server.ca.check_enabled()
    given = args.intention or Intention()
    check_namespace("source", given.source_ns)
    check_namespace("destination", given.destination_ns)
    if given.source_peer or given.source_sameness_group:
        field = "SourcePeer" if given.source_peer else "SourceSamenessGroup"
        raise ConsulError(
            f"{field} field is not supported on this endpoint. Use config entries"
            " instead"
        )
    write = _WRITES.get((args.op, bool(given.id)))
    if write is None:
        raise ConsulError(f"Invalid Intention operation: {args.op}")
    return write(server, given, authz)


# -- by id


def _create(
    server: IntentionContext, given: Intention, authz: Authorizer
) -> Future[Reply]:
    claims = authorize_write(server, authz, KIND, given.destination_name)
    if given.id:
        raise ConsulError("ID must be empty when creating a new intention")
    _check(given)
    now = Time(time.time_ns())
    new = _complete(replace(given, id=str(uuid.uuid4()), created_at=now))
    if server.intentions.uses_legacy_format():
        if _by_names(server, new) is not None:
            raise ConsulError(
                f"duplicate intention found: {new.source_name} => "
                f"{new.destination_name}"
            )
        return _write_legacy(server, "create", new)
    value = _validated_source(server, new.destination_name, as_source(new))
    destination = NamedService(name=new.destination_name)
    mutation = IntentionMutation(destination=destination, value=value)
    return _propose(server, claims, "create", mutation, new.id)


def _update(
    server: IntentionContext, given: Intention, authz: Authorizer
) -> Future[Reply]:
    stored = _by_id(server, given.id)
    if stored is None:
        raise ConsulError(f"Cannot modify non-existent intention: '{given.id}'")
    claims = authorize_write(server, authz, KIND, stored.destination_name)
    if given.destination_name != stored.destination_name:
        raise ConsulError(
            "Cannot modify DestinationNS or DestinationName for an intention once it"
            " exists."
        )
    _check(given)
    new = _complete(replace(given, created_at=stored.created_at))
    if server.intentions.uses_legacy_format():
        return _write_legacy(server, "update", new)
    value = _validated_source(server, new.destination_name, as_source(new))
    return _propose(
        server, claims, "update", IntentionMutation(id=new.id, value=value), new.id
    )


def _delete(
    server: IntentionContext, given: Intention, authz: Authorizer
) -> Future[Reply]:
    stored = _by_id(server, given.id)
    if stored is None:
        raise ConsulError(f"Cannot delete non-existent intention: '{given.id}'")
    claims = authorize_write(server, authz, KIND, stored.destination_name)
    if server.intentions.uses_legacy_format():
        return _write_legacy(server, "delete", stored)
    return _propose(server, claims, "delete", IntentionMutation(id=given.id), given.id)


def _check(given: Intention) -> None:
    """Validate a legacy intention and report all problems in one error."""
    problems: list[str] = []
    for end in ("Source", "Destination"):
        name = given.source_name if end == "Source" else given.destination_name
        if not name:
            problems.append(f"{end}Name must be set")
        elif WILDCARD in name and name != WILDCARD:
            problems.append(partial_wildcard_error(f"{end}Name"))
    if given.source_type not in ("", "consul"):
        problems.append("SourceType must be set to 'consul'")
    if given.jwt_providers():
        problems.append("JWT must not be set on an intention with an ID")
    if given.permissions:
        problems.append("Permissions must not be set on an intention with an ID")
    elif given.action not in ("allow", "deny"):
        problems.append("Action must be set to 'allow' or 'deny'")
    if len(given.description.encode()) > _DESCRIPTION_MAX:
        problems.append(f"Description exceeds maximum length {_DESCRIPTION_MAX}")
    if problems:
        raise ConsulError(multi_error(problems))


def _complete(given: Intention) -> Intention:
    """Return a copy of an intention with the fields that the server assigns filled in.

    These fields include the namespaces, the precedence, the update time and the hash.
    """
    new = replace(
        given,
        source_ns=NAMESPACE,
        destination_ns=NAMESPACE,
        source_type="consul",
        precedence=precedence(given.source_name, given.destination_name),
        updated_at=Time(time.time_ns()),
        meta=given.meta or {},
    )
    return replace(new, hash=intention_hash(new))


# -- by names


def _upsert(
    server: IntentionContext, given: Intention, authz: Authorizer
) -> Future[Reply]:
    claims = authorize_write(server, authz, KIND, given.destination_name)
    check_no_partial_wildcard("Name", given.destination_name)
    stored = _by_names(server, given)
    if given.meta and stored is None:
        raise ConsulError("Meta must not be specified")
    if given.meta and stored is not None and given.meta != stored.meta:
        raise ConsulError(
            "Meta must not be specified, or should be unchanged during an update."
        )
    if server.intentions.uses_legacy_format():
        if stored is None:
            return _create(server, given, authz)
        return _update(server, replace(given, id=stored.id, meta=stored.meta), authz)
    value = SourceIntention(
        name=given.source_name,
        action=given.action,
        permissions=given.permissions,
        type=given.source_type,
        description=given.description,
    )
    value = _validated_source(server, given.destination_name, value)
    _check_same_jwt(server, given)
    if _has_peers(server, given.destination_name):
        return asyncio.create_task(_rewrite_entry(server, given, value, authz))
    return _propose(server, claims, "upsert", _mutation_by_name(given, value))


def _remove(
    server: IntentionContext, given: Intention, authz: Authorizer
) -> Reply | Future[Reply]:
    claims = authorize_write(server, authz, KIND, given.destination_name)
    stored = _by_names(server, given)
    if stored is None:
        return Reply("")  # Deleting a missing intention succeeds.
    if server.intentions.uses_legacy_format():
        return _write_legacy(server, "delete", stored)
    if _has_peers(server, given.destination_name):
        return asyncio.create_task(_rewrite_entry(server, given, None, authz))
    return _propose(server, claims, "delete", _mutation_by_name(given))


def _check_same_jwt(server: IntentionContext, given: Intention) -> None:
    """Reject a ``JWT`` that differs from the one of the destination's config entry."""
    if given.jwt and given.jwt.providers:
        stored = find_entry(server, ServiceIntentions, given.destination_name)
        if given.jwt != jwt_requirement(stored.jwt if stored else None):
            raise BadRequestError(
                "JWT applies to all sources of a destination; set it in the "
                "service-intentions config entry, or in Permissions"
            )


def _has_peers(server: IntentionContext, destination: str) -> bool:
    row = server.state.config_entry(KIND, destination).value
    return any(map(_is_elsewhere, (row and row.record.fields["Sources"]) or ()))


def _is_elsewhere(source: Plain) -> bool:
    return bool(source.get("Peer") or source.get("SamenessGroup"))


async def _rewrite_entry(
    server: IntentionContext,
    given: Intention,
    value: SourceIntention | None,
    authz: Authorizer,
) -> Reply:
    """Replace or delete a local source with a check-and-set of its whole entry.

    An intention command would change the first source of that name, even a peer's.
    """
    while row := server.state.config_entry(KIND, given.destination_name).value:
        sources: list[Plain] = [
            dict(source)
            for source in row.record.fields["Sources"]
            if _is_elsewhere(source) or source["Name"] != given.source_name
        ]
        sources += [to_plain(value)] if value else []
        fields = without_hash(row.record.fields) | {"Sources": sources}
        request = ConfigEntryRequest(
            op="upsert-cas",
            entry=replace(row.record, fields=fields),
            datacenter=server.options.datacenter,
        )
        result = config_entry.apply(server, request, authz)
        if (await result if isinstance(result, Future) else result).value:
            return Reply("")
    raise ConsulError(f'the intentions of "{given.destination_name}" were deleted')


def _mutation_by_name(
    given: Intention, value: SourceIntention | None = None
) -> IntentionMutation:
    return IntentionMutation(
        destination=NamedService(name=given.destination_name),
        source=NamedService(name=given.source_name),
        value=value,
    )


# -- shared helpers


def _by_id(server: IntentionContext, intention_id: str) -> Intention | None:
    intentions: list[Intention] = server.state.intentions().value
    return next((i for i in intentions if i.id == intention_id), None)


def _by_names(server: IntentionContext, like: Intention) -> Intention | None:
    intentions: list[Intention] = server.state.intentions(
        [service_key(like.destination_name)]
    ).value
    local = (i for i in intentions if not (i.source_peer or i.source_sameness_group))
    return next((i for i in local if i.source_name == like.source_name), None)


def _validated_source(
    server: IntentionContext, destination: str, value: SourceIntention
) -> SourceIntention:
    """Validate and normalize one intention for the service ``destination``.

    ``value`` is an item for the ``Sources`` list of that service's
    ``service-intentions`` config entry. Error messages give the item's position in the
    list.
    """
    row = server.state.config_entry(KIND, destination).value
    sources: list[Any] = row.record.fields["Sources"] or [] if row is not None else []
    at = find_source(sources, value.legacy_id, value.name)
    plain: Plain = to_plain(value)
    source = decode_block(plain, Source)
    check_source_cost(source, at, ServiceIntentions.of(row.record) if row else None)
    source.validate(f"Sources[{at}]", destination)
    check_providers(source.jwt_providers(), partial(find_entry, server))
    source.normalize(plain, destination)
    return from_plain(plain, SourceIntention)


def _propose(
    server: IntentionContext,
    claims: Claims,
    op: str,
    mutation: IntentionMutation,
    intention_id: str = "",
) -> Future[Reply]:
    datacenter = server.options.datacenter
    request = IntentionRequest(op=op, mutation=mutation, datacenter=datacenter)
    copy_stored_protocol(server)
    proposed = server.log.propose(server.older_servers.marked(command_of(request)))
    server.pending.track(proposed, claims)

    def applied(_: object) -> Reply:
        warn_of_evasion(server, mutation.destination.name)
        return Reply(intention_id)

    return then_shielded(proposed, applied)


def _write_legacy(
    server: IntentionContext, op: str, intention: Intention
) -> Future[Reply]:
    request = IntentionRequest(op=op, intention=intention)
    proposed = server.intentions.propose(request)
    return then_shielded(proposed, lambda _: Reply(intention.id))


_WRITES = {
    ("create", False): _create,
    ("create", True): _create,
    ("update", True): _update,
    ("delete", True): _delete,
    ("upsert", False): _upsert,
    ("delete", False): _remove,
}
"""The functions that handle each type of intention write.

A key is a pair of the operation name and a flag that is true if the request has an
intention ID.
"""


HANDLERS = {"Intention.Apply": apply}
