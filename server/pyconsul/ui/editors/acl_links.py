"""What gives rights, as fields of forms: policies, roles and identities by name."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass

from pyconsul.acl.explanations import written
from pyconsul.acl.identities import node_rules, service_rules
from pyconsul.acl.rules import Rule, parse
from pyconsul.types.acl import (
    ACLNodeIdentity,
    ACLPolicy,
    ACLRole,
    ACLServiceIdentity,
    ACLToken,
)
from pyconsul.types.errors import AclDisabledError, ConsulError
from pyconsul.ui.editors.common import words
from pyconsul.ui.forms import Form
from pyconsul.ui.page import Outcome, PageRequest, TemplateResponse

READ, WRITE = 'acl = "read"', 'acl = "write"'
BOXES = 40
"""Names that a form shows with a box each; of more, only those that are chosen."""


def needs_acls(
    view: Callable[[PageRequest], Awaitable[Outcome]],
) -> Callable[[PageRequest], Awaitable[Outcome]]:
    """Where access control is off, say so and how to turn it on."""

    async def shown(visit: PageRequest) -> Outcome:
        try:
            return await view(visit)
        except AclDisabledError:
            return TemplateResponse("access_off.html", dict[str, object])

    return shown


# -- names in forms


@dataclass(frozen=True, slots=True)
class Choice:
    """Names of one kind to choose from."""

    name: str
    title: str
    chosen: Sequence[str]
    others: Sequence[str]
    known: Sequence[str]
    """To propose in a field, where there are too many for boxes."""


def choice(
    name: str, title: str, chosen: Iterable[str], known: Iterable[str]
) -> Choice:
    """Return what a form shows of policies or roles."""
    held, every = list(chosen), sorted(known)
    if len(every) > BOXES:
        return Choice(name, title, held, (), every[:500])
    return Choice(name, title, held, [one for one in every if one not in held], ())


def chosen(form: Form, name: str) -> list[str]:
    """Return the names that were chosen: by boxes, and written in the field."""
    return list(dict.fromkeys([*form.all(name), *words(form.get(f"{name}-more"))]))


def services_text(some: Iterable[ACLServiceIdentity] | None) -> str:
    """Return service identities as a field has them: ``web api@dc1,dc2``."""
    return " ".join(
        one.service_name + (f"@{'+'.join(one.datacenters)}" if one.datacenters else "")
        for one in some or ()
    )


def read_services(text: str) -> list[ACLServiceIdentity]:
    """Return the service identities of a field."""
    found: list[ACLServiceIdentity] = []
    for word in words(text):
        name, _, datacenters = word.partition("@")
        found.append(
            ACLServiceIdentity(
                service_name=name,
                datacenters=datacenters.split("+") if datacenters else None,
            )
        )
    return found


def nodes_text(some: Iterable[ACLNodeIdentity] | None) -> str:
    """Return node identities as a field has them: ``app-1@dc1``."""
    return " ".join(f"{one.node_name}@{one.datacenter}" for one in some or ())


def read_nodes(text: str, datacenter: str) -> list[ACLNodeIdentity]:
    """Return the node identities of a field; without ``@`` they are of here."""
    found: list[ACLNodeIdentity] = []
    for word in words(text):
        name, _, of = word.partition("@")
        found.append(ACLNodeIdentity(node_name=name, datacenter=of or datacenter))
    return found


# -- rules


@dataclass(frozen=True, slots=True)
class Grant:
    """One rule, and what it comes from: ``kind`` and ``name`` of a record."""

    text: str
    rule: Rule | None
    kind: str
    id: str
    name: str
    role: str = ""


def of_policy(policy: ACLPolicy, role: str = "") -> list[Grant]:
    """Return the rules of a policy; one that no reader knows as text."""
    try:
        rules = parse(policy.rules)
    except ConsulError as error:
        return [Grant(str(error), None, "policies", policy.id, policy.name, role)]
    return [
        Grant(written(one), one, "policies", policy.id, policy.name, role)
        for one in rules
    ]


def of_identities(holder: ACLToken | ACLRole, here: str, role: str = "") -> list[Grant]:
    """Return what the identities of a token or role allow in a datacenter."""
    found: list[Grant] = []
    for service in holder.service_identities or ():
        name = f"service {service.service_name}"
        rules = service_rules(service, here)
        found += [Grant(written(one), one, "", "", name, role) for one in rules]
    for node in holder.node_identities or ():
        name = f"node {node.node_name}"
        rules = node_rules(node, here)
        found += [Grant(written(one), one, "", "", name, role) for one in rules]
    return found
