"""ACL binding rules, which decide the permissions of a token that a login creates.

A rule can give the token a role, a policy, a templated policy, a service identity or a
node identity.

The auth method describes the authenticated client as ``IdentityAttributes``, such as
``{"value": {"user": "web"}, "list": {"groups": ["dev"]}}``. A rule's selector is a
filter expression over these attributes. The rule's bind name can include string
attributes, as in ``${value.user}``.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from operator import methodcaller
from typing import Any

from pyconsul.acl.rules import POLICY_NAME
from pyconsul.acl.templates import IDENTITY_NAME, find_template, templated_policy
from pyconsul.lib.filter_cost import Filter, FilterError
from pyconsul.types.acl import ACLAuthMethod, ACLBindingRule, ACLTemplatedPolicy
from pyconsul.types.errors import ConsulError
from pyconsul_support.bounded import BoundedDict
from pyconsul_support.filter.compiler import Meter, compile_tree
from pyconsul_support.filter.fields import Field, Kind, Schema
from pyconsul_support.filter.parser import ExpressionError, parse
from pyconsul_support.formats.goregex import compile_regex
from pyconsul_support.limits import Limit

IdentityAttributes = Mapping[str, "str | Mapping[str, str | list[str]]"]

SERVICE, NODE, ROLE = "service", "node", "role"
POLICY, TEMPLATED_POLICY = "policy", "templated-policy"
BIND_TYPES = (SERVICE, ROLE, NODE, POLICY, TEMPLATED_POLICY)
"""The valid values of a binding rule's ``BindType``."""

_VALID_NAMES = {
    SERVICE: IDENTITY_NAME,
    NODE: IDENTITY_NAME,
    ROLE: re.compile(r"[A-Za-z0-9_-]{1,256}"),
    POLICY: POLICY_NAME,
}
_VARIABLE = re.compile(r"\$\$\{|\$\{\s*(?:([\w.-]+)\s*\})?")
_TEXT = Field(lambda text: text, Kind.STRING)


def _field(name: str, kind: Kind, **more: Any) -> Field:
    return Field(methodcaller("get", name), kind, **more)


CLAIM_SCHEMA: Schema = {
    "value": _field("value", Kind.MAP, inner=_TEXT),
    "list": _field("list", Kind.MAP, inner=Field(lambda texts: texts, Kind.STRINGS)),
}
"""The fields that a binding rule selector can use with ``jwt`` and ``oidc``.

These are the JWT's claims, under the names that the method's claim mappings assign.
"""
SERVICE_ACCOUNT_SCHEMA: Schema = {
    "serviceaccount": _field(
        "serviceaccount",
        Kind.OBJECT,
        fields={
            field: _field(field, Kind.STRING) for field in ("namespace", "name", "uid")
        },
    )
}
"""The fields that a binding rule selector can use with a ``kubernetes`` auth method."""
IAM_SCHEMA: Schema = {
    **{
        name: _field(name, Kind.STRING)
        for name in ("entity_name", "entity_id", "account_id")
    },
    "entity_path": Field(methodcaller("get", "entity_path", ""), Kind.STRING),
    "entity_tags": _field("entity_tags", Kind.MAP, inner=_TEXT),
}
"""The fields that a binding rule selector can use with an ``aws-iam`` auth method."""
_SCHEMAS = {
    "aws-iam": IAM_SCHEMA,
    "jwt": CLAIM_SCHEMA,
    "oidc": CLAIM_SCHEMA,
    "kubernetes": SERVICE_ACCOUNT_SCHEMA,
}


SELECTOR_CACHE_BYTES = Limit(8 << 20, "selector_cache_bytes")
"""Estimated memory of the compiled binding rule selectors; the cache is emptied and
fills again.

About 1,000 ordinary selectors fit.
"""
_selectors = BoundedDict[tuple[str, str], Callable[[IdentityAttributes], bool]](
    SELECTOR_CACHE_BYTES
)


class _SharedPatterns(Meter):
    """Looks a pattern up for each search, so that cached selectors stay small."""

    def searcher(self, pattern: str) -> Callable[[str], bool]:
        compile_regex(pattern)
        return lambda text: compile_regex(pattern).search(text)


def check_selector(text: str, method_type: str) -> None:
    """Raise ``ConsulError`` if a new selector is invalid or too expensive."""
    try:
        if text:
            Filter(text, _SCHEMAS[method_type])
    except FilterError as error:
        raise ConsulError(error.detail) from None


def compile_selector(
    text: str, method_type: str
) -> Callable[[IdentityAttributes], bool]:
    """Compile the ``Selector`` expression of an ACL binding rule into a function.

    The function takes the attributes of a client that is logging in and returns whether
    the rule applies. An empty selector matches every client. Raises ``ConsulError`` if
    the expression is invalid for the auth method type. Cost limits do not apply, so
    that stored rules keep working.
    """
    if not text:
        return lambda facts: True
    selector = _selectors.get((text, method_type))
    if selector is None:
        try:
            schema = _SCHEMAS[method_type]
            selector = compile_tree(parse(text), schema, _SharedPatterns())
        except ExpressionError as error:
            raise ConsulError(str(error)) from None
        _selectors.put((text, method_type), selector, 1024 + 128 * len(text))
    return selector


def interpolate(text: str, facts: IdentityAttributes) -> str:
    """Fill in the ``${...}`` variables in the ``BindName`` of an ACL binding rule.

    ``text`` is the bind name, and ``facts`` holds the attributes of the client that is
    logging in. Raises ``ConsulError`` for a malformed or unknown variable.
    """

    def value(match: re.Match[str]) -> str:
        if match[0] == "$${":
            return "${"
        name = match[1]
        if name is None:
            raise ConsulError(
                f"1:{match.start() + 1}: expected a variable, such as ${{value.name}}"
            )
        group, _, member = name.partition(".")
        known = facts.get(group)
        if member:
            known = known.get(member) if isinstance(known, Mapping) else None
        if not isinstance(known, str):
            place = f"1:{match.start(1) + 1}"
            raise ConsulError(f"{place}: unknown variable accessed: {name}")
        return known

    return _VARIABLE.sub(value, text)


def token_name(method: ACLAuthMethod, facts: IdentityAttributes) -> str:
    """Fill in an auth method's ``TokenNameFormat``; raises ``ConsulError``."""
    own = {"auth_method_name": method.name, "auth_method_type": method.type}
    return interpolate(method.token_name_format, {**facts, **own})


def with_absent(
    facts: IdentityAttributes, sample: IdentityAttributes
) -> IdentityAttributes:
    """Add an empty string for each attribute of a group that only ``sample`` has."""
    filled = dict(facts)
    for group, names in sample.items():
        known = facts.get(group, {})
        if not isinstance(names, str) and not isinstance(known, str):
            filled[group] = {**dict.fromkeys(names, ""), **known}
    return filled


def bound_name(kind: str, text: str, facts: IdentityAttributes) -> tuple[str, bool]:
    """Fill in the variables of an ACL binding rule's ``BindName``.

    ``text`` is the bind name, and ``facts`` holds the attributes of the client that is
    logging in. Returns the resulting name and a flag that is true if the name is valid
    for the rule's bind type ``kind``, such as ``role``.
    """
    name = interpolate(text, facts)
    if kind in (SERVICE, NODE):
        name = name.lower()
    return name, _VALID_NAMES[kind].fullmatch(name) is not None


def bound_template(
    rule: ACLBindingRule, facts: IdentityAttributes
) -> ACLTemplatedPolicy:
    """Return the templated policy that a ``templated-policy`` binding rule grants.

    Raises ``ConsulError`` if the template is unknown or its variable is invalid.
    """
    template = find_template(interpolate(rule.bind_name, facts))
    variable = interpolate(rule.bind_vars.name, facts).lower() if rule.bind_vars else ""
    template.check_variable(variable)
    return templated_policy(template.name, variable)
