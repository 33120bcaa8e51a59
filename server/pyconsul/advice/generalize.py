"""Turn the resource names that a token accessed into a short list of ACL rules.

The names are split at separators such as ``/``, so that they form a directory tree. A
directory becomes one prefix rule if new names keep appearing in it, or if the token
uses nearly all of its existing names. The root directory becomes a prefix rule only if
a request listed it. ``docs/design/advice.md`` gives the reasons.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from pyconsul.acl.rules import Level
from pyconsul.advice.uses import EXAMPLES, Fold, Kind, Use, segments
from pyconsul.lib.timeslice import SlicedWork

Existing = Callable[[str, str, int], Sequence[str]]
"""A function that lists the resources that exist in the cluster, such as KV keys.

It takes a resource type, a name prefix and the maximum number of names to return.
"""

OPENS_MAX: Final = 1_000
"""The limit for counting the names that a prefix rule allows but the token never
used.
"""
_RULES_PER_UNUSED: Final = 10
"""The number of rules that a prefix rule must replace for each unused name it allows.

A name is unused if it exists in the cluster and the token has not accessed it.
"""
_SECRET = re.compile("secret|password|token|private", re.IGNORECASE)


class Proposal(msgspec.Struct):
    """A proposed ACL rule, with a summary of the recorded requests that it allows.

    Bit ``n`` of ``days`` is set if there was such a request ``n`` days ago.
    """

    resource: str
    level: Level
    name: str
    prefix: bool
    reason: str = ""
    count: int = 0
    days: int = 0
    names: int = 0
    examples: list[str] = msgspec.field(default_factory=list[str])
    opens: int = 0
    opens_secret: bool = False

    def absorb(self, other: Proposal) -> None:
        """Add the request statistics of ``other``, a rule that this one replaces."""
        self.count += other.count
        self.days |= other.days
        self.names += other.names
        self.examples = list(dict.fromkeys(self.examples + other.examples))[:EXAMPLES]


class _Directory(msgspec.Struct):
    path: str
    children: dict[str, _Directory] = msgspec.field(
        default_factory=dict[str, "_Directory"]
    )
    own: list[Proposal] = msgspec.field(default_factory=list[Proposal])
    days: int = 0


def generalize(
    uses: Iterable[tuple[Kind, str, Use]], today: int, window: int, existing: Existing
) -> SlicedWork[list[Proposal]]:
    """Propose ACL rules that together allow all the recorded accesses in ``uses``.

    Each rule's usage statistics cover the last ``window`` days up to the day ``today``.
    ``existing`` lists the resource names that exist in the cluster. It is used to find
    the unused names that a prefix rule would also allow.
    """
    groups: dict[tuple[str, Level], list[Proposal]] = {}
    for kind, name, use in uses:
        proposal = _as_proposal(kind, name, use, use.days_until(today, window))
        groups.setdefault((kind.resource, kind.level), []).append(proposal)
        yield
    rules: list[Proposal] = []
    for (resource, level), group in sorted(groups.items()):
        # A name that the token writes is not opened by a rule that lets it read.
        used = [
            candidate
            for (other, other_level), members in groups.items()
            if other == resource and other_level >= level
            for candidate in members
        ]
        rules += yield from _Tree(group, used, existing).rules()
    return rules


def _as_proposal(kind: Kind, name: str, use: Use, days: int) -> Proposal:
    proposal = Proposal(
        kind.resource, kind.level, name, kind.prefix, "", use.count, days, 1
    )
    if isinstance(use, Fold):
        proposal.prefix, proposal.names, proposal.examples = (
            True,
            use.names,
            list(use.examples),
        )
        proposal.reason = _FOLDED
    elif kind.prefix:
        proposal.reason = "requests cover the whole prefix"
    else:
        proposal.examples = [name]
    return proposal


_FOLDED: Final = "too many names to list"


class _Tree:
    """Builds ACL rules from the names that a token accessed, by grouping them by
    prefix.

    One tree covers one resource type and one access level.
    """

    def __init__(
        self, group: list[Proposal], used: list[Proposal], existing: Existing
    ) -> None:
        self._group = group
        self._resource, self._level = group[0].resource, group[0].level
        self._existing = existing
        self._used = {proposal.name for proposal in used if not proposal.prefix}
        self._listed = tuple(
            proposal.name
            for proposal in used
            if proposal.prefix and proposal.reason != _FOLDED
        )

    def rules(self) -> SlicedWork[list[Proposal]]:
        root = _Directory("")
        prefixes = tuple(member.name for member in self._group if member.prefix)
        for at, proposal in enumerate(self._group):
            name = proposal.name
            if name.startswith(prefixes):  # A prefix need not end with a separator.
                name = min((p for p in prefixes if name.startswith(p)), key=len)
            directory = root
            for segment in segments(self._resource, name):
                path = directory.path + segment
                if segment not in directory.children:
                    directory.children[segment] = _Directory(path)
                directory = directory.children[segment]
                directory.days |= proposal.days
            directory.own.append(proposal)
            if at % 64 == 63:
                yield
        return (yield from self._rules_of(root))

    def _rules_of(self, directory: _Directory) -> SlicedWork[list[Proposal]]:
        path, own = directory.path, directory.own
        whole = [
            proposal for proposal in own if proposal.prefix and proposal.name == path
        ]
        if whole:
            rule = self._merged(path, True, whole[0].reason, own)
            if rule.reason == _FOLDED:
                self._count_opens(rule)
            return [rule]
        rules = [self._merged(path, False, "", own)] if own else []
        for _, child in sorted(directory.children.items()):
            rules += yield from self._rules_of(child)
            if len(directory.children) > 1:
                yield
        if not path or len(directory.children) < 2:
            return rules
        if _keeps_growing(directory):
            reason = "new names keep appearing"
        elif len(rules) >= 3 and (
            _RULES_PER_UNUSED * len(self._unused(path, len(rules))) <= len(rules)
        ):
            reason = "nearly all names are used"
        else:
            return rules
        rule = self._merged(path, True, reason, rules)
        self._count_opens(rule)
        return [rule]

    def _merged(
        self, path: str, prefix: bool, reason: str, parts: list[Proposal]
    ) -> Proposal:
        rule = Proposal(self._resource, self._level, path, prefix, reason)
        for part in parts:
            rule.absorb(part)
        return rule

    def _unused(self, prefix: str, limit: int) -> list[str]:
        existing = self._existing(self._resource, prefix, limit + len(self._used))
        used, listed = self._used, self._listed
        return [
            proposal
            for proposal in existing
            if proposal not in used and not proposal.startswith(listed)
        ][:limit]

    def _count_opens(self, rule: Proposal) -> None:
        # A fold no longer knows its names, so only their number can be subtracted.
        known = rule.names if rule.reason == _FOLDED else 0
        unused = self._unused(rule.name, OPENS_MAX + min(known, OPENS_MAX))
        rule.opens = min(max(len(unused) - known, 0), OPENS_MAX)
        rule.opens_secret = bool(rule.opens) and any(
            _SECRET.search(name, len(rule.name)) for name in unused
        )


def _keeps_growing(directory: _Directory) -> bool:
    """Return whether a token accesses new names under a prefix at least once a week."""
    span = directory.days.bit_length()
    ages = [child.days.bit_length() for child in directory.children.values()]
    new = [age for age in ages if age < span]
    arrival_days = len(set(new))
    # A fixed set of names that are not all used daily also appears over several days,
    # but it stops growing early.
    recent = sum(2 * age <= span for age in new)
    return (
        arrival_days >= 3
        and 2 * len(new) >= len(ages)
        and 7 * arrival_days >= span - 7
        and 5 * recent >= len(ages)
    )
