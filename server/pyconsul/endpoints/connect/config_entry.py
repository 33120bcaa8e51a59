"""The ``ConfigEntry`` endpoints, gateway services and config entry replication."""

from __future__ import annotations

import asyncio
import logging
from asyncio import Future
from itertools import compress
from typing import Protocol

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import Claims, RecordKey, RecordKind, RecordWrites
from pyconsul.acl.rules import Level
from pyconsul.endpoints.connect.config_entry_changes import (
    check_against_stored,
    check_rate_limits,
    check_unused,
    check_with_consul,
    copy_stored_protocol,
    find_entry,
    with_readable_protocol,
    with_usable_weights,
)
from pyconsul.endpoints.connect.config_entry_transition import plan_transition
from pyconsul.endpoints.connect.entry_costs import check_cost
from pyconsul.endpoints.connect.intention_migration import (
    CONFIG_ENTRY_REPLICATOR,
    IntentionMigration,
)
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.federation.replication import FilteredByAclError, PrimaryCall
from pyconsul.entry_kinds import INVALID_KIND, UNSUPPORTED_KINDS, invalid_kind_error
from pyconsul.entry_kinds.mesh import Mesh
from pyconsul.entry_kinds.proxy_defaults import ProxyDefaults
from pyconsul.entry_kinds.registry import (
    KINDS,
    check_fixed_name,
    kind_named,
    stored_name,
)
from pyconsul.entry_kinds.service_defaults import ServiceDefaults
from pyconsul.entry_kinds.service_intentions import ServiceIntentions
from pyconsul.filter import compile_filter
from pyconsul.filter.config_entries import config_entry_schema
from pyconsul.lib.futures import then_shielded
from pyconsul.lib.lengths import check_name
from pyconsul.lib.timeslice import value_or_lazy
from pyconsul.mesh.normalization import evasion_warning
from pyconsul.state.memdb.watch import Read
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import encode_config_entry
from pyconsul.types.config_entries import (
    ConfigEntry,
    ConfigEntryQuery,
    ConfigEntryRequest,
    entry_key,
)
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.mesh import ConfigEntryListAllRequest
from pyconsul.types.messages import Reply, Row, ServiceSpecificRequest
from pyconsul.types.wire_fields import fill_zero_values

_log = logging.getLogger("server.intentions")

_INTENTIONS = ServiceIntentions.KIND


# -- reads


def get(server: Context, args: ConfigEntryQuery, authz: Authorizer) -> Read:
    """``ConfigEntry.Get``: return the row of a config entry, or ``None``."""
    if args.kind in UNSUPPORTED_KINDS:
        return server.state.config_read(None, {args.kind})
    _check_kind(args.kind)
    if not _may_read(authz, args.kind, args.name):
        raise PermissionDeniedError
    read = server.state.config_entry(args.kind, args.name)
    # The stored name can differ in case from the requested name.
    stored = read.value.record.name if read.value else args.name
    if stored != args.name and not _may_read(authz, args.kind, stored):
        raise PermissionDeniedError
    return read


def list_entries(server: Context, args: ConfigEntryQuery, authz: Authorizer) -> Read:
    """``ConfigEntry.List``: return the readable entries of one kind or all kinds.

    The list of an unsupported kind is empty, so that tools can walk all kinds.
    """
    if args.kind in UNSUPPORTED_KINDS:
        return server.state.config_read([], {args.kind})
    if args.kind:
        _check_kind(args.kind)
    if args.only_dialed_directly and args.kind == ServiceDefaults.KIND:
        read = server.state.directly_dialed()
    else:
        read = server.state.config_entries(args.kind)
    # ``allows_all`` says nothing about ``mesh``, which protects certificates' keys.
    if not authz.allows_all or authz.decide("mesh").level < Level.READ:
        read.value = [
            row
            for row in read.value
            if _may_read(authz, row.record.kind, row.record.name)
        ]
    if args.filter:
        matches = compile_filter(args.filter, config_entry_schema(args.kind))
        read.value = value_or_lazy(matches.select(read.value, lambda row: row.record))
    return read


def list_all(
    server: Context, args: ConfigEntryListAllRequest, authz: Authorizer
) -> Read:
    """``ConfigEntry.ListAll``: return the readable entries of the requested kinds.

    An empty list selects all supported kinds. A Consul secondary datacenter deletes the
    entries that are not listed, so it also gets those of unsupported kinds. They can
    hold secrets, and need ``acl:write`` as a snapshot does.
    """
    read = list_entries(server, ConfigEntryQuery(), authz)
    if args.kinds:
        wanted = frozenset(args.kinds)
        read.value = [row for row in read.value if row.record.kind in wanted]
        if authz.acl_write():
            for kind in sorted(wanted - KINDS.keys() - {""}):
                read.value += server.state.config_entries(kind).value
    return read


def gateway_services(
    server: Context, args: ServiceSpecificRequest, authz: Authorizer
) -> Read:
    """``Catalog.GatewayServices``: return the services linked to a gateway."""
    if not authz.service_read(args.service_name):
        raise PermissionDeniedError
    read = server.state.gateway_services(args.service_name)
    if not authz.allows_all:
        read.value = [link for link in read.value if authz.service_read(link.service)]
    return read


def _check_kind(kind: str) -> None:
    if kind not in KINDS:
        raise ConsulError(invalid_kind_error(kind))


def _may_read(authz: Authorizer, kind: str, name: str) -> bool:
    match kind_named(kind).READ_PERMISSION:
        case "service":
            return authz.service_read(name)
        case "intention":
            return authz.intention_read(name)
        case "mesh":
            return authz.mesh_read()
        case "proxy":
            return authz.can_write_any("service") or authz.mesh_read()
        case "":
            return True


# -- writes


class IntentionFormatContext(Context, Protocol):
    """A server context that knows how intentions are currently stored.

    Endpoints use it to check whether legacy intention records have been migrated, so
    that intentions can be written as config entries.
    """

    intentions: IntentionMigration


def apply(
    server: IntentionFormatContext, args: ConfigEntryRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``ConfigEntry.Apply``: create or update a config entry.

    Returns ``False`` if a check-and-set index does not match, and otherwise ``True``.
    """
    if args.op not in ("upsert", "upsert-cas"):
        raise ConsulError(f"invalid config entry operation type: {args.op}")
    request = replace(args, entry=normalise(args.entry, server))
    entry = request.entry
    try:
        claims = authorize_write(server, authz, entry.kind, entry.name, entry.fields)
    except PermissionDeniedError:
        key = RecordKey(RecordKind.CONFIG_ENTRY, entry.name, entry.kind)
        is_outdated = _is_stale(server, entry) or server.pending.is_pending(key)
        if args.op != "upsert-cas" or not is_outdated:
            raise
        # The overrides can be outdated too, and a denial would end a client's retries.
        authorize_write(server, authz, entry.kind, entry.name)
        return Reply(False)
    _authorize_destinations(authz, entry)
    check_against_stored(server, entry)
    request = replace(request, entry=with_usable_weights(server, request))
    if request.entry.kind == _INTENTIONS:
        server.intentions.check_entries()
    if args.op == "upsert" or not _is_stale(server, request.entry):
        check_rate_limits(server, request.entry, gone=False)
        server.state.check_change(request.entry, server.options.datacenter)
        check_with_consul(server, request.entry, gone=False)
        server.virtual_ips.assign(request.entry)
    return _propose(server, request, claims)


def _is_stale(server: Context, entry: ConfigEntry) -> bool:
    """Return whether a check-and-set write of the config entry ``entry`` must fail.

    The write must fail if the entry's ``ModifyIndex`` differs from that of the stored
    entry. A missing stored entry has the index 0.
    """
    row = server.state.config_entry(entry.kind, entry.name).value
    return entry.modify_index != (row.record.modify_index if row is not None else 0)


def delete(
    server: Context, args: ConfigEntryRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``ConfigEntry.Delete``: delete an entry; a missing entry is not an error.

    Returns ``False`` if a check-and-set index does not match, and otherwise ``True``.
    """
    entry = args.entry
    _check_kind(entry.kind)
    check_fixed_name(entry)
    entry = replace(entry, name=stored_name(entry))
    claims = authorize_write(server, authz, entry.kind, entry.name)
    op = args.op if args.op == "delete-cas" else "delete"
    if op == "delete" or not _is_stale(server, entry):
        check_unused(server, entry)
        check_rate_limits(server, entry, gone=True)
        server.state.check_change(entry, server.options.datacenter, gone=True)
        check_with_consul(server, entry, gone=True)
    return _propose(server, replace(args, op=op, entry=entry), claims)


def _propose(
    server: Context, request: ConfigEntryRequest, claims: Claims
) -> Future[Reply]:
    def applied(result: object) -> Reply:
        if request.entry.kind in (_INTENTIONS, Mesh.KIND):
            warn_of_evasion(server, request.entry.name, request.entry.kind)
        return Reply(result is not False)

    if request.entry.kind == ProxyDefaults.KIND:
        request = replace(request, entry=with_readable_protocol(server, request.entry))
    else:
        copy_stored_protocol(server)
    command = server.older_servers.marked(encode_config_entry(request))
    proposed = server.log.propose(command)
    server.pending.track(proposed, claims)
    return then_shielded(proposed, applied)


def warn_of_evasion(server: Context, name: str, kind: str = _INTENTIONS) -> None:
    """Log a warning if a crafted URL path can bypass an L7 intention's deny rule.

    This function runs after a change to the config entry that ``kind`` and ``name``
    identify. After a change to the ``mesh`` config entry, it checks all intentions.
    """
    state = server.state
    rows: list[Row | None] = (
        state.config_entries(_INTENTIONS).value
        if kind == Mesh.KIND
        else [state.config_entry(kind, name).value]
    )
    mesh = find_entry(server, Mesh, Mesh.FIXED_NAME) or Mesh()
    for row in filter(None, rows):
        if warning := evasion_warning(ServiceIntentions.of(row.record), mesh):
            _log.warning("%s", warning)
            return


def authorize_write(
    server: Context, authz: Authorizer, kind: str, name: str, fields: object = None
) -> Claims:
    """Raise ``PermissionDeniedError`` unless the token may change a config entry.

    Returns a ``Claims`` object that describes the write. The caller passes it to
    ``PendingWrites.track``, so that the ACL checks of later writes take this write into
    account before it is committed. An overlong new name raises ``BadRequestError``.
    """
    if kind_named(kind).IS_COMPUTED:
        raise PermissionDeniedError("Permission denied: only writeable by controller")
    writes = RecordWrites(authz, server.pending)
    if not writes.config_entry(kind, name, fields):
        raise PermissionDeniedError
    if server.state.config_entry(kind, name).value is None:
        check_name("Name", name)
    return writes.claims


def _authorize_destinations(authz: Authorizer, entry: ConfigEntry) -> None:
    """Require ``service:read`` on each service to which an entry sends traffic."""
    names = set(KINDS[entry.kind].of(entry).routed_services()) - {"", entry.name}
    # Every name is checked, so that the policy advice lists all that are missing.
    if denied := [name for name in sorted(names) if not authz.service_read(name)]:
        error = PermissionDeniedError()
        error.names = denied
        raise error


def normalise(entry: ConfigEntry, server: Context | None = None) -> ConfigEntry:
    """Validate a config entry and fill in its defaults; raises ``ConsulError``."""
    _check_kind(entry.kind)
    check_fixed_name(entry)
    name = stored_name(entry)
    if not name:
        raise ConsulError("Name is required")
    kind = KINDS[entry.kind]
    head = {"Kind": entry.kind, "Name": name} if kind.HAS_NAME else {}
    kind.fill_omitted(entry.fields)
    fields = fill_zero_values(kind.definitions(), entry.fields | head)
    content = kind.of(replace(entry, name=name, fields=fields))
    check_cost(content, find_entry(server, kind, name) if server else None)
    content.validate()
    content.normalize()
    return replace(entry, name=name, fields=content.stored)


# -- replication from the primary datacenter

_REPLICATED = frozenset(name for name, kind in KINDS.items() if not kind.IS_COMPUTED)
CONCURRENT_LOOKUPS = 64
"""The maximum number of concurrent config entry lookups in the primary datacenter.

Before replication deletes a local entry, a lookup confirms that ACLs did not merely
hide the entry from the primary's list.
"""


class ConfigEntryReplicator:
    """The ``Replicator`` for config entries."""

    name = CONFIG_ENTRY_REPLICATOR

    list_call = (
        "ConfigEntry.ListAll",
        ConfigEntryListAllRequest(kinds=sorted(_REPLICATED)),
    )

    def __init__(self, intentions: IntentionMigration) -> None:
        self._intentions = intentions

    async def changes(
        self, state: StateStore, remote: list[Row], ask: PrimaryCall
    ) -> list[bytes]:
        """Return the Raft commands that make local config entries match the primary's.

        The commands are ordered so that every intermediate state is valid.

        The primary's list omits the entries that the replication token may not read. An
        entry that is missing from the list is therefore requested by name. If that
        request is denied, the local entry is kept.
        """
        kinds = _REPLICATED
        if self._intentions.has_legacy_server():
            kinds = kinds - {_INTENTIONS}
        wanted = {
            entry_key(row.record.kind, row.record.name): row.record
            for row in remote
            if row.record.kind in kinds
        }
        stored = {
            entry_key(row.record.kind, row.record.name): row.record
            for row in state.config_entries("").value
        }
        missing = [entry for key, entry in stored.items() if key not in wanted]
        kept = [entry for entry in missing if entry.kind not in kinds]
        missing = [entry for entry in missing if entry.kind in kinds]
        hidden = await _hidden_entries(missing, ask)
        wanted |= {entry_key(entry.kind, entry.name): entry for entry in kept + hidden}
        commands = await plan_transition(stored, wanted)
        if hidden:
            more = f" and {len(hidden) - 1} more" if len(hidden) > 1 else ""
            raise FilteredByAclError(
                f"the replication token may not read {hidden[0].kind} "
                f'"{hidden[0].name}"{more}; keeping the last replicated version',
                commands,
            )
        return commands


async def _hidden_entries(
    entries: list[ConfigEntry], ask: PrimaryCall
) -> list[ConfigEntry]:
    """Return the config entries that the replication token may not read in the primary.

    Each item of ``entries`` is requested by name from the primary datacenter, and is
    included in the result if the request is denied.
    """

    async def is_hidden(entry: ConfigEntry) -> bool:
        query = ConfigEntryQuery(kind=entry.kind, name=entry.name)
        try:
            await ask("ConfigEntry.Get", query)
        except PermissionDeniedError:
            return True
        except ConsulError as error:
            # An older primary supports fewer kinds, so it cannot have this entry.
            if INVALID_KIND not in str(error):
                raise
        return False

    hidden: list[ConfigEntry] = []
    for at in range(0, len(entries), CONCURRENT_LOOKUPS):
        batch = entries[at : at + CONCURRENT_LOOKUPS]
        results = await asyncio.gather(*map(is_hidden, batch))
        hidden += compress(batch, results)
    return hidden


HANDLERS = {
    "Catalog.GatewayServices": gateway_services,
    "ConfigEntry.Apply": apply,
    "ConfigEntry.Delete": delete,
    "ConfigEntry.Get": get,
    "ConfigEntry.List": list_entries,
    "ConfigEntry.ListAll": list_all,
}
