"""Report which instances an override matches, and what a write of it changes."""

from __future__ import annotations

from msgspec.structs import replace

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import Level
from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.catalog_rows import Instance
from pyconsul.state.tables.overrides import Deriver, RuleChange, selects
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.overrides.records import (
    InstanceChange,
    InstanceView,
    KeptTag,
    ListedOverride,
    Override,
    OverrideResult,
    UnavailableService,
)
from pyconsul.types.records import FAILED_STATUSES, Weights

_LISTED_MAX = 100
_LISTED_CHARS_MAX = 256 << 10
_ANY_TAG = ""


def matching(
    catalog: Catalog, rule: Override, authz: Authorizer
) -> SlicedWork[list[Instance]]:
    """Return the readable instances that a rule matches, without their sidecars."""
    found: list[Instance] = []

    def test(instance: Instance) -> None:
        if _selects(rule, instance) and _can_read(authz, instance):
            found.append(instance)

    yield from for_each(catalog.override_candidates(rule).values(), test)
    return found


def _selects(rule: Override, instance: Instance) -> bool:
    service = instance.registered
    return not _is_sidecar(instance) and selects(rule, instance.key[0], service)


def _can_read(authz: Authorizer, instance: Instance) -> bool:
    # ``node_read`` would mark the response as filtered, which reveals the instance.
    return authz.allows_all or (
        authz.decide("node", instance.node_entry.node.node).level >= Level.READ
        and authz.decide("service", instance.registered.service).level >= Level.READ
    )


def describe_change(
    catalog: Catalog, change: RuleChange, authz: Authorizer
) -> SlicedWork[OverrideResult]:
    """Compare the catalog under the old and the new rule, whichever is stored."""
    rule = change.new or change.old
    if rule is None:
        return OverrideResult(applied=True)
    old, new = (Deriver(catalog.overrides.with_rule(rule.name, r)) for r in change)
    changes: list[InstanceChange] = []
    changed = chars = 0
    at_risk: dict[str, set[str]] = {}
    if change.new and rule.add_tags:
        at_risk[rule.service] = {tag.lower() for tag in rule.add_tags}
    instances = catalog.override_candidates(*change)
    for key in sorted(instances):
        yield
        instance = instances[key]
        before, after = _view(old, instance), _view(new, instance)
        if before == after:
            continue
        node, service = instance.node_entry.node.node, instance.registered
        if not authz.service_read(service.service):
            continue
        if lost := _served(instance, before) - _served(instance, after):
            at_risk.setdefault(service.service, set()).update(lost)
        if not _can_read(authz, instance):
            continue
        changed += 1
        if len(changes) < _LISTED_MAX and chars < _LISTED_CHARS_MAX:
            chars += sum(len(tag) + 1 for tag in (*before.tags, *after.tags))
            changes.append(
                InstanceChange(
                    node=node,
                    service_id=service.id,
                    service_name=service.service,
                    before=before,
                    after=after,
                )
            )
    matches = yield from matching(catalog, rule, authz)
    unavailable, only_warning = yield from _shortages(catalog, new, at_risk)
    if rule.node_id and not authz.node_read(rule.node):
        rule = replace(rule, node_id="")
    return OverrideResult(
        applied=True,
        override=ListedOverride(rule=rule, matches=len(matches)),
        changed=changed,
        changes=changes,
        unavailable=unavailable,
        only_warning=only_warning,
        kept_tags=(yield from _kept_tags(catalog, change, new, authz)),
    )


def _shortages(
    catalog: Catalog, deriver: Deriver, at_risk: dict[str, set[str]]
) -> SlicedWork[tuple[list[UnavailableService], list[UnavailableService]]]:
    """Return the services and tags with no healthy instance, and no passing one."""
    unavailable: dict[str, set[str]] = {}
    only_warning: dict[str, set[str]] = {}
    for name, tags in sorted(at_risk.items()):
        group = catalog.groups.get(service_key(name))
        no_healthy, no_passing = tags.copy(), tags.copy()
        for instance in [*group.members.values()] if group else ():
            served = _served(instance, _view(deriver, instance))
            no_healthy -= served
            if served and _statuses(instance) <= {"passing"}:
                no_passing -= served
            yield
            if not no_passing:
                break
        unavailable[name], only_warning[name] = no_healthy, no_passing - no_healthy
    return _listed(unavailable), _listed(only_warning)


def _listed(by_service: dict[str, set[str]]) -> list[UnavailableService]:
    found = [
        UnavailableService(service=name, tag=tag)
        for name, tags in by_service.items()
        for tag in ([_ANY_TAG] if _ANY_TAG in tags else sorted(tags))
    ]
    return sorted(found, key=lambda one: one.tag != _ANY_TAG)[:_LISTED_MAX]


def _kept_tags(
    catalog: Catalog, change: RuleChange, deriver: Deriver, authz: Authorizer
) -> SlicedWork[list[KeptTag]]:
    """Return the tags that the old rule added, and that registrations now keep."""
    old, new = change
    if old is None or not old.add_tags:
        return []
    keepers: dict[str, list[Instance]] = {}
    for instance in (yield from matching(catalog, old, authz)):
        yield
        tags = _lower(old.add_tags) & _lower(instance.registered.tags)
        if tags and new and _selects(new, instance):
            tags -= _lower(new.add_tags)
        for tag in tags and tags & _lower(_view(deriver, instance).tags):
            keepers.setdefault(tag, []).append(instance)
    kept: list[KeptTag] = []
    for tag in old.add_tags:
        if instances := keepers.pop(tag.lower(), None):
            first = min(instances, key=lambda instance: instance.key)
            kept.append(
                KeptTag(
                    service=first.registered.service,
                    tag=tag,
                    instances=len(instances),
                    node=first.node_entry.node.node,
                    service_id=first.registered.id,
                )
            )
    return kept


def _lower(tags: list[str] | None) -> set[str]:
    return {tag.lower() for tag in tags or ()}


def _view(deriver: Deriver, instance: Instance) -> InstanceView:
    service, drain = deriver.shown(instance.node_entry, instance.registered)
    return InstanceView(
        drained=drain is not None,
        tags=service.tags or [],
        weight=(service.weights or Weights()).passing,
    )


def _served(instance: Instance, view: InstanceView) -> set[str]:
    """Return the lowercase tags for which service discovery returns an instance."""
    if view.drained or _is_sidecar(instance):
        return set()
    if not _statuses(instance).isdisjoint(FAILED_STATUSES):
        return set()
    return {_ANY_TAG, *map(str.lower, view.tags)}


def _statuses(instance: Instance) -> set[str]:
    checks = instance.node_entry.checks_with(instance.registered.id)
    return {check.status for check in checks}


def _is_sidecar(instance: Instance) -> bool:
    return instance.registered.kind == "connect-proxy"
