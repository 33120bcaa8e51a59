"""The stored overrides, and the derivation of what readers see of an instance.

Rules never change a registered record, so deleting one needs no repair. What an
instance shows is a function of its registration and of the current rules. A sidecar's
drain and weight also depend on the registration of its destination.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec.structs import replace

from pyconsul.state.tables.catalog_rows import Drain, NodeEntry
from pyconsul.types.catalog_keys import NodeKey
from pyconsul.types.errors import INVALID_OVERRIDE, CommandError
from pyconsul.types.overrides.records import (
    Override,
    OverrideCommand,
    drains_node,
    selected_as,
    weight_precedence,
)
from pyconsul.types.records import NodeService, Weights
from pyconsul_client.override_names import drain_output

TABLE = "overrides"
HEADER_FIELD = "Overrides"
"""The field of a snapshot's header that has the rules. Consul ignores it."""
_NOTES_CHARS_MAX = 2048
_DEFAULT_WEIGHTS = Weights()

_GroupKey = tuple[str, str]
"""A rule's lowercase service and node; one of them can be empty."""


class RuleChange(NamedTuple):
    """A rule before and after a command; ``None`` means that it does not exist."""

    old: Override | None
    new: Override | None


class _Inheritance(NamedTuple):
    """The names of the rules whose drain or weight a sidecar inherits."""

    draining: frozenset[str] = frozenset()
    weighting: frozenset[str] = frozenset()


_NOTHING = _Inheritance()


class _Effect(NamedTuple):
    drain: Drain | None
    removed: set[str]
    added: dict[str, str]
    """The tags to add, by their lowercase spelling."""
    weight: int
    for_sidecar: _Inheritance


class OverrideTable:
    """The rules by lowercase name, and grouped by the service and node they select."""

    __slots__ = ("groups", "nodes", "rows")

    def __init__(self) -> None:
        self.rows: dict[str, Override] = {}
        self.groups: dict[_GroupKey, tuple[Override, ...]] = {}
        self.nodes: set[NodeKey] = set()
        """The nodes that a rule selects without selecting a service."""

    def find(self, name: str) -> Override | None:
        """Return the rule with this name, ignoring case."""
        return self.rows.get(name.lower())

    def all(self) -> list[Override]:
        """Return the rules, sorted by name."""
        return [self.rows[name] for name in sorted(self.rows)]

    def group_of(self, rule: Override) -> tuple[Override, ...]:
        """Return the stored rules with the same service and node as ``rule``."""
        return self.groups.get(_group_key(rule), ())

    def has_inherited(self, service: str, node: NodeKey) -> bool:
        """Return whether a service's sidecars on a node can inherit from a rule."""
        name = service.lower()
        keys = (name, ""), ("", node), (name, node)
        return any(is_inherited(r) for key in keys for r in self.groups.get(key, ()))

    def node_drain(self, node: NodeKey) -> Drain | None:
        """Return the drain of the rules that select nothing but this node."""
        rules = filter(drains_node, self.groups.get(("", node), ()))
        return _drain(sorted(rules, key=lambda rule: rule.name.lower()))

    def plan(self, index: int, command: OverrideCommand) -> RuleChange | None:
        """Return what a command changes, or ``None`` if its check-and-set fails.

        Raises ``CommandError`` if there would be too many rules.
        """
        rule, old = command.rule, self.find(command.rule.name)
        if command.delete and old is None:
            return RuleChange(None, None)
        if command.cas and rule.modify_index != (old.modify_index if old else 0):
            return None
        if command.delete:
            return RuleChange(old, None)
        if old is not None and _content(old) == _content(rule):
            return RuleChange(old, old)
        group = self.group_of(rule)
        if old is None and len(self.rows) >= command.total_max:
            raise _too_many(f"the datacenter already has {len(self.rows)} rules")
        if old not in group and len(group) >= command.group_max:
            raise _too_many(f"{len(group)} rules already have this Service and Node")
        created = old.create_index if old else index
        return RuleChange(old, replace(rule, create_index=created, modify_index=index))

    def put(self, name: str, rule: Override | None) -> None:
        """Store a rule, or delete it if ``rule`` is ``None``."""
        if (old := self.rows.pop(name.lower(), None)) is not None:
            group = self.groups.pop(_group_key(old))
            if others := tuple(other for other in group if other is not old):
                self.groups[_group_key(old)] = others
            elif not old.service:
                self.nodes.discard(NodeKey(_group_key(old)[1]))
        if rule is not None:
            self.rows[name.lower()] = rule
            self.groups[_group_key(rule)] = (*self.group_of(rule), rule)
            if not rule.service:
                self.nodes.add(NodeKey(_group_key(rule)[1]))

    def with_rule(self, name: str, rule: Override | None) -> OverrideTable:
        """Return a copy in which one rule is replaced."""
        table = OverrideTable()
        table.rows, table.groups = self.rows.copy(), self.groups.copy()
        table.nodes = self.nodes.copy()
        table.put(name, rule)
        return table


def _group_key(rule: Override) -> _GroupKey:
    return rule.service.lower(), rule.node.lower()


def _content(rule: Override) -> Override:
    # Servers that ignore ``node_id`` must agree on whether a rule has changed.
    return replace(rule, node_id="", modify_time=0, create_index=0, modify_index=0)


def _too_many(problem: str) -> CommandError:
    return CommandError(f"{INVALID_OVERRIDE}{problem}; delete one first")


def is_inherited(rule: Override) -> bool:
    """Return whether a rule can apply to a sidecar only through its destination."""
    return bool(rule.tag and (rule.drain or rule.weight))


def selects(rule: Override, node: NodeKey, service: NodeService) -> bool:
    """Return whether all selectors of a rule match a registered instance."""
    name, service_id = selected_as(service)
    return (
        rule.service.lower() in ("", name.lower())
        and rule.node.lower() in ("", node)
        # A sidecar without a destination ID can lead to any instance of its node.
        and (not service_id or rule.service_id.lower() in ("", service_id.lower()))
        and (not rule.tag or rule.tag.lower() in map(str.lower, service.tags or ()))
    )


class _RuleSet:
    """The rules of one service on one node, which differ by their tag and ID."""

    __slots__ = ("_effects", "_ids", "_rules", "_tags", "has_inherited")

    def __init__(self, rules: Sequence[Override]) -> None:
        self._rules = sorted(rules, key=lambda rule: rule.name.lower())
        self._tags = frozenset(rule.tag.lower() for rule in rules if rule.tag)
        self._ids = {"", *(rule.service_id.lower() for rule in rules)}
        self._effects: dict[object, _Effect] = {}
        self.has_inherited = any(map(is_inherited, rules))

    def effect(
        self,
        node: NodeKey,
        service: NodeService,
        lower_id: str,
        inherited: _Inheritance = _NOTHING,
    ) -> _Effect:
        """Return the combined actions of the rules that match an instance.

        The rules that ``inherited`` names apply even if they do not match.
        """
        tags = self._tags
        key = (
            lower_id if lower_id in self._ids else None,
            tags and tags.intersection(map(str.lower, service.tags or ())),
            inherited,
        )
        if (effect := self._effects.get(key)) is None:
            matching = [rule for rule in self._rules if selects(rule, node, service)]
            names = _Inheritance(
                inherited.draining.union(r.name for r in matching if r.drain),
                inherited.weighting.union(r.name for r in matching if r.weight),
            )
            effect = self._effects[key] = self._combined(matching, names)
        return effect

    def _combined(self, rules: Sequence[Override], names: _Inheritance) -> _Effect:
        weighting = [rule for rule in self._rules if rule.name in names.weighting]
        return _Effect(
            _drain([rule for rule in self._rules if rule.name in names.draining]),
            {tag.lower() for rule in rules for tag in rule.remove_tags or ()},
            {tag.lower(): tag for rule in rules for tag in rule.add_tags or ()},
            min(weighting, key=weight_precedence).weight if weighting else 0,
            names,
        )


class Deriver:
    """Applies a table's rules to instances. It is valid until either changes.

    The instances that no selector tells apart share one evaluation of the rules.
    """

    __slots__ = ("_groups", "_of_any_id", "_sets")

    def __init__(self, table: OverrideTable) -> None:
        self._groups = table.groups
        self._sets: dict[tuple[int, int, int], _RuleSet] = {}
        self._of_any_id: dict[tuple[NodeKey, str], _Inheritance] = {}

    def shown(
        self, entry: NodeEntry, service: NodeService
    ) -> tuple[NodeService, Drain | None]:
        """Return the record that readers see of a registration, and its drain."""
        name, service_id = selected_as(service)
        group, name, node = self._groups.get, name.lower(), entry.key
        of_service, of_node = group((name, ""), ()), group(("", node), ())
        of_both = group((name, node), ()) if name else ()
        if not (of_service or of_node or of_both):
            return service, None
        key = id(of_service), id(of_node), id(of_both)
        if (rules := self._sets.get(key)) is None:
            rules = self._sets[key] = _RuleSet(of_service + of_node + of_both)
        inherited = _NOTHING
        if rules.has_inherited and service.kind == "connect-proxy":
            inherited = self._inherited(rules, entry, name, service_id)
        effect = rules.effect(node, service, service_id.lower(), inherited)
        drain, removed, added, weight, _ = effect
        if removed or added:
            registered = service.tags or []
            tags: list[str] = []
            missing = added.copy()
            for tag in registered:
                if (lower := tag.lower()) not in removed:
                    tags.append(tag)
                    missing.pop(lower, None)
            tags += missing.values()
            if tags != registered:
                service = replace(service, tags=tags)
        if weight:
            warning = min((service.weights or _DEFAULT_WEIGHTS).warning, weight)
            service = replace(service, weights=Weights(passing=weight, warning=warning))
        return service, drain

    def _inherited(
        self, rules: _RuleSet, entry: NodeEntry, name: str, service_id: str
    ) -> _Inheritance:
        """Return what a sidecar inherits from its destination."""
        if not service_id:  # Its possible destinations can have different weights.
            if (key := (entry.key, name)) not in self._of_any_id:
                ids = filter(None, entry.instances)
                found = (self._inherited(rules, entry, name, one) for one in ids)
                draining = _NOTHING.draining.union(*(one.draining for one in found))
                self._of_any_id[key] = _Inheritance(draining)
            return self._of_any_id[key]
        if (instance := entry.instance(service_id)) is None:
            return _NOTHING
        service = instance.registered
        if service.kind == "connect-proxy" or service.service.lower() != name:
            return _NOTHING
        return rules.effect(entry.key, service, service_id.lower()).for_sidecar


def _drain(rules: Sequence[Override]) -> Drain | None:
    if not rules:
        return None
    reasons = dict.fromkeys(rule.reason for rule in rules if rule.reason)
    return Drain(
        "; ".join(reasons)[:_NOTES_CHARS_MAX],
        drain_output(rule.name for rule in rules),
        max(rule.modify_index for rule in rules),
    )
