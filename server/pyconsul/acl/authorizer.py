"""The authorizer, which makes every ACL decision from a token's merged rules.

An exact rule takes precedence over prefix rules, and a longer prefix takes precedence
over a shorter one. If no rule matches, the default policy applies.

Several policies can have a rule for the same name. A ``deny`` rule then overrides the
other rules. Without a ``deny`` rule, the highest access level applies.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterable
from itertools import count
from typing import NamedTuple

from msgspec.structs import replace

from pyconsul.acl.rules import (
    INTENTION,
    NAMED_RESOURCES,
    UNNAMED_RESOURCES,
    Level,
    ParsedPolicy,
    Rule,
)
from pyconsul.lib.timeslice import SlicedWork, for_each, run_to_end
from pyconsul.types.catalog_keys import Scope

_READ, _LIST, _WRITE = Level.READ, Level.LIST, Level.WRITE
_CASE_INSENSITIVE = frozenset(("node", "service", "session", "query", INTENTION))
_PERMISSIONS = {
    resource: {level: f"{resource}:{level.name.lower()}" for level in Level}
    for resource in (*NAMED_RESOURCES, *UNNAMED_RESOURCES, INTENTION)
}

Trace = dict[str, list[str]]
"""The checked names by permission, such as ``{"key:read": ["app/url"]}``.

A denied permission starts with ``!``. A resource type that ends in ``_prefix`` stands
for a check of a whole prefix.
"""


class Decision(NamedTuple):
    """The access level that a token has for a resource, and the ACL rule that set it.

    ``rule`` is ``None`` if the default policy decided.
    """

    level: Level
    rule: Rule | None = None


class MissingPermission(NamedTuple):
    """An ACL permission that a token lacked when a request was checked.

    It consists of a resource type, the required access level and the resource's name.
    """

    resource: str
    level: Level
    name: str

    def __str__(self) -> str:
        """Format the permission as an argument for ``pyconsul acl explain``."""
        return f"{self.resource}:{self.level.name.lower()}:{self.name}"


class _RuleIndex:
    """Finds the ACL rule that applies to a name, for one resource type.

    It holds the exact rules, the prefix rules and the default access level.
    """

    __slots__ = (
        "_default",
        "_exact",
        "_parent_prefix",
        "_prefixes",
        "_sorted",
        "_sorted_exact",
    )

    def __init__(self, default: Level) -> None:
        self._default = default
        self._exact: dict[str, Rule] = {}
        self._prefixes: dict[str, Rule] = {}
        self._sorted: list[str] = []
        self._parent_prefix: list[int] = []
        self._sorted_exact: list[str] | None = None

    def fill(self, rules: Collection[Rule]) -> SlicedWork[None]:
        """Add all rules to the new index."""
        yield from for_each(rules, self._add)
        self._sorted = sorted(self._prefixes)
        yield from for_each(self._sorted, self._link_prefix)

    def _add(self, rule: Rule) -> None:
        table = self._prefixes if rule.prefix else self._exact
        known = table.get(rule.name)
        if known is None or _takes_precedence(rule.level, known.level):
            table[rule.name] = rule

    def _link_prefix(self, prefix: str) -> None:
        # A name's longest matching prefix is its predecessor in sort order, or a prefix
        # of that predecessor. So store the position of each entry's longest prefix.
        above = len(self._parent_prefix) - 1
        while above >= 0 and not prefix.startswith(self._sorted[above]):
            above = self._parent_prefix[above]
        self._parent_prefix.append(above)

    def level(self, name: str) -> Level:
        """Return the access level for a name, or the default if no rule matches."""
        rule = self._exact.get(name) or self.find_prefix(name)
        return self._default if rule is None else rule.level

    def find(self, name: str) -> Rule | None:
        """Return the rule that applies to a name, or ``None``."""
        return self._exact.get(name) or self.find_prefix(name)

    def find_prefix(self, name: str) -> Rule | None:
        """Return the longest prefix rule that matches a name, or ``None``."""
        ordered = self._sorted
        at = bisect_right(ordered, name) - 1
        while at >= 0:
            prefix = ordered[at]
            if name.startswith(prefix):
                return self._prefixes[prefix]
            at = self._parent_prefix[at]
        return None

    def end_of_rule(self, name: str) -> str:
        """Return a bound below which the names after ``name`` have the same rule."""
        if name in self._exact:
            return name
        if self._sorted_exact is None:
            self._sorted_exact = sorted(self._exact)
        rule = self.find_prefix(name)
        bounds = [("" if rule is None else rule.name) + "\U0010ffff"]
        for names in (self._sorted, self._sorted_exact):
            at = bisect_right(names, name)
            bounds += names[at : at + 1]
        return min(bounds)

    def grants_any(self, level: Level) -> bool:
        """Return whether at least one name has this access level or a higher one."""
        if self.find_prefix("") is None and self._default >= level:
            return True
        return any(rule.level >= level for rule in self.below(""))

    def below(self, prefix: str) -> Iterable[Rule]:
        """Yield every rule whose name starts with ``prefix``."""
        for table in (self._exact, self._prefixes):
            for name, rule in table.items():
                if name.startswith(prefix):
                    yield rule


class _CaseInsensitiveIndex(_RuleIndex):
    """The ACL rules of a resource type whose stored names are case-insensitive.

    As in Consul, a rule grants access only to names that match it case-sensitively.
    However, a rule restricts access regardless of case, so that ``PAYMENTS`` does not
    evade a rule that denies ``payments``.
    """

    __slots__ = ("_all_lower", "_folded", "_original")

    def __init__(self, default: Level) -> None:
        super().__init__(default)
        self._original: dict[Rule, Rule] = {}
        self._folded: _RuleIndex | None = None
        """The rules with lowercase names, unless all rules already have such names."""
        self._all_lower = True

    def fill(self, rules: Collection[Rule]) -> SlicedWork[None]:
        """Add all rules to the new index."""
        yield from super().fill(rules)
        yield from for_each(rules, self._add_folded)
        if not self._all_lower:
            self._folded = _RuleIndex(self._default)
            yield from self._folded.fill(self._original)
        else:
            self._original.clear()

    def _add_folded(self, rule: Rule) -> None:
        folded, name = rule, rule.name.lower()
        if name != rule.name:
            folded, self._all_lower = replace(rule, name=name), False
        self._original[folded] = rule

    def level(self, name: str) -> Level:
        """Return the access level for a name, or the default if no rule matches."""
        if self._all_lower and name.islower():
            rule = self._exact.get(name) or self.find_prefix(name)
        else:
            rule = self.find(name)
        return self._default if rule is None else rule.level

    def find(self, name: str) -> Rule | None:
        """Return the rule that applies to a name, or ``None``.

        A rule that matches only case-insensitively applies if it is stricter than the
        case-sensitive result.
        """
        rule = super().find(name)
        folded = _RuleIndex.find(self._folded or self, name.lower())
        if folded and folded.level < (rule.level if rule else self._default):
            return self._original.get(folded, folded)
        return rule


def _takes_precedence(level: Level, other: Level) -> bool:
    if Level.DENY in (level, other):
        return level is Level.DENY
    return level > other


_EMPTY_INDEXES = {
    (index, level): index(level)
    for index in (_RuleIndex, _CaseInsensitiveIndex)
    for level in (Level.DENY, Level.WRITE)
}
_serials = count()
_INDEXED_LATER: Iterable[Rule] = iter(())


class Authorizer:
    """Checks permissions against a token's rules, with one method per permission.

    ``default_allow`` is true if the default policy is ``allow``. The default policy
    never grants access to the ACL system itself.
    """

    __slots__ = (
        "__weakref__",
        "_default",
        "_names",
        "_unnamed",
        "allows_all",
        "digest",
        "last_denied",
        "policies",
        "read_denied",
        "serial",
        "size_bytes",
        "trace",
    )

    def __init__(self, rules: Iterable[Rule], *, default_allow: bool) -> None:
        self.last_denied: MissingPermission | None = None
        """The permission that was most recently denied."""
        self.policies: tuple[ParsedPolicy, ...] = ()
        """Keeps the parsed policies cached for other tokens that have some of them."""
        self.read_denied = False
        """Whether a read permission was denied since a caller last reset this flag.

        Only resources with names, such as keys and services, set the flag. If the flag
        is set after a successful request, ACLs removed some of the request's results.
        """
        self.serial = next(_serials)
        """A number that identifies this authorizer without keeping it in memory."""
        self.digest = str(self.serial)
        """Identifies the rules; for a stored token, it is the same on all servers."""
        self.size_bytes = 0
        """The estimated memory, if tokens share this authorizer through a cache."""
        self.trace: Trace | None = None
        """If this is set, each permission check is added to it."""
        self._default = Decision(Level.WRITE if default_allow else Level.DENY)
        self._unnamed: dict[str, Rule] = {}
        self._names: dict[str, _RuleIndex] = {}
        self.allows_all = False
        """Whether the token may write every key, node, service and other named
        resource.

        If so, named results need no ACL filtering. It says nothing about ``mesh``,
        ``peering``, ``operator`` and the other resources without names.
        """
        if rules is not _INDEXED_LATER:
            run_to_end(self._index(rules))

    @classmethod
    def build(
        cls, rules: Iterable[Rule], *, default_allow: bool
    ) -> SlicedWork[Authorizer]:
        """Create an authorizer in short steps, for a large number of rules."""
        authorizer = cls(_INDEXED_LATER, default_allow=default_allow)
        yield from authorizer._index(rules)
        return authorizer

    def _index(self, rules: Iterable[Rule]) -> SlicedWork[None]:
        named: dict[str, list[Rule]] = {
            kind: [] for kind in (*NAMED_RESOURCES, INTENTION)
        }

        def add(rule: Rule) -> None:
            if rule.resource in named:
                named[rule.resource].append(rule)
                return
            known = self._unnamed.get(rule.resource)
            if known is None or _takes_precedence(rule.level, known.level):
                self._unnamed[rule.resource] = rule

        yield from for_each(rules, add)
        yield from _add_implied_intention_rules(named["service"], named[INTENTION])
        for kind, rules_of_kind in named.items():
            index = _CaseInsensitiveIndex if kind in _CASE_INSENSITIVE else _RuleIndex
            self._names[kind] = _EMPTY_INDEXES[index, self._default.level]
            if rules_of_kind:
                self._names[kind] = index(self._default.level)
                yield from self._names[kind].fill(rules_of_kind)
        self.allows_all = all(map(self._allows_all_names, named))

    def _allows_all_names(self, resource: str) -> bool:
        return self.decide_prefix(resource, "").level is Level.WRITE

    def in_scope(self, scope: Scope) -> Authorizer:
        """Return the authorizer for the nodes and services of a scope.

        Rules name local resources, so they grant nothing for a peer's resource of the
        same name. As in Consul, a token reads all imported data if it may write any
        service, or read all services and nodes.
        """
        if not scope.peer or self.allows_all:
            return self
        may_read = self.can_write_any("service") or self.reads_whole_catalog()
        self.read_denied |= not may_read  # The response reports that it is filtered.
        return _READ_CATALOG if may_read else _DENY_ALL

    def reads_whole_catalog(self) -> bool:
        """Return whether the token may read all services and all nodes."""
        return all(
            self.decide_prefix(resource, "").level >= Level.READ
            for resource in ("service", "node")
        )

    # -- decisions

    def decide(self, resource: str, name: str = "") -> Decision:
        """Return the token's access level for a resource, and the rule that decided it.

        ``name`` is ignored for resource types without names, such as ``acl``.
        """
        names = self._names.get(resource)
        if names is not None:
            rule = names.find(name)
        else:
            rule = self._unnamed.get(resource)
            if rule is None and resource in ("mesh", "peering"):
                rule = self._unnamed.get("operator")
        if rule is not None:
            return Decision(rule.level, rule)
        return Decision(Level.DENY) if resource == "acl" else self._default

    def decide_prefix(self, resource: str, prefix: str) -> Decision:
        """Return the lowest access that the token has to any name with this prefix.

        The result has the access level and the rule that set it.
        """
        names = self._names[resource]
        rule = names.find_prefix(prefix)
        lowest = self._default if rule is None else Decision(rule.level, rule)
        for rule in names.below(prefix):
            if rule.level < lowest.level:
                lowest = Decision(rule.level, rule)
        return lowest

    def rules_under(self, resource: str, prefix: str) -> Iterable[Rule]:
        """Return the rules of a resource type whose names start with ``prefix``."""
        return self._names[resource].below(prefix)

    def end_of_key_rule(self, key: str) -> str:
        """Return the key at which a scan can continue after a denied ``key``."""
        # Invalid UTF-8 sorts differently in the store, so nothing can be skipped.
        return self._names["key"].end_of_rule(key) if key.isprintable() else key

    def can_write_any(self, resource: str) -> bool:
        """Return whether the token may write at least one resource of this type."""
        names = self._names.get(resource)
        if names is None:
            return self.decide(resource).level is _WRITE
        return names.grants_any(_WRITE)

    def can_write_anything(self) -> bool:
        """Return whether the token has any write permission."""
        return any(map(self.can_write_any, (*self._names, *UNNAMED_RESOURCES)))

    # -- permissions

    def _check(self, resource: str, level: Level, name: str) -> bool:
        if self._names[resource].level(name) >= level:
            if self.trace is not None:
                self.trace.setdefault(_PERMISSIONS[resource][level], []).append(name)
            return True
        if self.trace is not None:
            self.trace.setdefault("!" + _PERMISSIONS[resource][level], []).append(name)
        self.last_denied = MissingPermission(resource, level, name)
        if level is _READ:
            self.read_denied = True
        return False

    def _check_unnamed(self, resource: str, level: Level) -> bool:
        is_allowed = self.decide(resource).level >= level
        if self.trace is not None:
            kind = _PERMISSIONS[resource][level]
            self.trace.setdefault(kind if is_allowed else f"!{kind}", []).append("")
        if not is_allowed:
            self.last_denied = MissingPermission(resource, level, "")
        return is_allowed

    def key_read(self, key: str) -> bool:
        """Return whether the token may read this key."""
        return self._check("key", _READ, key)

    def key_list(self, prefix: str) -> bool:
        """Return whether the token has ``list`` access to this key prefix."""
        return self._check("key", _LIST, prefix)

    def key_write(self, key: str) -> bool:
        """Return whether the token may write this key."""
        return self._check("key", _WRITE, key)

    def key_write_prefix(self, prefix: str) -> bool:
        """Return whether the token may write every key with this prefix."""
        lowest = self.decide_prefix("key", prefix)
        if lowest.level is _WRITE:
            return True
        name = prefix if lowest.rule is None else lowest.rule.name
        self.last_denied = MissingPermission("key", _WRITE, max(name, prefix, key=len))
        return False

    def node_read(self, node: str) -> bool:
        """Return whether the token may read this node."""
        return self._check("node", _READ, node)

    def node_write(self, node: str) -> bool:
        """Return whether the token may register or modify this node."""
        return self._check("node", _WRITE, node)

    def service_read(self, service: str) -> bool:
        """Return whether the token may read the instances of this service."""
        return self._check("service", _READ, service)

    def service_write(self, service: str) -> bool:
        """Return whether the token may register or modify instances of this service."""
        return self._check("service", _WRITE, service)

    def session_read(self, node: str) -> bool:
        """Return whether the token may read the sessions of this node."""
        return self._check("session", _READ, node)

    def session_write(self, node: str) -> bool:
        """Return whether the token may create and destroy sessions on this node."""
        return self._check("session", _WRITE, node)

    def agent_read(self, node: str) -> bool:
        """Return whether the token may inspect the agent on this node."""
        return self._check("agent", _READ, node)

    def agent_write(self, node: str) -> bool:
        """Return whether the token may control the agent on this node."""
        return self._check("agent", _WRITE, node)

    def event_read(self, event: str) -> bool:
        """Return whether the token may read user events with this name."""
        return self._check("event", _READ, event)

    def event_write(self, event: str) -> bool:
        """Return whether the token may fire user events with this name."""
        return self._check("event", _WRITE, event)

    def query_read(self, query: str) -> bool:
        """Return whether the token may read prepared queries with this name."""
        return self._check("query", _READ, query)

    def query_write(self, query: str) -> bool:
        """Return whether the token may modify prepared queries with this name."""
        return self._check("query", _WRITE, query)

    def intention_read(self, service: str) -> bool:
        """Return whether the token may read this service's intentions.

        For ``*``, read access to the intentions of any one service is enough.
        """
        if service == "*":
            if self.trace is not None:
                self.trace.setdefault(f"{INTENTION}_prefix:read?", []).append("")
            if self._names[INTENTION].grants_any(_READ):
                return True
            self.last_denied = MissingPermission(INTENTION, _READ, service)
            return False
        return self._check(INTENTION, _READ, service)

    def intention_read_either(self, source: str, destination: str) -> bool:
        """Return whether the token has ``intention:read`` for either service."""
        denied_before = self.read_denied
        allowed = self.intention_read(source) or self.intention_read(destination)
        self.read_denied = denied_before or not allowed
        return allowed

    def intention_write(self, service: str) -> bool:
        """Return whether the token may modify this service's intentions.

        For ``*``, write access to the intentions of all services is required.
        """
        if service == "*":
            is_allowed = self.decide_prefix(INTENTION, "").level is _WRITE
            if self.trace is not None:
                kind = f"{INTENTION}_prefix:write"
                self.trace.setdefault(kind if is_allowed else f"!{kind}", []).append("")
            if not is_allowed:
                self.last_denied = MissingPermission(INTENTION, _WRITE, service)
            return is_allowed
        return self._check(INTENTION, _WRITE, service)

    def acl_read(self) -> bool:
        """Return whether the token may read ACL objects, except token secrets."""
        return self._check_unnamed("acl", _READ)

    def acl_write(self) -> bool:
        """Return whether the token may manage ACLs and save or restore snapshots."""
        return self._check_unnamed("acl", _WRITE)

    def keyring_read(self) -> bool:
        """Return whether the token may list the gossip encryption keys."""
        return self._check_unnamed("keyring", _READ)

    def keyring_write(self) -> bool:
        """Return whether the token may change the gossip encryption keys."""
        return self._check_unnamed("keyring", _WRITE)

    def mesh_read(self) -> bool:
        """Return whether the token may read mesh-wide configuration."""
        return self._check_unnamed("mesh", _READ)

    def mesh_write(self) -> bool:
        """Return whether the token may change mesh-wide configuration."""
        return self._check_unnamed("mesh", _WRITE)

    def peering_read(self) -> bool:
        """Return whether the token may read cluster peerings."""
        return self._check_unnamed("peering", _READ)

    def peering_write(self) -> bool:
        """Return whether the token may create and delete cluster peerings."""
        return self._check_unnamed("peering", _WRITE)

    def operator_read(self) -> bool:
        """Return whether the token may read cluster-level operator settings."""
        return self._check_unnamed("operator", _READ)

    def operator_write(self) -> bool:
        """Return whether the token may change cluster-level operator settings."""
        return self._check_unnamed("operator", _WRITE)


def _add_implied_intention_rules(
    services: Iterable[Rule], intentions: list[Rule]
) -> SlicedWork[None]:
    """Append the intention rules that ``service`` rules imply to ``intentions``.

    This applies to ``service`` rules that have no ``intentions`` field. Read or write
    access to a service then implies read access to its intentions.
    """
    explicit = {(rule.prefix, rule.name) for rule in intentions}
    levels: dict[tuple[bool, str], Level] = {}

    def merge(rule: Rule) -> None:
        key = rule.prefix, rule.name
        if key not in levels or _takes_precedence(rule.level, levels[key]):
            levels[key] = rule.level

    yield from for_each(services, merge)
    implied = (
        Rule(INTENTION, name, min(level, _READ), prefix)
        for (prefix, name), level in levels.items()
        if (prefix, name) not in explicit
    )
    yield from for_each(implied, intentions.append)


ALLOW_ALL = Authorizer([Rule("acl", "", Level.WRITE)], default_allow=True)
"""The authorizer that grants every permission, as when ACLs are disabled."""
_DENY_ALL = Authorizer([], default_allow=False)
_READ_CATALOG = Authorizer(
    [Rule(resource, "", Level.READ, prefix=True) for resource in ("service", "node")],
    default_allow=False,
)
