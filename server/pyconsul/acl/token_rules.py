"""Merge the rules of a token's policies, roles and identities into an authorizer."""

from __future__ import annotations

import hashlib
from asyncio import Future
from collections.abc import Callable, Iterable
from typing import Final

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.acl.builtin_policies import MANAGEMENT_ID
from pyconsul.acl.rules import ParsedPolicy, Rule, as_legacy, parse_policy, parse_steps
from pyconsul.acl.templates import template_rules, templated_policies_of
from pyconsul.acl.weak_cache import WeakCache
from pyconsul.lib.futures import shield
from pyconsul.lib.timeslice import SlicedWork, for_each, run_sliced, run_to_end
from pyconsul.types.acl import (
    ACLPolicy,
    ACLRole,
    ACLToken,
)
from pyconsul_support.bounded import estimate_bytes
from pyconsul_support.limits import Limit

KEPT_BYTES_MAX = Limit(256 << 20, "acl_token_rules_cache_bytes")
"""Estimated memory of the merged policies that an agent's cached tokens keep, checked
after every 64 MiB of new ones; the oldest tokens are evicted.

About 25,000 tokens with different small policies fit.
"""
_AUTHORIZER_BYTES: Final = 8_000
"""Estimated memory of an authorizer with only a few rules."""
_RULES_FACTOR: Final = 6
"""Estimated memory of an authorizer per byte of its rules' text."""
_LARGE_CHARS: Final = 16_000
"""The length of rules above which parsing and merging take more than about 10 ms."""
_TEMPLATED_CHARS: Final = 200


class SharedAuthorizers(WeakCache[tuple[object, ...], Authorizer]):
    """The authorizers that tokens with equal rules share, by ``cache_key``.

    The cached tokens own them, so an authorizer is released with its last token.
    """

    def __init__(self, max_bytes: Limit, limit_tokens: Callable[[], None]) -> None:
        """``limit_tokens`` is called after every ``max_bytes`` of new authorizers."""
        super().__init__(max_bytes)
        self._limit_tokens = limit_tokens
        self._added_bytes = 0
        self.building: dict[tuple[object, ...], Future[Authorizer]] = {}
        """The authorizers that are being built in time slices."""

    def share(self, key: tuple[object, ...], authorizer: Authorizer) -> Authorizer:
        """Store and return an authorizer, unless one with these rules is stored."""
        if (known := self.get(key)) is not None:
            return known
        authorizer.digest = hashlib.sha256(repr(key).encode()).hexdigest()
        size = authorizer.size_bytes = authorizer_bytes(key)
        self._added_bytes += size
        if self._added_bytes > self.max_bytes:
            self._added_bytes = size
            self._limit_tokens()
        self.put(key, authorizer, size)
        return authorizer


def excess_tokens(newest_first: Iterable[tuple[str, Authorizer]]) -> list[str]:
    """Return the cached tokens whose authorizers exceed ``KEPT_BYTES_MAX``."""
    kept: set[Authorizer] = set()
    excess: list[str] = []
    size = 0
    for token, authorizer in newest_first:
        if authorizer in kept:
            continue
        if KEPT_BYTES_MAX.is_below(size + authorizer.size_bytes):
            excess.append(token)
        else:
            kept.add(authorizer)
            size += authorizer.size_bytes
    return excess


def authorizer_bytes(rules: object) -> int:
    """Estimate an authorizer's memory from the text, or texts, of its rules."""
    return _AUTHORIZER_BYTES + _RULES_FACTOR * estimate_bytes(rules)


class TokenRules:
    """The policies and identities that apply to a token in one datacenter."""

    def __init__(
        self,
        token: ACLToken,
        policy: Callable[[str], ACLPolicy | None],
        role: Callable[[str], ACLRole | None],
        datacenter: str,
    ) -> None:
        """Collect the policies and identities of a token and its roles.

        ``policy`` and ``role`` are functions that look up a record by ID. Links to
        deleted records are ignored.
        """
        self._legacy_rules = token.rules if token.type else None
        self._is_management = token.type == "management"
        self._datacenter = datacenter
        self._policies: dict[str, ACLPolicy] = {}
        self._templated = list(templated_policies_of(token))
        links = [link.id for link in token.policies or ()]
        for role_id in token.roles or ():
            linked_role = role(role_id.id)
            if linked_role is not None:
                links += [link.id for link in linked_role.policies or ()]
                self._templated += templated_policies_of(linked_role)
        for link in links:
            found_policy = policy(link)
            if found_policy is not None and (
                not found_policy.datacenters or datacenter in found_policy.datacenters
            ):
                self._policies[link] = found_policy
        self._is_management |= MANAGEMENT_ID in self._policies

    @property
    def cache_key(self) -> tuple[object, ...]:
        """A cache key that is equal for tokens with the same rules and identities."""
        rules = sorted(policy.rules for policy in self._policies.values())
        identities = sorted(map(repr, self._templated))
        return self._is_management, self._legacy_rules, *rules, "", *identities

    def build_authorizer(self, *, default_allow: bool) -> SlicedWork[Authorizer]:
        """Build the token's authorizer; raises ``ConsulError`` for invalid rules."""
        return self._build(default_allow)

    def shared_authorizer(
        self, known: SharedAuthorizers, *, default_allow: bool
    ) -> Authorizer:
        """Return the token's authorizer, reusing one that was built for equal rules.

        ``known`` is the cache of existing authorizers. Reuse avoids merging the rules
        again, which takes milliseconds for a thousand rules. It also avoids refilling
        the other caches that are keyed by the ``Authorizer`` object, which takes
        milliseconds too.
        """
        if self._is_management:
            return ALLOW_ALL  # It is never released, so its keys would not be either.
        key = self.cache_key
        authorizer = known.get(key)
        if authorizer is None:
            authorizer = known.share(key, run_to_end(self._build(default_allow)))
        return authorizer

    def prepare(
        self, known: SharedAuthorizers, *, default_allow: bool
    ) -> Future[Authorizer] | None:
        """Build the authorizer of large rules in time slices, and add it to ``known``.

        Returns ``None`` if ``shared_authorizer`` can return without a long computation.
        """
        if not self._is_large() or (key := self.cache_key) in known:
            return None

        def build() -> SlicedWork[Authorizer]:
            try:
                return known.share(key, (yield from self._build(default_allow)))
            finally:
                known.building.pop(key, None)

        building = known.building.get(key)
        if building is None:
            result = run_sliced(build())
            if isinstance(result, Authorizer):
                return None
            building = known.building[key] = result
            # All requests might have been cancelled when an error occurs.
            building.add_done_callback(
                lambda done: done.cancelled() or done.exception()
            )
        return shield(building)

    def _is_large(self) -> bool:
        chars = len(self._legacy_rules or "") + _TEMPLATED_CHARS * len(self._templated)
        chars += sum(len(policy.rules) for policy in self._policies.values())
        return chars > _LARGE_CHARS and not self._is_management

    def _build(self, default_allow: bool) -> SlicedWork[Authorizer]:
        if self._is_management:
            return ALLOW_ALL
        rules: list[Rule] = []
        policies: list[ParsedPolicy] = []
        if self._legacy_rules is not None:
            legacy = yield from parse_steps(self._legacy_rules)
            yield from for_each(map(as_legacy, legacy), rules.append)
        else:
            for policy in self._policies.values():
                policies.append((yield from parse_policy(policy.rules)))
                rules += policies[-1].rules
                yield
            for templated in self._templated:
                rules += template_rules(templated, self._datacenter)
                yield
        authorizer = yield from Authorizer.build(rules, default_allow=default_allow)
        authorizer.policies = tuple(policies)
        return authorizer
