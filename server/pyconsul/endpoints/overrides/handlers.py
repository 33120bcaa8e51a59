"""The ``Override`` endpoints, which list, set and delete rules."""

from __future__ import annotations

from asyncio import Future, ensure_future, sleep
from collections.abc import Callable
from typing import cast

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.record_writes import RecordWrites, override_owner
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.overrides.report import describe_change, matching
from pyconsul.endpoints.overrides.validation import (
    GROUP_RULES_MAX,
    RULES_MAX,
    check_rule,
)
from pyconsul.lib.futures import then, then_shielded
from pyconsul.lib.timeslice import SlicedWork, mapped, run_sliced, value_or_lazy
from pyconsul.state import commands
from pyconsul.state.memdb.watch import Read
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.catalog_items import (
    INSTANCES_OF,
    PROXIES_OF,
    RULE,
    SERVICES_ON,
)
from pyconsul.state.tables.catalog_rows import Instance
from pyconsul.state.tables.overrides import TABLE, RuleChange, selects
from pyconsul.types.catalog_keys import LOCAL, node_key, service_key
from pyconsul.types.errors import (
    INVALID_OVERRIDE,
    BadRequestError,
    CommandError,
    PermissionDeniedError,
)
from pyconsul.types.messages import Reply
from pyconsul.types.overrides.records import (
    ListedOverride,
    Override,
    OverrideCommand,
    OverrideQuery,
    OverrideRequest,
    OverrideResult,
    selected_as,
)


def list_rules(server: Context, args: OverrideQuery, authz: Authorizer) -> Read:
    """``Override.List``: return the readable rules with their numbers of matches."""
    catalog = server.state.catalog(LOCAL)
    table = catalog.overrides
    narrow = catalog.journal.narrow
    read = catalog.table_read([], TABLE)
    if args.name:
        narrow(read, RULE + args.name.lower())
    if not table.rows:
        return read
    named = table.find(args.name)
    rules = [
        rule
        for rule in ([named] if named else [] if args.name else table.all())
        if _overlaps(rule.service, args.service)
        and _overlaps(rule.node, args.node)
        and _overlaps(rule.service_id, args.service_id)
        and (not rule.node or authz.node_read(rule.node))
    ]
    read.value = value_or_lazy(_listed(catalog, rules, args, authz))
    items = {item for rule in rules for item in _items_of(rule)}
    read.depend_on(narrow(catalog.table_read(None, "services", "nodes"), *items))
    return read


def _items_of(rule: Override) -> tuple[str, ...]:
    """Return the items of the catalog with the instances that a rule can match."""
    if rule.node:
        return (SERVICES_ON + node_key(rule.node),)
    service = service_key(rule.service)
    return INSTANCES_OF + service, PROXIES_OF + service


def _overlaps(first: str, second: str) -> bool:
    return not (first and second) or first.lower() == second.lower()


def _has_access(
    catalog: Catalog, rule: Override, allows: Callable[[str], bool]
) -> bool:
    """Return whether ``allows`` accepts a rule's service, or a spelling it affects."""
    return allows(rule.service) or any(
        (name := selected_as(one.registered)[0]) != rule.service
        and selects(rule, one.key[0], one.registered)
        and allows(name)
        for one in catalog.override_candidates(rule).values()
    )


def _listed(
    catalog: Catalog, rules: list[Override], args: OverrideQuery, authz: Authorizer
) -> SlicedWork[list[ListedOverride]]:
    """Keep the rules that name all that a query asks for, or match such an instance."""

    def is_wanted(instance: Instance) -> bool:
        node, service = instance.node_entry.node.node, instance.registered
        return (
            _overlaps(node, args.node)
            and _overlaps(service.service, args.service)
            and _overlaps(service.id, args.service_id)
        )

    listed: list[ListedOverride] = []
    wanted = args.service, args.node, args.service_id
    for rule in rules:
        if rule.service and not _has_access(catalog, rule, authz.service_read):
            yield
            continue
        instances = yield from matching(catalog, rule, authz)
        pairs = zip((rule.service, rule.node, rule.service_id), wanted, strict=True)
        if all(has or not asks for has, asks in pairs) or any(
            map(is_wanted, instances)
        ):
            places = None
            if args.with_instances and (rule.weight or rule.add_tags):
                places = [*map(_place, filter(is_wanted, instances))]
            listed.append(
                ListedOverride(rule=rule, matches=len(instances), instances=places)
            )
        yield
    return listed


def _place(instance: Instance) -> list[str]:
    return [instance.node_entry.node.node, instance.registered.id]


def apply(
    server: Context, args: OverrideRequest, authz: Authorizer
) -> Reply | Future[Reply]:
    """``Override.Apply``: set or delete a rule, and report what that changes."""
    check_rule(args.override, name_only=args.delete)
    catalog, writes = server.state.catalog(LOCAL), RecordWrites(authz, server.pending)
    command = _command(catalog, args, server.clock.now_ns())
    if not (
        _can_delete(catalog, args.override.name, writes, authz)
        if args.delete
        else writes.set_override(args.override, _spellings(catalog, args.override))
    ):
        raise _denial(catalog, args, RecordWrites(authz, server.pending))

    def at_limit(error: BaseException) -> BaseException:
        if not str(error).startswith(INVALID_OVERRIDE):
            return error
        if not RULES_MAX.is_full(len(catalog.overrides.rows)):
            GROUP_RULES_MAX.reached()
        return BadRequestError(str(error))

    try:
        planned = catalog.overrides.plan(0, command)
    except CommandError as error:
        raise at_limit(error) from None

    def report(change: object) -> Reply | Future[Reply]:
        if change is None:
            return Reply(OverrideResult())
        current = server.state.catalog(LOCAL)
        work = describe_change(current, cast(RuleChange, change), authz)
        return run_sliced(mapped(work, Reply))

    # No permission covers a missing rule, so its deletion must not reach the log.
    if args.dry_run or planned == (None, None):
        return then_shielded(server.log.verify_leader(), lambda _: report(planned))
    proposal = server.log.propose(commands.encode_override(command))
    server.pending.track(proposal, writes.claims)
    return then(then_shielded(proposal, _deferred), report, at_limit)


def _denial(
    catalog: Catalog, args: OverrideRequest, writes: RecordWrites
) -> PermissionDeniedError:
    error, rule = PermissionDeniedError(), args.override
    old = catalog.overrides.find(rule.name)
    is_foreign = old and override_owner(old) != override_owner(rule)
    if is_foreign and not writes.override(rule.name):
        error.note = (
            ", because the rule with this name concerns another service or node. All "
            "rules of a datacenter share one set of names"
        )
    return error


def _deferred(change: object) -> Future[object]:
    """Delay the report, which would add to the stall of applying a large rule."""
    return ensure_future(sleep(0, change))


def _can_delete(
    catalog: Catalog, name: str, writes: RecordWrites, authz: Authorizer
) -> bool:
    rule = catalog.overrides.find(name)
    if rule and rule.service and _has_access(catalog, rule, authz.service_write):
        # An uncommitted write can still give the rule another owner.
        return writes.override(name, waived=override_owner(rule))
    return writes.override(name)


def _command(catalog: Catalog, args: OverrideRequest, now: int) -> OverrideCommand:
    rule = args.override
    if args.delete:
        rule = Override(name=rule.name, modify_index=rule.modify_index)
    return OverrideCommand(
        rule=replace(
            rule,
            add_tags=rule.add_tags or None,
            remove_tags=rule.remove_tags or None,
            modify_time=now,
            node_id=_node_id(catalog, rule),
        ),
        delete=args.delete,
        cas=args.cas,
        group_max=int(GROUP_RULES_MAX),
        total_max=int(RULES_MAX),
    )


def _node_id(catalog: Catalog, rule: Override) -> str:
    """Return the last known ID of a rule's node, with which ``doctor`` compares."""
    if node := catalog.get_node(node_key(rule.node)):
        return node.id
    old = catalog.overrides.find(rule.name)
    return old.node_id if old and old.node.lower() == rule.node.lower() else ""


def _spellings(catalog: Catalog, rule: Override) -> set[str]:
    """Return the registered spellings of a rule's service, because ACLs heed case."""
    instances = catalog.override_candidates(Override(service=rule.service)).values()
    names = {selected_as(instance.registered)[0] for instance in instances}
    return {name for name in names if name.lower() == rule.service.lower()}


HANDLERS = {"Override.Apply": apply, "Override.List": list_rules}
