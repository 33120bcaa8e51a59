"""Policies: the language of ACL rules, read once a policy.

Rules are HCL 1 or the same as JSON, and their words come in any case. Blocks and keys
that are not known are ignored, as Consul ignores them: rules may be those of a later
version.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import lru_cache
from typing import Any, Final, cast

from pyconsul.types.errors import ConsulError
from pyconsul_client.formats import hcl


class Level(IntEnum):
    """What a rule allows; each level but ``DENY`` includes those before it."""

    DENY = 0
    READ = 1
    LIST = 2
    """Read keys below a prefix together; only keys have it."""
    WRITE = 3


INTENTION: Final = "intention"
"""The resource that the ``intentions`` of ``service`` rules are kept as."""
NAMED: Final = ("agent", "event", "key", "node", "query", "service", "session")
"""Resources whose rules name what they are about."""
SINGLE: Final = ("acl", "keyring", "mesh", "operator", "peering")
"""Resources of which there is one."""

_LEVELS: Final = {level.name.lower(): level for level in Level}


@dataclass(frozen=True, slots=True)
class Rule:
    """One rule: ``name`` is exact, or a prefix of the names it is about."""

    resource: str
    name: str
    level: Level
    prefix: bool = False


@lru_cache(maxsize=4096)
def parse(text: str) -> tuple[Rule, ...]:
    """Return the rules of a policy; raises ``ConsulError`` as Consul words it."""
    try:
        found = hcl.loads(text, mixed=True)
    except hcl.HclError as error:
        raise ConsulError(f"Failed to parse ACL rules: {error}") from None
    return tuple(_rules(found))


def parse_old(text: str) -> tuple[Rule, ...]:
    """Return the rules of a token of before 1.4, where every name is a prefix."""
    return tuple(
        replace(rule, prefix=rule.resource not in SINGLE) for rule in parse(text)
    )


def unknown(text: str) -> list[str]:
    """Return the names of blocks and keys that count for nothing here."""
    known = {*SINGLE, *NAMED, *(f"{one}_prefix" for one in NAMED)}
    return [name for name in hcl.loads(text, mixed=True) if name.lower() not in known]


def _rules(found: Mapping[str, Any]) -> Iterator[Rule]:
    for resource in NAMED:
        for prefix in (False, True):
            kind = f"{resource}_prefix" if prefix else resource
            for given in _all(found, kind):
                for name, fields in blocks(kind, given):
                    yield from _of_block(resource, name, prefix, fields)
    for resource in SINGLE:
        for given in _all(found, resource)[-1:]:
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


def _all(found: Mapping[str, Any], wanted: str) -> list[Any]:
    """Return what stands under a word, however it is written."""
    return [value for word, value in found.items() if word.lower() == wanted]


def blocks(kind: str, given: Any) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield blocks of a kind by name with their fields; a name may come again."""
    for block in _listed(given):
        if not isinstance(block, dict):
            raise ConsulError(
                f'Failed to parse ACL rules: {kind}: expected {kind} "NAME" '
                '{ policy = "LEVEL" }'
            )
        for name, held in cast("dict[str, Any]", block).items():
            for fields in _listed(held):
                # In `key { policy = "read" }` the name is missing. To Consul this is
                # about the key `policy`, and it has policies with such rules.
                is_block = isinstance(fields, dict)
                yield name, cast("Any", fields) if is_block else {name: fields}


def _listed(value: Any) -> list[Any]:
    return cast("list[Any]", value) if isinstance(value, list) else [value]


def _of_block(
    resource: str, name: str, prefix: bool, fields: Mapping[str, Any]
) -> Iterator[Rule]:
    kind = f"{resource}_prefix" if prefix else resource
    given = _text(kind, name, fields, "policy")
    level = _LEVELS.get(given.lower())
    if level is None or (level is Level.LIST and resource != "key"):
        raise ConsulError(f'Invalid {kind} policy: "{name}" has policy "{given}"')
    yield Rule(resource, name, level, prefix)
    if resource == "service" and (given := _text(kind, name, fields, "intentions")):
        intentions = _LEVELS.get(given.lower())
        if intentions is None or intentions is Level.LIST:
            raise ConsulError(
                f'Invalid {kind} intentions policy: "{name}" has intentions "{given}"'
            )
        yield Rule(INTENTION, name, intentions, prefix)


def _text(kind: str, name: str, fields: Mapping[str, Any], wanted: str) -> str:
    """Return the field of a block, empty if it has none."""
    given = next(reversed(_all(fields, wanted)), None)
    if isinstance(given, bool | list | dict):
        raise ConsulError(
            f'Failed to parse ACL rules: {kind} "{name}": {wanted} has to be text'
        )
    return "" if given is None else str(given)
