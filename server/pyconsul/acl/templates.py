"""The built-in policy templates, and the rules that templated policies grant.

A service identity or node identity grants the same rules as the ``builtin/service`` or
``builtin/node`` template, so identities are resolved as templated policies.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

import msgspec
from msgspec.structs import replace

from pyconsul.acl.rules import Rule, parse
from pyconsul.types.acl import (
    ACLPolicy,
    ACLRole,
    ACLTemplatedPolicy,
    ACLTemplatedPolicyVariables,
    ACLToken,
    ACLTokenListStub,
)
from pyconsul.types.errors import ConsulError

Holder = ACLToken | ACLTokenListStub | ACLRole
"""A record to which identities and templated policies can be attached."""

SERVICE_TEMPLATE: Final = "builtin/service"
NODE_TEMPLATE: Final = "builtin/node"
SIDECAR: Final = "-sidecar-proxy"
IDENTITY_NAME: Final = re.compile(r"[a-z0-9]([a-z0-9_-]{0,254}[a-z0-9])?")
"""The valid names of service identities, node identities and template variables."""
_SYNTHETIC: Final = "synthetic policy generated from templated policy"
_PLACEHOLDER: Final = "{{.Name}}"


class PolicyTemplate(msgspec.Struct, frozen=True):
    """A built-in policy whose rules can contain the variable ``{{.Name}}``."""

    id: str
    name: str
    description: str
    text: str

    @property
    def needs_name(self) -> bool:
        """Whether the template's rules contain the variable ``{{.Name}}``."""
        return _PLACEHOLDER in self.text

    @property
    def schema(self) -> str:
        """The JSON Schema of the template's variables, or ``""`` if it has none."""
        if not self.needs_name:
            return ""
        schema = {
            "type": "object",
            "properties": {"name": {"type": "string", "minLength": 1}},
            "required": ["name"],
        }
        return json.dumps(schema, indent=2)

    def check_variable(self, name: str) -> None:
        """Raise ``ConsulError`` if ``name`` is not a valid value for ``{{.Name}}``."""
        if not self.needs_name or IDENTITY_NAME.fullmatch(name):
            return
        problem = "the variable name is required"
        if name:
            problem = (
                f"{json.dumps(name)} is not a valid name: use at most 256 lowercase "
                "letters, digits, '-' and '_', and start and end with a letter or digit"
            )
        raise ConsulError(
            f'validation error for templated policy "{self.name}": {problem}'
        )

    def rules(self, name: str) -> Iterator[Rule]:
        """Yield the template's ACL rules, with ``{{.Name}}`` replaced by ``name``.

        The name is substituted after parsing, so it cannot add rules even if it comes
        from a snapshot and was never validated.
        """
        for rule in parse(self.text):
            yield replace(rule, name=rule.name.replace(_PLACEHOLDER, name))

    def render(self, name: str, datacenters: list[str] | None = None) -> ACLPolicy:
        """Return the template as an ACL policy, with ``name`` for ``{{.Name}}``."""
        text = self.text.replace(_PLACEHOLDER, json.dumps(name)[1:-1])
        digest = blake2b(text.encode(), digest_size=32).digest()
        policy_id = digest[:16].hex()
        return ACLPolicy(
            id=policy_id,
            name=f"synthetic-policy-{policy_id}",
            description=f"{_SYNTHETIC}: {self.name}",
            rules=text,
            datacenters=datacenters,
            hash=digest,
        )


def _template(number: int, name: str, description: str, *rules: str) -> PolicyTemplate:
    template_id = f"00000000-0000-0000-0000-{number:012}"
    return PolicyTemplate(template_id, name, description, "\n".join(rules))


def _block(kind: str, level: str, name: str = "") -> str:
    return f'{kind} "{name}" {{\n\tpolicy = "{level}"\n}}'


_READ_SERVICES: Final = _block("service_prefix", "read")
_READ_NODES: Final = _block("node_prefix", "read")
_READ_AGENTS: Final = _block("agent_prefix", "read")
_ALL: Final = (
    _template(
        3,
        SERVICE_TEMPLATE,
        "Registers a service and its sidecar proxy, and discovers other services.",
        _block("service", "write", _PLACEHOLDER),
        _block("service", "write", _PLACEHOLDER + SIDECAR),
        _READ_SERVICES,
        _READ_NODES,
    ),
    _template(
        4,
        NODE_TEMPLATE,
        "Registers a node, as its agent does.",
        _block("node", "write", _PLACEHOLDER),
        _READ_SERVICES,
    ),
    _template(
        5,
        "builtin/dns",
        "Resolves all nodes, services and prepared queries in DNS.",
        _READ_NODES,
        _READ_SERVICES,
        _block("query_prefix", "read"),
    ),
    _template(
        6,
        "builtin/nomad-server",
        "Lets a Nomad server register services and manage ACL tokens.",
        'acl = "write"',
        _READ_AGENTS,
        _READ_NODES,
        _block("service_prefix", "write"),
    ),
    _template(
        8,
        "builtin/api-gateway",
        "Registers an API gateway and reads the mesh configuration.",
        'mesh = "read"',
        _READ_NODES,
        _READ_SERVICES,
        _block("service", "write", _PLACEHOLDER),
    ),
    _template(
        9,
        "builtin/nomad-client",
        "Lets a Nomad client register services and read keys.",
        _READ_AGENTS,
        _READ_NODES,
        _block("key_prefix", "read"),
        _block("service_prefix", "write"),
    ),
)
TEMPLATES: Final = {template.name: template for template in _ALL}
"""The built-in policy templates by name."""


def find_template(name: str) -> PolicyTemplate:
    """Return the template with this name; raises ``ConsulError``."""
    template = TEMPLATES.get(name)
    if template is None:
        raise ConsulError(f'no such ACL templated policy with Name "{name}"')
    return template


def templated_policy(
    template: str, variable: str = "", datacenters: list[str] | None = None
) -> ACLTemplatedPolicy:
    """Return an ACL templated policy that refers to the template named ``template``.

    ``variable``, if it is not empty, is the value of the template's ``Name`` variable.
    ``datacenters`` limits the datacenters in which the policy applies.
    """
    variables = ACLTemplatedPolicyVariables(name=variable) if variable else None
    return ACLTemplatedPolicy(
        template_name=template, template_variables=variables, datacenters=datacenters
    )


def templated_policies_of(holder: Holder) -> Iterator[ACLTemplatedPolicy]:
    """Yield the templated policies of a token or role.

    Its service identities and node identities are included as equivalent templated
    policies.
    """
    for service in holder.service_identities or ():
        yield templated_policy(
            SERVICE_TEMPLATE, service.service_name, service.datacenters
        )
    for node in holder.node_identities or ():
        yield templated_policy(NODE_TEMPLATE, node.node_name, [node.datacenter])
    yield from holder.templated_policies or ()


def template_rules(policy: ACLTemplatedPolicy, datacenter: str) -> Iterator[Rule]:
    """Yield the rules that a templated policy grants in a datacenter.

    An unknown template, which only a snapshot can contain, grants nothing.
    """
    template = TEMPLATES.get(policy.template_name)
    if template and (not policy.datacenters or datacenter in policy.datacenters):
        yield from template.rules(policy.variable)


def is_for_service(holder: Holder, service: str) -> bool:
    """Return whether a token has the service identity of ``service``.

    The equivalent ``builtin/service`` templated policy also counts.
    """
    return any(
        policy.template_name == SERVICE_TEMPLATE and policy.variable == service
        for policy in templated_policies_of(holder)
    )
