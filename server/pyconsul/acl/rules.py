"""The parser for ACL policy rules, with results cached by rule text.

Rules are HCL 1 or the equivalent JSON, and keywords are case-insensitive. Unknown
blocks and keys are ignored in stored rules, as in Consul. A write rejects them, because
a misspelled ``deny`` rule would have no effect.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import Any, Final, cast

import msgspec

from pyconsul.acl.weak_cache import WeakCache
from pyconsul.lib.timeslice import SlicedWork, for_each, run_to_end
from pyconsul.types.errors import ConsulError
from pyconsul_support.formats import hcl
from pyconsul_support.limits import Limit

ELEMENTS_MAX = Limit(250_000, "acl_rules_elements")
"""Words, strings, signs and comments in ACL rules that are written, checked or
translated; the request is rejected, and stored rules keep working.

Rules are parsed in time slices, and an element takes up to 400 bytes during that. A
block's second and later labels count as 4. The limit allows about 35,000 rules with 4
million characters.
"""
RULES_CACHE_BYTES = Limit(64 << 20, "acl_rules_cache_bytes")
"""Estimated memory of the 64 newest parsed ACL policies, and of the 64 newest merged
policies; the oldest are released unless a cached token uses them.

Parsing is slow, so the limit is high enough for about 300,000 rules.
"""
_RULE_BYTES: Final = 200


class Level(IntEnum):
    """The access level that an ACL rule grants.

    Each level above ``DENY`` includes the permissions of the levels below it.
    """

    DENY = 0
    READ = 1
    LIST = 2
    """Permits listing the keys under a prefix; valid only in key rules."""
    WRITE = 3


INTENTION: Final = "intention"
"""The internal resource type for the ``intentions`` field of ``service`` rules."""
NAMED_RESOURCES: Final = (
    "agent",
    "event",
    "key",
    "node",
    "query",
    "service",
    "session",
)
"""The ACL resource types whose rules match a name or a prefix, such as ``key``."""
UNNAMED_RESOURCES: Final = ("acl", "keyring", "mesh", "operator", "peering")
"""The ACL resource types whose rules have no name, such as ``acl``."""

POLICY_NAME: Final = re.compile(r"(?=.{1,128}\Z)[A-Za-z0-9_-]+(/[A-Za-z0-9_-]*)?")
"""The pattern of a valid policy name, which can contain one slash but not start with
it.
"""

_KINDS: Final = frozenset(
    (
        *UNNAMED_RESOURCES,
        *NAMED_RESOURCES,
        *(f"{resource}_prefix" for resource in NAMED_RESOURCES),
    )
)
_ATTRIBUTES: Final = frozenset((*UNNAMED_RESOURCES, "policy", "intentions"))
_KNOWN_KINDS: Final = _KINDS | {"identity", "identity_prefix"}
"""Consul's policies and those of its Helm chart have ``identity`` rules, which apply
only to the resource API.
"""
_KNOWN_FIELDS: Final = frozenset(("policy", "intentions", "sentinel"))
_NAME_SHOWN: Final = 64
_LEVELS: Final = {level.name.lower(): level for level in Level}


class Rule(msgspec.Struct, frozen=True):
    """One ACL rule, which grants an access level to the resources that it matches.

    The rule matches ``name`` exactly. If ``prefix`` is true, it matches every name that
    starts with ``name``.
    """

    resource: str
    name: str
    level: Level
    prefix: bool = False


class ParsedPolicy(msgspec.Struct, weakref=True):
    """The rules of one policy, which stay cached while this object is referenced."""

    rules: tuple[Rule, ...]


_cache = WeakCache[str, ParsedPolicy](RULES_CACHE_BYTES)


def parse(text: str) -> tuple[Rule, ...]:
    """Parse a policy's rules; raises ``ConsulError`` with Consul's error text."""
    return run_to_end(parse_steps(text))


def parse_steps(text: str) -> SlicedWork[tuple[Rule, ...]]:
    """Parse stored rules of any size like ``parse``, in short steps."""
    return (yield from parse_policy(text)).rules


def parse_policy(text: str) -> SlicedWork[ParsedPolicy]:
    """Parse stored rules, for a caller that keeps them in the cache."""
    if (policy := _cache.get(text)) is not None:
        return policy
    document = yield from load(text, is_stored=True)
    return _remember(text, (yield from rules_in(document)))


def parse_uncached(text: str) -> tuple[Rule, ...]:
    """Parse rules that are not stored; raises ``ConsulError``."""
    return run_to_end(rules_in(run_to_end(load(text))))


def as_legacy(rule: Rule) -> Rule:
    """Return what a rule means in a legacy token."""
    is_prefix = rule.resource not in UNNAMED_RESOURCES
    return Rule(rule.resource, rule.name, rule.level, is_prefix)


def load(
    text: str,
    *,
    is_stored: bool = False,
    is_written: bool = False,
    failure: str = "Failed to parse ACL rules",
) -> SlicedWork[dict[str, Any]]:
    """Parse the HCL of ACL rules; a ``ConsulError`` starts with ``failure``.

    Rules that a write contains must give each attribute one value. Neither that nor
    the size limit applies to rules that are already stored.
    """
    single = _ATTRIBUTES if is_written and not is_stored else ()
    limit = sys.maxsize if is_stored else ELEMENTS_MAX
    try:
        steps = hcl.load_steps(text, mixed=True, max_elements=limit, single=single)
        return (yield from steps)
    except hcl.TooLargeError as error:
        ELEMENTS_MAX.reached()
        raise ConsulError(
            f"{failure}: {error} (limit acl_rules_elements); use prefix rules, or "
            "split the rules into several policies"
        ) from None
    except hcl.HclError as error:
        raise ConsulError(f"{failure}: {error}") from None


def rules_in(document: Mapping[str, Any]) -> SlicedWork[tuple[Rule, ...]]:
    """Return the rules in parsed HCL; raises ``ConsulError`` if one is invalid."""
    values: dict[str, list[Any]] = {kind: [] for kind in _KINDS}
    yield from for_each(
        document.items(), lambda item: values.get(item[0].lower(), []).append(item[1])
    )
    rules: list[Rule] = []
    yield from for_each(_rules(values), rules.append)
    return tuple(rules)


def _remember(text: str, rules: tuple[Rule, ...]) -> ParsedPolicy:
    if (policy := _cache.get(text)) is None:
        size = 2 * sys.getsizeof(text) + _RULE_BYTES * (len(rules) + 1)
        _cache.put(text, policy := ParsedPolicy(rules), size)
    return policy


def check_enforceable(text: str, *, is_stored: bool = False) -> SlicedWork[None]:
    """Raise ``ConsulError`` if a new policy's rules are invalid or unenforceable.

    Rules inside a namespace or partition block are not enforced, so a ``deny`` rule
    there would silently have no effect. ``is_stored`` is true if an update keeps the
    policy's rules.
    """
    document = yield from load(text, is_stored=is_stored, is_written=True)
    _remember(text, (yield from rules_in(document)))
    for name in _tenancy_blocks(document):
        raise ConsulError(
            f'Failed to parse ACL rules: "{name}" blocks are a Consul Enterprise '
            "feature; move their rules to the top level of the policy"
        )
    if not is_stored:
        yield from for_each(_names(document), _check_name)


def check_legacy(text: str, *, is_stored: bool = False) -> SlicedWork[None]:
    """Raise ``ConsulError`` if the rules of a new legacy token are invalid."""
    try:
        document = yield from load(text, is_stored=is_stored, is_written=True)
        _remember(text, (yield from rules_in(document)))
        if not is_stored:
            yield from for_each(_names(document), _check_name)
    except ConsulError as error:
        raise ConsulError(f"ACL rule compilation failed: {error}") from None


def _names(document: Mapping[str, Any]) -> Iterator[tuple[str, frozenset[str]]]:
    """Yield each keyword of valid rules, with the keywords that its place allows."""
    for kind, given in document.items():
        yield kind, _KNOWN_KINDS
        if kind.lower().removesuffix("_prefix") in NAMED_RESOURCES:
            for _, fields in blocks(kind, given):
                yield from ((field, _KNOWN_FIELDS) for field in fields)


def _check_name(item: tuple[str, frozenset[str]]) -> None:
    name, known = item
    if name.lower() in known:
        return
    from difflib import get_close_matches

    name = name[:_NAME_SHOWN]
    similar = get_close_matches(name.lower(), known, 1)
    remedy = f'did you mean "{similar[0]}"?' if similar else "remove it"
    what = "rule" if known is _KNOWN_KINDS else "field"
    raise ConsulError(f'Failed to parse ACL rules: unknown {what} "{name}"; {remedy}')


def has_conflict(text: str) -> SlicedWork[bool]:
    """Return whether stored rules repeat an attribute with different values."""
    try:
        yield from hcl.load_steps(text, mixed=True, single=_ATTRIBUTES)
    except hcl.HclError as error:
        return isinstance(error, hcl.ConflictError)
    return False


def tenancy_blocks(text: str) -> dict[str, Any]:
    """Return the namespace and partition blocks in an ACL policy's rules.

    The result is empty if ``text`` is not valid HCL.
    """
    try:
        return _tenancy_blocks(hcl.loads(text, mixed=True))
    except hcl.HclError:
        return {}


def _tenancy_blocks(document: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: block
        for name, block in document.items()
        if name.lower().removesuffix("_prefix") in ("namespace", "partition")
    }


def _rules(values: Mapping[str, list[Any]]) -> Iterator[Rule]:
    for resource in NAMED_RESOURCES:
        for prefix in (False, True):
            kind = f"{resource}_prefix" if prefix else resource
            for given in values[kind]:
                for name, fields in blocks(kind, given):
                    yield from _block_rules(resource, name, prefix, fields)
    for resource in UNNAMED_RESOURCES:
        for given in values[resource][-1:]:
            if isinstance(given, bool | list):
                raise ConsulError(
                    f"Failed to parse ACL rules: {resource}: expected "
                    f'{resource} = "LEVEL"'
                )
            level = _LEVELS.get(str(given).lower())
            if given and (level is None or level is Level.LIST):
                raise ConsulError(f'Invalid {resource} policy: "{given}"')
            if level is not None:
                yield Rule(resource, "", level)


def _values_of(block: Mapping[str, Any], wanted: str) -> list[Any]:
    """Return the values in the mapping ``block`` whose lowercased key is ``wanted``."""
    return [value for word, value in block.items() if word.lower() == wanted]


def blocks(kind: str, given: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name and fields of each ACL rule block of one resource type.

    ``kind`` is the block type, such as ``key``, and ``given`` is the parsed HCL for
    that type. The same name can occur more than once.
    """
    for block in as_list(given):
        if not isinstance(block, dict):
            raise ConsulError(
                f'Failed to parse ACL rules: {kind}: expected {kind} "NAME" '
                '{ policy = "LEVEL" }'
            )
        for name, body in cast("dict[str, Any]", block).items():
            for fields in as_list(body):
                # `key { policy = "read" }` lacks a name. Consul reads it as a rule for
                # the key `policy`, and stored policies contain such rules.
                is_block = isinstance(fields, dict)
                yield name, cast("Any", fields) if is_block else {name: fields}


def as_list(value: Any) -> list[Any]:
    """Return a list unchanged, and any other value in a list."""
    return cast("list[Any]", value) if isinstance(value, list) else [value]


def _block_rules(
    resource: str, name: str, prefix: bool, fields: Mapping[str, Any]
) -> Iterator[Rule]:
    kind = f"{resource}_prefix" if prefix else resource
    given = _string_field(kind, name, fields, "policy")
    level = _LEVELS.get(given.lower())
    if level is None or (level is Level.LIST and resource != "key"):
        raise ConsulError(f'Invalid {kind} policy: "{name}" has policy "{given}"')
    yield Rule(resource, name, level, prefix)
    if resource == "service" and (
        given := _string_field(kind, name, fields, "intentions")
    ):
        intentions = _LEVELS.get(given.lower())
        if intentions is None or intentions is Level.LIST:
            raise ConsulError(
                f'Invalid {kind} intentions policy: "{name}" has intentions "{given}"'
            )
        yield Rule(INTENTION, name, intentions, prefix)


def _string_field(kind: str, name: str, fields: Mapping[str, Any], wanted: str) -> str:
    """Return the field ``wanted`` of an ACL rule block, or ``""`` if it is absent.

    ``fields`` holds the block's fields. The block's type ``kind`` and its ``name``
    appear in the ``ConsulError`` that is raised if the field is a boolean, list or map.
    """
    given = next(reversed(_values_of(fields, wanted)), None)
    if isinstance(given, bool | list | dict):
        raise ConsulError(
            f'Failed to parse ACL rules: {kind} "{name}": {wanted} must be a string'
        )
    return "" if given is None else str(given)
