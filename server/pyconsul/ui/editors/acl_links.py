"""Form fields for the policies, roles and identities of ACL tokens and roles."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass

from pyconsul.acl.explanations import format_rule
from pyconsul.acl.rules import Rule, parse_steps
from pyconsul.acl.templates import (
    template_rules,
    templated_policies_of,
    templated_policy,
)
from pyconsul.lib.timeslice import SlicedWork, for_each
from pyconsul.types.acl import (
    ACLNodeIdentity,
    ACLPolicy,
    ACLRole,
    ACLServiceIdentity,
    ACLTemplatedPolicy,
    ACLToken,
)
from pyconsul.types.errors import AclDisabledError, ConsulError
from pyconsul.ui.editors.common import split_names
from pyconsul.ui.editors.fidelity import fits_in_line
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, PageRequest, TemplateResponse

_Link = ACLServiceIdentity | ACLNodeIdentity | ACLTemplatedPolicy
READ, WRITE = 'acl = "read"', 'acl = "write"'
MAX_CHECKBOXES = 40
"""Maximum number of policies or roles that a form offers as checkboxes. If there are
more, only the selected names get a checkbox.
"""


def needs_acls(
    handler: Callable[[PageRequest], Awaitable[Outcome]],
) -> Callable[[PageRequest], Awaitable[Outcome]]:
    """Decorate a page handler to explain how to enable ACLs if they are off."""

    async def shown(visit: PageRequest) -> Outcome:
        try:
            return await handler(visit)
        except AclDisabledError:
            return TemplateResponse("access_off.html", dict[str, object])

    return shown


# -- form fields


@dataclass(frozen=True, slots=True)
class NameSelector:
    """A form field for selecting policies or roles by name."""

    name: str
    title: str
    chosen: Sequence[str]
    others: Sequence[str]
    known: Sequence[str]
    """Names to suggest in an input field if there are too many for checkboxes."""


def name_selector(
    name: str, title: str, chosen: Iterable[str], known: Iterable[str]
) -> NameSelector:
    """Build the form field with which a user selects ACL policies or roles by name.

    ``name`` is the field's HTML name and ``title`` is its label. ``known`` lists the
    names to offer, and ``chosen`` lists the names that are already selected.
    """
    held, every = list(chosen), sorted(known)
    if len(every) > MAX_CHECKBOXES:
        return NameSelector(name, title, held, (), every[:500])
    return NameSelector(
        name, title, held, [record for record in every if record not in held], ()
    )


def selected_names(form: Form, name: str) -> list[str]:
    """Return the names selected by checkbox or typed into the text input."""
    return list(
        dict.fromkeys([*form.all(name), *split_names(form.get(f"{name}-more"))])
    )


def format_service_identities(some: Iterable[ACLServiceIdentity] | None) -> str:
    """Format service identities as the text of an input field.

    For example, ``web api@dc1+dc2`` means ``web`` in all datacenters, and ``api`` in
    ``dc1`` and ``dc2``.
    """
    return " ".join(
        identity.service_name
        + (f"@{'+'.join(identity.datacenters)}" if identity.datacenters else "")
        for identity in some or ()
    )


def parse_service_identities(text: str) -> list[ACLServiceIdentity]:
    """Parse service identities from an input field."""
    identities: list[ACLServiceIdentity] = []
    for word in split_names(text):
        name, _, datacenters = word.partition("@")
        identities.append(
            ACLServiceIdentity(
                service_name=name,
                datacenters=datacenters.split("+") if datacenters else None,
            )
        )
    return identities


def format_node_identities(some: Iterable[ACLNodeIdentity] | None) -> str:
    """Format node identities as the text of an input field, such as ``app-1@dc1``."""
    return " ".join(
        f"{identity.node_name}@{identity.datacenter}" for identity in some or ()
    )


def parse_node_identities(text: str, datacenter: str) -> list[ACLNodeIdentity]:
    """Parse node identities, written as ``NODE@DC``, from an input field.

    An identity without ``@DC`` is in ``datacenter``.
    """
    identities: list[ACLNodeIdentity] = []
    for word in split_names(text):
        name, _, of = word.partition("@")
        identities.append(ACLNodeIdentity(node_name=name, datacenter=of or datacenter))
    return identities


def format_templated_policies(some: Iterable[ACLTemplatedPolicy] | None) -> str:
    """Format templated policies as the text of an input field.

    For example, ``builtin/dns builtin/service:web@dc1+dc2`` limits the second policy,
    whose variable is ``web``, to ``dc1`` and ``dc2``.
    """
    return " ".join(
        identity.template_name
        + (f":{identity.variable}" if identity.variable else "")
        + (f"@{'+'.join(identity.datacenters)}" if identity.datacenters else "")
        for identity in some or ()
    )


def parse_templated_policies(text: str) -> list[ACLTemplatedPolicy]:
    """Parse templated policies from an input field."""
    policies: list[ACLTemplatedPolicy] = []
    for word in split_names(text):
        policy, _, where = word.partition("@")
        template, _, variable = policy.partition(":")
        policies.append(
            templated_policy(template, variable, where.split("+") if where else None)
        )
    return policies


def unfit_links(holder: ACLToken | ACLRole) -> list[str]:
    """Return the kinds of links that would change on their way through a form."""
    services = format_service_identities(holder.service_identities)
    nodes = format_node_identities(holder.node_identities)
    templated = format_templated_policies(holder.templated_policies)
    kinds: dict[str, tuple[str, Sequence[_Link], Sequence[_Link] | None]] = {
        "service identities": (
            services,
            parse_service_identities(services),
            holder.service_identities,
        ),
        "node identities": (
            nodes,
            parse_node_identities(nodes, ""),
            holder.node_identities,
        ),
        "templated policies": (
            templated,
            parse_templated_policies(templated),
            holder.templated_policies,
        ),
    }
    return [
        kind
        for kind, (text, again, stored) in kinds.items()
        if not fits_in_line(text)
        or {*map(_meaning, again)} != {*map(_meaning, stored or ())}
    ]


def _meaning(link: _Link) -> tuple[str, ...]:
    if isinstance(link, ACLNodeIdentity):
        return link.node_name, link.datacenter
    if isinstance(link, ACLServiceIdentity):
        return link.service_name, *(link.datacenters or ())
    return link.template_name, link.variable, *(link.datacenters or ())


# -- rules


@dataclass(frozen=True, slots=True)
class Grant:
    """An ACL rule and the policy or identity that grants it."""

    text: str
    rule: Rule | None
    kind: str
    id: str
    name: str
    role: str = ""


def policy_grants(policy: ACLPolicy, role: str = "") -> SlicedWork[list[Grant]]:
    """Return one ``Grant`` for each rule of an ACL policy.

    If the rules cannot be parsed, return a single ``Grant`` that holds the error
    message. ``role`` names the ACL role through which a token has the policy, if there
    is one.
    """
    try:
        rules = yield from parse_steps(policy.rules)
    except ConsulError as error:
        return [Grant(str(error), None, "policies", policy.id, policy.name, role)]
    source = "policies", policy.id, policy.name, role
    grants: list[Grant] = []
    yield from for_each(
        rules, lambda rule: grants.append(Grant(format_rule(rule), rule, *source))
    )
    return grants


def identity_grants(
    holder: ACLToken | ACLRole, here: str, role: str = ""
) -> list[Grant]:
    """Return the ACL rules of a token's or role's identities and templated policies.

    ``holder`` is the token or role, and ``here`` is the datacenter in which its
    identities are evaluated. ``role`` is the role name to show with each rule, if any.
    """
    grants: list[Grant] = []
    for policy in templated_policies_of(holder):
        name = f"{policy.template_name} {policy.variable}".rstrip()
        if policy not in (holder.templated_policies or ()):
            name = name.removeprefix("builtin/")  # a service or node identity
        rules = template_rules(policy, here)
        grants += [Grant(format_rule(rule), rule, "", "", name, role) for rule in rules]
    return grants
