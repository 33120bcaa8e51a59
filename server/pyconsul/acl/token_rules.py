"""What a token may do: the rules of its policies, roles and identities."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.identities import node_rules, service_rules
from pyconsul.acl.rules import Rule, parse, parse_old
from pyconsul.types.acl import (
    ACLNodeIdentity,
    ACLPolicy,
    ACLRole,
    ACLServiceIdentity,
    ACLToken,
)

MANAGEMENT_ID: Final = "00000000-0000-0000-0000-000000000001"
"""The policy that allows everything, always."""
_SHARED_MAX: Final = 1_000
"""Different rights that are kept; past it all are merged anew."""


class TokenRules:
    """A token with all that it refers to, as far as it counts in a datacenter."""

    def __init__(
        self,
        token: ACLToken,
        policy: Callable[[str], ACLPolicy | None],
        role: Callable[[str], ACLRole | None],
        datacenter: str,
    ) -> None:
        """``policy`` and ``role`` find records by id; links to none do not count."""
        self._old_rules = token.rules if token.type else None
        self._may_do_all = token.type == "management"
        self._datacenter = datacenter
        self._policies: dict[str, ACLPolicy] = {}
        self._services: list[ACLServiceIdentity] = list(token.service_identities or ())
        self._nodes: list[ACLNodeIdentity] = list(token.node_identities or ())
        links = [link.id for link in token.policies or ()]
        for role_id in token.roles or ():
            found = role(role_id.id)
            if found is not None:
                links += [link.id for link in found.policies or ()]
                self._services += found.service_identities or ()
                self._nodes += found.node_identities or ()
        for link in links:
            found_policy = policy(link)
            if found_policy is not None and (
                not found_policy.datacenters or datacenter in found_policy.datacenters
            ):
                self._policies[link] = found_policy
        self._may_do_all |= MANAGEMENT_ID in self._policies

    @property
    def key(self) -> tuple[object, ...]:
        """The same for all tokens that may do the same, today and later."""
        rules = sorted(policy.rules for policy in self._policies.values())
        identities = sorted(map(repr, [*self._services, *self._nodes]))
        return self._may_do_all, self._old_rules, *rules, "", *identities

    def rights(self, *, opens: bool) -> Authorizer:
        """Return what it may do; raises ``ConsulError`` for rules that are none."""
        if self._may_do_all:
            return ALLOW_ALL
        return Authorizer(self._rules(), opens=opens)

    def shared_rights(
        self, known: dict[tuple[object, ...], Authorizer], *, opens: bool
    ) -> Authorizer:
        """Return the ``Authorizer`` of all who may do the same; keeps it in ``known``.

        Merging a thousand rules takes milliseconds, and so does filling again what is
        kept for an ``Authorizer``.
        """
        key = self.key
        rights = known.get(key)
        if rights is None:
            if len(known) >= _SHARED_MAX:
                known.clear()
            rights = known[key] = self.rights(opens=opens)
        return rights

    def _rules(self) -> Iterator[Rule]:
        if self._old_rules is not None:
            yield from parse_old(self._old_rules)
            return
        for policy in self._policies.values():
            yield from parse(policy.rules)
        for service in self._services:
            yield from service_rules(service, self._datacenter)
        for node in self._nodes:
            yield from node_rules(node, self._datacenter)
