"""What the policies of one token allow together: the one place that decides.

For a name, an exact rule goes before every prefix and a longer prefix before a
shorter one; without any, the default decides. Where several policies have a rule
about the same name, ``DENY`` wins, else the higher level.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from typing import NamedTuple

from pyconsul.acl.rules import INTENTION, NAMED, Level, Rule

_READ, _LIST, _WRITE = Level.READ, Level.LIST, Level.WRITE


class Decision(NamedTuple):
    """What decided about a name: a rule, or the default."""

    level: Level
    rule: Rule | None = None


class Refused(NamedTuple):
    """A right that is missing."""

    resource: str
    level: Level
    name: str

    def __str__(self) -> str:
        """Return it as ``pyconsul acl explain`` takes it."""
        return f"{self.resource}:{self.level.name.lower()}:{self.name}"


class _Names:
    """The rules of one resource, and the level where there is none."""

    __slots__ = ("_default", "_exact", "_prefixes", "_shorter", "_sorted")

    def __init__(self, rules: Iterable[Rule], default: Level) -> None:
        self._default = default
        self._exact: dict[str, Rule] = {}
        self._prefixes: dict[str, Rule] = {}
        for rule in rules:
            held = self._prefixes if rule.prefix else self._exact
            known = held.get(rule.name)
            if known is None or _goes_before(rule.level, known.level):
                held[rule.name] = rule
        self._sorted = sorted(self._prefixes)
        # The longest prefix of a name stands just before it in order, or is a prefix
        # of what does: so each knows where its own longest prefix stands.
        self._shorter: list[int] = []
        for at, prefix in enumerate(self._sorted):
            above = at - 1
            while above >= 0 and not prefix.startswith(self._sorted[above]):
                above = self._shorter[above]
            self._shorter.append(above)

    def level(self, name: str) -> Level:
        """Return the level for a name."""
        rule = self._exact.get(name) or self.find_prefix(name)
        return self._default if rule is None else rule.level

    def find(self, name: str) -> Rule | None:
        """Return the rule about a name."""
        return self._exact.get(name) or self.find_prefix(name)

    def find_prefix(self, name: str) -> Rule | None:
        """Return the rule of the longest prefix of a name."""
        ordered = self._sorted
        at = bisect_right(ordered, name) - 1
        while at >= 0:
            prefix = ordered[at]
            if name.startswith(prefix):
                return self._prefixes[prefix]
            at = self._shorter[at]
        return None

    def below(self, prefix: str) -> Iterable[Rule]:
        """Yield every rule about names that begin so."""
        for held in (self._exact, self._prefixes):
            for name, rule in held.items():
                if name.startswith(prefix):
                    yield rule


def _goes_before(one: Level, other: Level) -> bool:
    if Level.DENY in (one, other):
        return one is Level.DENY
    return one > other


class Authorizer:
    """What the rules of a token allow; one method a permission.

    ``opens`` is the default policy: whether what no rule is about is allowed. It
    does not open the ACL system itself.
    """

    __slots__ = ("_default", "_names", "_single", "allows_all", "refused", "told")

    def __init__(self, rules: Iterable[Rule], *, opens: bool) -> None:
        self.refused: Refused | None = None
        """The right that was found missing last."""
        self.told: dict[tuple[str, Refused], float] = {}
        """When the log has heard of a refusal; for ``denial_log.py``."""
        self._default = Decision(Level.WRITE if opens else Level.DENY)
        self._single: dict[str, Rule] = {}
        named: dict[str, list[Rule]] = {kind: [] for kind in (*NAMED, INTENTION)}
        for rule in rules:
            if rule.resource in named:
                named[rule.resource].append(rule)
                continue
            known = self._single.get(rule.resource)
            if known is None or _goes_before(rule.level, known.level):
                self._single[rule.resource] = rule
        named[INTENTION] += _implied(named["service"], named[INTENTION])
        default = self._default.level
        self._names = {kind: _Names(found, default) for kind, found in named.items()}
        self.allows_all = all(map(self._is_open, named))
        """Nothing that has a name is refused, so that lists need no filtering."""

    def _is_open(self, resource: str) -> bool:
        return self.decide_below(resource, "").level is Level.WRITE

    # -- decisions

    def decide(self, resource: str, name: str = "") -> Decision:
        """Return the level for a name, or for a resource of which there is one."""
        names = self._names.get(resource)
        if names is not None:
            rule = names.find(name)
        else:
            rule = self._single.get(resource)
            if rule is None and resource in ("mesh", "peering"):
                rule = self._single.get("operator")
        if rule is not None:
            return Decision(rule.level, rule)
        return Decision(Level.DENY) if resource == "acl" else self._default

    def decide_below(self, resource: str, prefix: str) -> Decision:
        """Return the lowest level for all names that begin so, also later ones."""
        names = self._names[resource]
        rule = names.find_prefix(prefix)
        lowest = self._default if rule is None else Decision(rule.level, rule)
        for rule in names.below(prefix):
            if rule.level < lowest.level:
                lowest = Decision(rule.level, rule)
        return lowest

    # -- permissions

    def _may(self, resource: str, level: Level, name: str) -> bool:
        if self._names[resource].level(name) >= level:
            return True
        self.refused = Refused(resource, level, name)
        return False

    def _may_alone(self, resource: str, level: Level) -> bool:
        if self.decide(resource).level >= level:
            return True
        self.refused = Refused(resource, level, "")
        return False

    def key_read(self, key: str) -> bool:
        """May read this key."""
        return self._may("key", _READ, key)

    def key_list(self, prefix: str) -> bool:
        """May read the keys below a prefix together, where lists need a right."""
        return self._may("key", _LIST, prefix)

    def key_write(self, key: str) -> bool:
        """May write this key."""
        return self._may("key", _WRITE, key)

    def key_write_prefix(self, prefix: str) -> bool:
        """May write every key below this prefix."""
        found = self.decide_below("key", prefix)
        if found.level is _WRITE:
            return True
        name = prefix if found.rule is None else found.rule.name
        self.refused = Refused("key", _WRITE, max(name, prefix, key=len))
        return False

    def node_read(self, node: str) -> bool:
        """May see this node."""
        return self._may("node", _READ, node)

    def node_write(self, node: str) -> bool:
        """May change this node."""
        return self._may("node", _WRITE, node)

    def service_read(self, service: str) -> bool:
        """May see instances of this service."""
        return self._may("service", _READ, service)

    def service_write(self, service: str) -> bool:
        """May change instances of this service."""
        return self._may("service", _WRITE, service)

    def session_read(self, node: str) -> bool:
        """May see sessions of this node."""
        return self._may("session", _READ, node)

    def session_write(self, node: str) -> bool:
        """May make and end sessions on this node."""
        return self._may("session", _WRITE, node)

    def agent_read(self, node: str) -> bool:
        """May look into the agent of this node."""
        return self._may("agent", _READ, node)

    def agent_write(self, node: str) -> bool:
        """May steer the agent of this node."""
        return self._may("agent", _WRITE, node)

    def event_read(self, event: str) -> bool:
        """May see events of this name."""
        return self._may("event", _READ, event)

    def event_write(self, event: str) -> bool:
        """May fire events of this name."""
        return self._may("event", _WRITE, event)

    def query_read(self, query: str) -> bool:
        """May see prepared queries of this name."""
        return self._may("query", _READ, query)

    def query_write(self, query: str) -> bool:
        """May change prepared queries of this name."""
        return self._may("query", _WRITE, query)

    def intention_read(self, service: str) -> bool:
        """May see intentions about this service; ``*``: about any."""
        if service == "*":
            names = self._names[INTENTION]
            if names.find_prefix("") is None and self._default.level >= _READ:
                return True
            return any(rule.level >= _READ for rule in names.below(""))
        return self._may(INTENTION, _READ, service)

    def intention_write(self, service: str) -> bool:
        """May change intentions about this service; ``*``: about all."""
        if service == "*":
            return self.decide_below(INTENTION, "").level is _WRITE
        return self._may(INTENTION, _WRITE, service)

    def acl_read(self) -> bool:
        """May see tokens, without their secrets, and all that belongs to them."""
        return self._may_alone("acl", _READ)

    def acl_write(self) -> bool:
        """May give anybody any right, and save and restore everything."""
        return self._may_alone("acl", _WRITE)

    def keyring_read(self) -> bool:
        """May see the keys of gossip."""
        return self._may_alone("keyring", _READ)

    def keyring_write(self) -> bool:
        """May change the keys of gossip."""
        return self._may_alone("keyring", _WRITE)

    def mesh_read(self) -> bool:
        """May see settings of the whole mesh."""
        return self._may_alone("mesh", _READ)

    def mesh_write(self) -> bool:
        """May change settings of the whole mesh."""
        return self._may_alone("mesh", _WRITE)

    def operator_read(self) -> bool:
        """May see how the servers are set up."""
        return self._may_alone("operator", _READ)

    def operator_write(self) -> bool:
        """May change how the servers are set up."""
        return self._may_alone("operator", _WRITE)


def _implied(services: Iterable[Rule], intentions: Iterable[Rule]) -> Iterable[Rule]:
    """Yield rules about intentions where ``service`` rules have none.

    Who may read or write a service may see who is allowed to talk to it.
    """
    told = {(rule.prefix, rule.name) for rule in intentions}
    levels: dict[tuple[bool, str], Level] = {}
    for rule in services:
        key = rule.prefix, rule.name
        if key not in levels or _goes_before(rule.level, levels[key]):
            levels[key] = rule.level
    for (prefix, name), level in levels.items():
        if (prefix, name) not in told:
            yield Rule(INTENTION, name, min(level, _READ), prefix)


ALLOW_ALL = Authorizer([Rule("acl", "", Level.WRITE)], opens=True)
"""Every permission: what ACLs that are off mean."""
