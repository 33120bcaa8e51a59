"""The ACL features of Consul 1.11 to 1.22, used through a client agent."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from datetime import datetime
from html import unescape

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from fake_aws import ACCOUNT, SECRET, fake_aws

from pyconsul.testing import run_cluster
from pyconsul_client import ApiError

UNKNOWN = "11111111-2222-3333-4444-555555555555"
READ_ONLY = "00000000-0000-0000-0000-000000000002"
DNS = {"TemplateName": "builtin/dns"}


@pytest.fixture(scope="module")
def cluster():
    settings = {"connect": {"enabled": True}, "ui_config": {"enabled": True}}
    with run_cluster(1, 1, token="root", settings=settings) as one:
        yield one


@pytest.fixture
def agent(cluster):
    return cluster.clients[0]


def service(name, **more):
    return {
        "TemplateName": "builtin/service",
        "TemplateVariables": {"Name": name},
        **more,
    }


def create(agent, what, **body):
    return agent.request("PUT", f"/v1/acl/{what}", body)


def failure(agent, method, path, body=None, token=None):
    with pytest.raises(ApiError) as caught:
        agent.request(method, f"/v1/{path}", body, token=token)
    return caught.value.status, caught.value.text


def acl(agent, *words, status=0):
    program = [sys.executable, "-m", "pyconsul.cli.main", "acl", *words]
    done = subprocess.run(
        program, env=agent.environ, capture_output=True, text=True, check=False
    )
    assert done.returncode == status, done.stderr
    return done.stderr if status else done.stdout


def acl_json(agent, *words):
    return json.loads(acl(agent, *words, "-format=json"))


def attached(record):
    return [
        (one["TemplateName"], one.get("TemplateVariables", {}).get("name"))
        for one in record.get("TemplatedPolicies", ())
    ]


def test_a_client_agent_resolves_the_templated_policies_of_a_token_and_its_role(agent):
    create(agent, "role", Name="api", TemplatedPolicies=[service("api")])
    given = [
        service("web", Datacenters=["dc2"]),
        service("web", Datacenters=["dc1"]),
        DNS,
        DNS,
        service("db", Datacenters=["dc2"]),
    ]
    token = create(agent, "token", Roles=[{"Name": "api"}], TemplatedPolicies=given)
    assert token["TemplatedPolicies"][:2] == [
        {
            "TemplateID": "00000000-0000-0000-0000-000000000003",
            "TemplateName": "builtin/service",
            "TemplateVariables": {"name": "web"},
            "Datacenters": ["dc1", "dc2"],
        },
        {"TemplateID": "00000000-0000-0000-0000-000000000005", **DNS},
    ]
    path, secret = f"/v1/acl/token/{token['AccessorID']}", token["SecretID"]
    for same in (
        agent.request("PUT", path, token),
        agent.request("PUT", f"{path}/clone", {}),
    ):
        assert same["TemplatedPolicies"] == token["TemplatedPolicies"]
    for name in ("web", "api"):
        agent.request("PUT", "/v1/agent/service/register", {"Name": name}, token=secret)
    assert (
        failure(agent, "PUT", "agent/service/register", {"Name": "db"}, secret)[0]
        == 403
    )
    question = "/v1/acl/explain?resource=service&access=write&segment=api"
    assert agent.request("GET", question, token=secret)["DecidedBy"] == [
        'templated policy "builtin/service" for "api" of role "api"'
    ]


@pytest.mark.parametrize(
    ("policy", "text"),
    [
        ({}, "missing the template name field"),
        ({"TemplateName": "dns"}, 'no such ACL templated policy with Name "dns"'),
        (
            service(""),
            'templated policy "builtin/service": the variable name is required',
        ),
        (service("Web"), '"Web" is not a valid name'),
        (service("a" * 257), "is not a valid name"),
    ],
)
def test_an_invalid_templated_policy_is_rejected(agent, policy, text):
    status, error = failure(agent, "PUT", "acl/token", {"TemplatedPolicies": [policy]})
    assert status == 500
    assert text in error


def test_templates_can_be_listed_read_and_previewed(agent):
    listed = agent.request("GET", "/v1/acl/templated-policies")
    assert acl(agent, "templated-policy", "list").split() == list(listed)
    node = acl_json(agent, "templated-policy", "read", "-name=builtin/node")
    assert node == listed["builtin/node"]
    assert json.loads(node["Schema"])["required"] == ["name"]
    assert listed["builtin/dns"]["Schema"] == ""
    shown = acl(agent, "templated-policy", "read", "-name=builtin/node", "-meta")
    assert 'Raw Template:\nnode "{{.Name}}"' in shown
    policy = acl_json(
        agent, "templated-policy", "preview", "-name=builtin/node", "-var=name:n1"
    )
    assert policy["Rules"] == node["Template"].replace("{{.Name}}", "n1")
    assert policy["Name"] == f"synthetic-policy-{policy['ID']}"
    preview = "acl/templated-policy/preview"
    assert agent.request("POST", f"/v1/{preview}/builtin/dns")["Rules"]
    assert failure(agent, "POST", f"{preview}/builtin/node", {})[0] == 400
    assert failure(agent, "POST", f"{preview}/x", {}) == (
        400,
        'templated policy "x" does not exist',
    )
    assert failure(agent, "GET", "acl/templated-policy/name/x") == (
        400,
        "Invalid templated policy Name: x",
    )


def test_the_read_only_policy_reads_everything_and_cannot_be_changed(agent):
    policy = agent.request("GET", "/v1/acl/policy/name/builtin/global-read-only")
    secret = create(agent, "token", Policies=[{"ID": READ_ONLY}])["SecretID"]
    resources = "acl agent event intention key keyring mesh node operator peering"
    resources += " query service session"
    for access in ("read", "write"):
        asked = [
            {"Resource": one, "Segment": "x", "Access": access}
            for one in resources.split()
        ]
        found = agent.request("POST", "/v1/internal/acl/authorize", asked, token=secret)
        assert {one["Allow"] for one in found} == {access == "read"}
    path = f"acl/policy/{READ_ONLY}"
    assert "not permitted" in failure(agent, "PUT", path, policy | {"Rules": ""})[1]
    assert "not permitted" in failure(agent, "DELETE", path)[1]
    assert agent.request("PUT", f"/v1/{path}", policy | {"Description": "d"})


def test_a_policy_name_can_have_one_slash(agent):
    policy = create(agent, "policy", Name="team/web")
    assert agent.request("GET", "/v1/acl/policy/name/team/web") == policy
    for name in ("/a", "a/b/c", "builtin/mine", "Builtin/mine", "a/" + "b" * 127):
        assert "invalid Name" in failure(agent, "PUT", "acl/policy", {"Name": name})[1]


def test_a_token_can_live_for_years(agent):
    token = create(agent, "token", ExpirationTTL="87600h")
    end, start = (
        datetime.fromisoformat(token[one]) for one in ("ExpirationTime", "CreateTime")
    )
    assert (end - start).days == 3650
    last = create(agent, "token", ExpirationTime="9999-12-31T23:59:59Z")
    own = agent.request("GET", "/v1/acl/token/self", token=last["SecretID"])
    assert own["ExpirationTime"] == "9999-12-31T23:59:59Z"


def test_a_denial_names_the_token_and_the_permission(agent):
    token = create(agent, "token")
    lacks = f"Permission denied: token with AccessorID '{token['AccessorID']}' lacks"
    for method, path, permission in [
        ("PUT", "kv/app/x", """'key:write' on "app/x\""""),
        ("GET", "acl/tokens", "'acl:read'"),
        ("GET", "acl/templated-policies", "'acl:read'"),
        ("PUT", "snapshot", "'acl:write'"),
        ("GET", "snapshot", "'acl:write'"),
        ("GET", "agent/self", f"""'agent:read' on "{agent.name}\""""),
        ("GET", "discovery-chain/web", """'service:read' on "web\""""),
    ]:
        found = failure(agent, method, path, token=token["SecretID"])
        assert found == (403, f"{lacks} permission {permission}")
    assert failure(agent, "GET", "kv/a", token="") == (
        403,
        """Permission denied: anonymous token lacks permission 'key:read' on "a". """
        "The anonymous token is used implicitly when a request does not specify a "
        "token.",
    )
    operations = [{"KV": {"Verb": "set", "Key": "a", "Value": ""}}]
    _, text = failure(agent, "PUT", "txn", operations, token["SecretID"])
    assert json.loads(text)["Errors"][0]["What"].endswith("""'key:write' on "a\"""")


def test_a_denial_shows_a_stored_name_only_to_a_token_that_can_read_it(agent):
    instance = {"ID": "i1", "Service": "payroll"}
    agent.request(
        "PUT",
        "/v1/catalog/register",
        {"Node": "ext", "Address": "127.0.0.9", "Service": instance},
    )
    session = agent.request(
        "PUT", "/v1/session/create", {"Node": "ext", "NodeChecks": []}
    )
    query = agent.request(
        "POST", "/v1/query", {"Name": "salaries", "Service": {"Service": "payroll"}}
    )
    blind = create(agent, "token")["SecretID"]
    reader = create(agent, "token", Policies=[{"ID": READ_ONLY}])["SecretID"]
    for method, path, body, name in [
        ("PUT", "catalog/deregister", {"Node": "ext", "ServiceID": "i1"}, "payroll"),
        ("PUT", f"session/destroy/{session['ID']}", None, "ext"),
        ("DELETE", f"query/{query['ID']}", None, "salaries"),
    ]:
        _, hidden = failure(agent, method, path, body, blind)
        assert "lacks permission" in hidden
        assert name not in hidden
        assert failure(agent, method, path, body, reader)[1].endswith(f' on "{name}"')


def test_a_missing_record_is_named(agent):
    for what in ("policy", "role", "binding rule", "auth method"):
        path = f"acl/{what.replace(' ', '-')}/{UNKNOWN}"
        text = f"Requested {what} does not exist: ACL not found"
        assert failure(agent, "GET", path) == (404, text)
        assert failure(agent, "DELETE", path) == (404, f"Cannot find {what} to delete")
    missing = (403, "token does not exist: ACL not found")
    assert failure(agent, "GET", f"acl/token/{UNKNOWN}") == missing
    assert failure(agent, "GET", "acl/token/self", token=UNKNOWN) == missing
    assert agent.request("GET", "/v1/acl/replication")["LastErrorMessage"] == ""


def test_tokens_can_be_listed_by_service(agent):
    wanted = [
        create(agent, "token", ServiceIdentities=[{"ServiceName": "cart"}]),
        create(agent, "token", TemplatedPolicies=[service("cart")]),
    ]
    create(
        agent, "token", TemplatedPolicies=[service("cart", TemplateName="builtin/node")]
    )
    found = agent.request("GET", "/v1/acl/tokens?servicename=cart")
    assert {one["AccessorID"] for one in found} == {one["AccessorID"] for one in wanted}
    # An empty list would say that no token has the policy with that name.
    for query, error in (
        ("policy=shop", "UUID"),
        ("servicename=a&role=b", "only filter"),
    ):
        with pytest.raises(ApiError, match=error):
            agent.request("GET", f"/v1/acl/tokens?{query}")


def test_an_expanded_token_has_all_its_policies(agent, cluster):
    create(agent, "policy", Name="keys", Rules='key "k" { policy = "read" }')
    role = create(
        agent, "role", Name="wide", Policies=[{"Name": "keys"}], TemplatedPolicies=[DNS]
    )
    token = create(
        agent,
        "token",
        Policies=[{"Name": "keys"}],
        Roles=[{"Name": "wide"}],
        NodeIdentities=[{"NodeName": "n1", "Datacenter": "dc2"}],
    )
    path = f"/v1/acl/token/{token['AccessorID']}"
    found = agent.request("GET", f"{path}?expanded=true")
    keys, node, dns = found.pop("ExpandedPolicies")
    assert (keys["Name"], node["Datacenters"]) == ("keys", ["dc2"])
    assert dns["Description"].endswith("templated policy: builtin/dns")
    assert found == token | {
        "ExpandedRoles": [role],
        "NamespaceDefaultPolicyIDs": None,
        "NamespaceDefaultRoleIDs": None,
        "AgentACLDefaultPolicy": "deny",
        "AgentACLDownPolicy": "extend-cache",
        "ResolvedByAgent": cluster.servers[0].name,
    }
    assert agent.request("GET", f"{path}?expanded=false") == token
    shown = acl(
        agent, "token", "read", f"-accessor-id={token['AccessorID']}", "-expanded"
    )
    assert 'key "k" { policy = "read" }' in shown
    assert "Role Name: wide" in shown


def test_a_login_gets_the_bound_policies_and_templated_policies(agent):
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(
        Encoding.PEM, PublicFormat.SubjectPublicKeyInfo
    )
    config = {
        "JWTValidationPubKeys": [public.decode()],
        "ClaimMappings": {"app": "app"},
    }
    create(
        agent, "auth-method", Name="ci", Type="jwt", MaxTokenTTL="720h", Config=config
    )
    create(agent, "policy", Name="apps/Shop")
    create(
        agent,
        "binding-rule",
        AuthMethod="ci",
        BindType="policy",
        BindName="apps/${value.app}",
    )

    def login(app):
        bearer = jwt.encode({"iat": int(time.time()), "app": app}, key, "ES256")
        return agent.request(
            "POST",
            "/v1/acl/login",
            {"AuthMethod": "ci", "BearerToken": bearer},
            token="",
        )

    assert login("Shop")["Policies"][0]["Name"] == "apps/Shop"
    with pytest.raises(ApiError, match="Permission denied"):
        login("other")
    flags = ("-bind-type=templated-policy", "-bind-name=builtin/service")
    rule = acl_json(
        agent,
        "binding-rule",
        "create",
        "-method=ci",
        *flags,
        "-bind-vars=name=${value.app}",
    )
    shown = acl(agent, "binding-rule", "update", f"-id={rule['ID']}", "-description=d")
    assert "BindVars:     name=${value.app}" in shown
    assert attached(login("Other")) == [("builtin/service", "other")]
    with pytest.raises(ApiError, match="is not a valid name"):
        login("_x")
    for change, text in [
        ({"BindType": "role", "BindName": "r"}, "BindVars can be set only"),
        ({"BindVars": None}, "the variable name is required"),
        ({"BindVars": {"Name": "${value.x}"}}, "unknown variable"),
        ({"BindName": "builtin/x"}, "no such ACL templated policy"),
    ]:
        path = f"acl/binding-rule/{rule['ID']}"
        assert text in failure(agent, "PUT", path, rule | change)[1]


@pytest.mark.parametrize("program", ["pyconsul", "consul"])
def test_an_iam_role_logs_in(agent, tmp_path, program):
    pytest.importorskip("botocore")
    consul = os.environ.get("CONSUL_NEW")
    if program == "consul" and not consul:
        pytest.skip("needs Consul 1.20 in CONSUL_NEW")
    with fake_aws() as aws:
        config = {
            "BoundIAMPrincipalARNs": [f"arn:aws:iam::{ACCOUNT}:role/apps/*"],
            "EnableIAMEntityDetails": True,
            "IAMEntityTags": ["service", "absent"],
            "ServerIDHeaderValue": "prod",
            "STSEndpoint": aws.url,
            "IAMEndpoint": aws.url,
        }
        method = {"Name": program, "Type": "aws-iam", "Config": config}
        create(agent, "auth-method", **method)
        rule = {
            "AuthMethod": program,
            "Selector": 'entity_path == "/apps/" and entity_tags.service == shop',
            "BindType": "service",
            "BindName": "${entity_tags.service}-${entity_name}${entity_tags.absent}",
        }
        create(agent, "binding-rule", **rule)

        def log_in(role):
            arguments = (
                f"login -method={program} -token-sink-file={tmp_path / role} "
                "-aws-auto-bearer-token -aws-include-entity -aws-region=us-east-1 "
                f"-aws-access-key-id={role} -aws-secret-access-key={SECRET} "
                f"-aws-server-id-header-value=prod -aws-sts-endpoint={aws.url} "
                f"-http-addr={agent.address}"
            ).split()
            own = [sys.executable, "-m", "pyconsul.cli.main"]
            return subprocess.run(
                [*([consul] if program == "consul" else own), *arguments],
                env=os.environ | {"AWS_EC2_METADATA_DISABLED": "true"},
                capture_output=True,
                text=True,
            )

        assert log_in("web").stderr == ""
        assert "role/admin is not in BoundIAMPrincipalARNs" in log_in("admin").stderr
    secret = (tmp_path / "web").read_text()
    tokens = agent.request("GET", "/v1/acl/tokens")
    [token] = [token for token in tokens if token["SecretID"] == secret]
    assert token["ServiceIdentities"] == [{"ServiceName": "shop-web"}]


def test_token_update_appends_and_keeps_what_it_does_not_mention(agent, tmp_path):
    for name in ("one", "two"):
        create(agent, "policy", Name=name)
    template = ("-templated-policy=builtin/node", "-var=name:n1")
    shown = acl(
        agent, "token", "create", "-policy-name=one", "-service-identity=a", *template
    )
    assert (
        "Templated Policies:\n   builtin/node\n      Name: n1\n      Datacenters: all\n"
        in shown
    )
    update = ("token", "update", f"-accessor-id={shown.split()[1]}")
    token = acl_json(
        agent,
        *update,
        "-append-policy-name=two",
        "-append-templated-policy=builtin/dns",
    )
    assert [one["Name"] for one in token["Policies"]] == ["one", "two"]
    assert token["ServiceIdentities"] == [{"ServiceName": "a"}]
    assert attached(token) == [("builtin/node", "n1"), ("builtin/dns", None)]
    file = tmp_path / "policies.hcl"
    file.write_text(
        'TemplatedPolicy "builtin/service" { Name = "a" }\n'
        'TemplatedPolicy "builtin/service" { Name = "b" }'
    )
    token = acl_json(
        agent, *update, "-policy-name=two", f"-replace-templated-policy-file={file}"
    )
    assert [one["Name"] for one in token["Policies"]] == ["two"]
    assert attached(token) == [("builtin/service", "a"), ("builtin/service", "b")]
    for flags, text in [
        (("-policy-name=one", "-append-policy-name=two"), "Cannot both replace"),
        (("-var=name:a",), "Cannot use -var without"),
        (
            ("-append-templated-policy=a", "-replace-templated-policy=b"),
            "Cannot combine",
        ),
    ]:
        assert text in acl(agent, *update, *flags, status=1)


def test_role_update_keeps_templated_policies(agent, tmp_path):
    file = tmp_path / "policies.json"
    file.write_text(
        '{"TemplatedPolicy": {"builtin/dns": [{}], "builtin/node": [{"Name": "n"}]}}'
    )
    role = acl_json(
        agent, "role", "create", "-name=cli", f"-templated-policy-file={file}"
    )
    role = acl_json(agent, "role", "update", f"-id={role['ID']}", "-description=d")
    assert attached(role) == [("builtin/dns", None), ("builtin/node", "n")]


@pytest.mark.parametrize("what", ["token", "role"])
def test_the_ui_shows_and_preserves_templated_policies(agent, what):
    body = {"TemplatedPolicies": [service("ui", Datacenters=["dc1", "dc2"]), DNS]}
    record = create(agent, what, **body, **({"Name": "ui"} if what == "role" else {}))
    record_id = record.get("AccessorID") or record["ID"]
    listing = f"{agent.url}/ui/dc1/acls/{what}s"
    url = f"{listing}/{record_id}" + ("/edit" if what == "token" else "")
    with httpx.Client(cookies={"consul-ui-token": "root"}, trust_env=False) as browser:
        assert "builtin/service:ui" in browser.get(listing).text
        inputs = r'<input (?!type="checkbox")[^>]*?name="([^"]*)"[^>]*? value="([^"]*)"'
        form = {k: unescape(v) for k, v in re.findall(inputs, browser.get(url).text)}
        assert browser.post(url, data=form | {"description": "new"}).status_code == 303
    saved = agent.request("GET", f"/v1/acl/{what}/{record_id}")
    assert saved["Description"] == "new"
    assert saved["TemplatedPolicies"] == record["TemplatedPolicies"]


def test_the_recovery_token_can_be_set_by_its_current_name(agent):
    agent.request("PUT", "/v1/agent/token/agent_recovery", {"Token": "rescue"})
    assert agent.request("GET", "/v1/agent/self", token="rescue")["Member"]
    _, text = failure(agent, "GET", "agent/host", token="rescue")
    assert text == "Permission denied: token lacks permission 'operator:read'"


def test_a_clone_omits_deleted_policies_and_roles(agent):
    links = {
        field: [{"ID": agent.request("PUT", f"/v1/acl/{kind}", {"Name": "gone"})["ID"]}]
        for field, kind in (("Policies", "policy"), ("Roles", "role"))
    }
    token = agent.request("PUT", "/v1/acl/token", links)
    agent.request("DELETE", f"/v1/acl/policy/{links['Policies'][0]['ID']}")
    agent.request("DELETE", f"/v1/acl/role/{links['Roles'][0]['ID']}")
    clone = agent.request("PUT", f"/v1/acl/token/{token['AccessorID']}/clone", {})
    assert not any(map(clone.get, links))
