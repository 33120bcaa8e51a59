"""Report which instances an override matches, and what a write of it changes."""

from __future__ import annotations

from pyconsul.acl.authorizer import Authorizer
from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.state.tables.catalog import Catalog
from pyconsul.state.tables.catalog_rows import Instance
from pyconsul.state.tables.overrides import Deriver, RuleChange, selects
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.overrides.records import (
    InstanceChange,
    InstanceView,
    ListedOverride,
    Override,
    OverrideResult,
    UnavailableService,
)
from pyconsul.types.records import FAILED_STATUSES, Weights

_LISTED_MAX = 100
_LISTED_CHARS_MAX = 256 << 10
_ANY_TAG = ""


def matching(catalog: Catalog, rule: Override) -> SlicedWork[list[Instance]]:
    """Return the instances that a rule matches, without their sidecars."""
    found: list[Instance] = []

    def test(instance: Instance) -> None:
        service = instance.registered
        if not _is_sidecar(instance) and selects(rule, instance.key[0], service):
            found.append(instance)

    yield from for_each(catalog.override_candidates(rule).values(), test)
    return found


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
        changed += 1
        node, service = instance.node_entry.node.node, instance.registered
        if not authz.service_read(service.service):
            continue
        if lost := _served(instance, before) - _served(instance, after):
            at_risk.setdefault(service.service, set()).update(lost)
        has_room = len(changes) < _LISTED_MAX and chars < _LISTED_CHARS_MAX
        if has_room and authz.node_read(node):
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
    matches = yield from matching(catalog, rule)
    return OverrideResult(
        applied=True,
        override=ListedOverride(rule=rule, matches=len(matches)),
        changed=changed,
        changes=changes,
        unavailable=(yield from _unavailable(catalog, new, at_risk)),
    )


def _unavailable(
    catalog: Catalog, deriver: Deriver, at_risk: dict[str, set[str]]
) -> SlicedWork[list[UnavailableService]]:
    """Return those of the services and tags that have no healthy instance."""
    found: list[UnavailableService] = []
    for name, tags in sorted(at_risk.items()):
        group = catalog.groups.get(service_key(name))
        for instance in [*group.members.values()] if group else ():
            tags -= _served(instance, _view(deriver, instance))
            yield
            if not tags:
                break
        named = [_ANY_TAG] if _ANY_TAG in tags else sorted(tags)
        found += (UnavailableService(service=name, tag=tag) for tag in named)
    return sorted(found, key=lambda one: one.tag != _ANY_TAG)[:_LISTED_MAX]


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
    checks = instance.node_entry.checks_with(instance.registered.id)
    if any(check.status in FAILED_STATUSES for check in checks):
        return set()
    return {_ANY_TAG, *map(str.lower, view.tags)}


def _is_sidecar(instance: Instance) -> bool:
    return instance.registered.kind == "connect-proxy"
