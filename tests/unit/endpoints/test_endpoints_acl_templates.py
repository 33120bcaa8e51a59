"""Templated policies and built-in policies in snapshots, replication and upgrades."""

from __future__ import annotations

import pytest
from acl_clusters import ROOT, federated, founded, settled, token
from endpoints_fakes import run, settle
from msgspec.structs import replace
from server_versions import server

from pyconsul.acl.builtin_policies import READ_ONLY_ID
from pyconsul.acl.templates import TEMPLATES, templated_policy
from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.acl.common import propose, propose_deletion
from pyconsul.serf.member import MemberEvent
from pyconsul.state.commands import encode_plain
from pyconsul.state.tables.declared import POLICIES, TOKENS
from pyconsul.types.acl import ACLRole, ACLRoleSetRequest
from pyconsul.types.errors import BadRequestError


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        (
            "service",
            "service:web:write service:web-sidecar-proxy:write "
            "service:*:read node:*:read",
        ),
        ("node", "node:web:write service:*:read"),
        ("dns", "node:*:read service:*:read query:*:read"),
        ("nomad-server", "acl::write agent:*:read node:*:read service:*:write"),
        ("api-gateway", "mesh::read node:*:read service:*:read service:web:write"),
        ("nomad-client", "agent:*:read node:*:read key:*:read service:*:write"),
    ],
)
def test_a_template_grants_the_documented_rules(template, expected):
    found = {
        f"{one.resource}:{one.name}{'*' * one.prefix}:{one.level.name.lower()}"
        for one in TEMPLATES[f"builtin/{template}"].rules("web")
    }
    assert found == set(expected.split())


def test_a_restored_token_has_the_permissions_of_its_known_templates():
    hostile = 'x" { policy = "read" }\nacl = "write"\nservice "y'
    policies = [
        {"TemplateName": "builtin/node", "TemplateVariables": {"Name": "n1"}},
        {"TemplateName": "builtin/api-gateway", "TemplateVariables": {"Name": hostile}},
        {"TemplateName": "builtin/workload-identity"},
        {"TemplateName": "builtin/nomad-server", "Datacenters": ["dc2"]},
    ]
    stored = {"AccessorID": "a", "SecretID": "s", "TemplatedPolicies": policies}

    async def main():
        cluster = await founded()
        await cluster.log.propose(encode_plain(17, {"Tokens": [stored]}))
        cluster.state.restore(list(cluster.state.snapshot().chunks()))
        authz = cluster.server.resolver.resolve("s")
        assert authz.node_write("n1")
        assert not authz.node_write("n2")
        assert not authz.acl_read()

    run(main)


def test_a_secondary_replicates_templates_and_repairs_a_token_that_lost_them():
    policies = [
        templated_policy("builtin/node", "here", ["dc2"]),
        templated_policy("builtin/node", "there", ["dc1"]),
    ]

    async def main():
        first, second, _ = await federated()
        mine = await token(first, "", templated_policies=policies)
        await settled()
        assert second.state.table(POLICIES).find(READ_ONLY_ID)
        copy = second.state.table(TOKENS).find(mine.accessor_id)
        # An earlier release stored the primary's hash without the field.
        await propose(second.server, TOKENS, replace(copy, templated_policies=None))
        assert not second.server.resolver.resolve(mine.secret_id).node_write("here")
        await token(first, "")
        await settled()
        authz = second.server.resolver.resolve(mine.secret_id)
        assert authz.node_write("here")
        assert not authz.node_write("there")
        second.server.stop()

    run(main)


def test_a_new_leader_adds_the_read_only_policy_to_an_existing_cluster():
    async def main():
        cluster = await founded()
        await propose_deletion(cluster.server, POLICIES, READ_ONLY_ID)
        AclInitializer(cluster.server).start()
        await settle()
        policy = cluster.state.table(POLICIES).find(READ_ONLY_ID)
        assert policy.name == "builtin/global-read-only"

    run(main)


def test_templated_policies_are_rejected_while_an_older_server_is_a_member():
    policies = [templated_policy("builtin/dns")]

    async def main():
        cluster = await founded()
        joined = MemberEvent(kind="join", members=[server("old", "1.10.11")])
        cluster.server.older_servers.on_members(joined)
        with pytest.raises(BadRequestError, match=r'TemplatedPolicies .* "old"'):
            await token(cluster, "", templated_policies=policies)
        role = ACLRole(name="r", templated_policies=policies)
        with pytest.raises(BadRequestError, match="TemplatedPolicies"):
            await cluster.ask("ACL.RoleSet", ACLRoleSetRequest(role=role, token=ROOT))
        assert await token(cluster, "", templated_policies=[])

    run(main)
