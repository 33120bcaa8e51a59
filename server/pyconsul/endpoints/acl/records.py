"""The read, list and delete endpoints of every kind of ACL record except tokens."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Callable, Iterable
from typing import Any

import msgspec

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.kinds import AclKind
from pyconsul.endpoints.acl.common import (
    check_id,
    check_read,
    check_write,
    delete_record,
    find_by_name,
    read_with_links,
    record_read,
    stub_of,
)
from pyconsul.endpoints.context import Context
from pyconsul.state.memdb.schema import Schema
from pyconsul.state.memdb.watch import Read
from pyconsul.types.messages import Reply


class RecordEndpoints(msgspec.Struct, frozen=True):
    """The handlers that read, list and delete the records of one kind."""

    kind: AclKind
    schema: Schema[Any]
    has_unique_name: bool = False
    """Whether a record has a name next to its ID. A read can select the record by that
    name, and a deletion returns it.
    """
    stub: type[Any] | None = None
    """The shorter type that a list returns."""
    select: Callable[[Context, Any], Iterable[Any]] | None = None
    """Returns the records that a list request selects; by default all, by key."""
    with_links: Callable[[Context, Any], Any] | None = None
    """Fills in the names of the records that a record links to."""
    prepare_delete: Callable[[Context, str], dict[str, bool]] = lambda server, key: {}
    """Validates the deletion of a key, and returns the flags of its Raft command."""

    def handlers(self) -> dict[str, Any]:
        """Return the handlers by RPC method name."""
        rpc = self.kind.rpc
        return {
            rpc("Read"): self.read,
            rpc("List"): self.read_all,
            rpc("Delete"): self.delete,
        }

    def read(self, server: Context, args: Any, authz: Authorizer) -> Read:
        """Return the requested record, or ``None``."""
        check_read(server, authz)
        table = server.state.table(self.schema)
        if self.has_unique_name and not getattr(args, self.kind.key_field):
            name = getattr(args, f"{self.kind.field}_name")
            record = find_by_name(server, self.schema, name)
            item = table.item_where("Name", name.lower())
        else:
            key = self._key(args)
            record, item = table.find(key), table.item(key)
        read = self._as_read(server, record and self._linked(server, record))
        return record_read(server, read, item, record)

    def read_all(self, server: Context, args: Any, authz: Authorizer) -> Read:
        """Return the selected records."""
        check_read(server, authz)
        table = server.state.table(self.schema)
        records = self.select(server, args) if self.select else table.all()
        if self.stub:
            records = (stub_of(record, self.stub) for record in records)
        return self._as_read(server, [self._linked(server, item) for item in records])

    def read_batch(self, server: Context, args: Any, authz: Authorizer) -> Read:
        """Return the requested records, skipping unknown IDs."""
        check_read(server, authz)
        return self.by_ids(server, getattr(args, f"{self.kind.field}_ids") or ())

    def by_ids(self, server: Context, ids: Iterable[str]) -> Read:
        """Return the records that have these IDs, without checking permissions."""
        records = filter(None, map(server.state.table(self.schema).find, ids))
        return self._as_read(server, [self._linked(server, item) for item in records])

    def delete(self, server: Context, args: Any, authz: Authorizer) -> Future[Reply]:
        """Delete a record; an unknown key is an error."""
        check_write(server, authz)
        key = self._key(args)
        flags = self.prepare_delete(server, key)
        stored = server.state.table(self.schema).find(key)
        value = (stored.name if stored else "") if self.has_unique_name else True
        noun = self.kind.noun
        return delete_record(server, self.schema, noun, key, Reply(value), **flags)

    def _key(self, args: Any) -> str:
        key: str = getattr(args, self.kind.key_field)
        if not self.kind.is_keyed_by_name:
            check_id(key, self.kind.noun)
        return key

    def _linked(self, server: Context, record: Any) -> Any:
        return self.with_links(server, record) if self.with_links else record

    def _as_read(self, server: Context, value: object) -> Read:
        if self.with_links:
            return read_with_links(server, self.schema, value)
        return server.state.table(self.schema).as_read(value)
