"""``acl``: what the recorded cases leave out, as Consul 1.7.3 and 1.10 print it."""

from __future__ import annotations

import json
from typing import Any

import pytest

P = "13ef16c2-612d-b601-88a7-8746551a01ab"
Q = "13ff0000-612d-b601-88a7-8746551a01ab"
R = "09606a44-20e0-9458-3a1d-6e74fceb2a7a"
T = "35763346-bb5e-8a18-9cb8-1fc6d4250d01"
SECRET = "0621c0cf-fc7f-40d8-e839-26aafda48343"
HASH = {"Hash": "cuGz", "CreateIndex": 14, "ModifyIndex": 15}
SHOWN = "Hash:         72e1b3\nCreate Index: 14\nModify Index: 15\n"
POLICY = {"ID": P, "Name": "p1", "Description": "d", "Rules": "a\nb", **HASH}
ROLE = {"ID": R, "Name": "r1", "Description": "", "Policies": [{"ID": P, "Name": "p1"}]}
TOKEN = {
    "AccessorID": T,
    "SecretID": SECRET,
    "Description": "first",
    "Policies": [{"ID": P, "Name": "p1"}],
    "Local": False,
    "CreateTime": "2026-12-24T06:03:26.40480391Z",
    **HASH,
}
FIELDS = (
    f"AccessorID:       {T}\n"
    f"SecretID:         {SECRET}\n"
    "Description:      first\n"
    "Local:            false\n"
    "Create Time:      2026-12-24 06:03:26.40480391 +0000 UTC\n"
)
META = "Hash:             72e1b3\nCreate Index:     14\nModify Index:     15\n"


def sent(agent: Any) -> Any:
    """Return the record written last."""
    return json.loads(agent.asked[-1][1])


def test_the_first_token(agent: Any, run: Any) -> None:
    agent.answer("PUT /v1/acl/bootstrap", TOKEN)
    policies = f"Policies:\n   {P} - p1\n\n"
    assert run("acl", "bootstrap") == (0, FIELDS + policies, "")
    assert run("acl", "bootstrap", "-meta") == (0, FIELDS + META + policies, "")


def test_tokens_are_listed(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/acl/tokens", [{**TOKEN, "Policies": None}] * 2)
    one = f"{FIELDS}Legacy:           false\n"
    assert run("acl", "token", "list") == (0, f"{one}\n" * 2, "")
    assert run("acl", "token", "list", "-meta") == (0, f"{one}{META}\n" * 2, "")


def test_policies_show_their_meta(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/acl/policies", [POLICY])
    agent.answer(f"GET /v1/acl/policy/{P}", POLICY)
    fields = f"Description:  d\nDatacenters:  \n{SHOWN}"
    head = f"ID:           {P}\nName:         p1\n"
    text = f"{head}{fields}Rules:\na\nb\n"
    assert run("acl", "policy", "read", "-id=13ef", "-meta") == (0, text, "")
    fields = "".join(f"   {row}\n" for row in fields.splitlines())
    text = f"p1:\n   ID:           {P}\n{fields}\n"
    assert run("acl", "policy", "list", "-meta") == (0, text, "")


def test_roles_show_their_meta(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/acl/roles", [{**ROLE, **HASH}])
    status, out, _ = run("acl", "role", "list", "-meta")
    assert status == 0
    assert "\n   Hash:         72e1b3\n   Create Index: 14\n" in out
    agent.answer(f"GET /v1/acl/role/{R}", {**ROLE, **HASH})
    assert SHOWN in run("acl", "role", "read", "-id=0", "-meta")[1]


def test_an_id_has_to_be_of_one_record(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/acl/policies", [POLICY, {**POLICY, "ID": Q}])
    failing = "Error determining policy ID: "
    several = f"{failing}Partial policy ID is not unique\n"
    assert run("acl", "policy", "delete", "-id=13") == (1, "", several)
    none = f"{failing}No such policy ID with prefix: zz\n"
    assert run("acl", "policy", "delete", "-id=zz") == (1, "", none)
    agent.answer(f"DELETE /v1/acl/policy/{Q}", True)
    deleted = f'Policy "{Q}" deleted successfully\n'
    assert run("acl", "policy", "delete", "-id=13ff") == (0, deleted, "")


def test_a_role_has_its_links(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/acl/policies", [POLICY])
    agent.answer("PUT /v1/acl/role", ROLE)
    words = ("-name=r1", "-policy-id=13", "-node-identity=n:dc1", "-meta")
    assert run("acl", "role", "create", *words)[0] == 0
    assert sent(agent)["Policies"] == [{"ID": P}]
    held = {**ROLE, "ServiceIdentities": [{"ServiceName": "a"}, {"ServiceName": "b"}]}
    agent.answer(f"GET /v1/acl/role/{R}", held)
    agent.answer(f"PUT /v1/acl/role/{R}", held)
    words = (f"-id={R}", "-description=x", "-service-identity=a:dc1", "-policy-id=1")
    words += ("-policy-name=p1", "-node-identity=n:dc1", "-meta")
    assert run("acl", "role", "update", *words)[0] == 0
    role = sent(agent)
    assert role["ServiceIdentities"] == [
        {"ServiceName": "b"},
        {"ServiceName": "a", "Datacenters": ["dc1"]},
    ]
    assert role["Description"] == "x"


def test_a_token_has_what_is_given(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/acl/roles", [ROLE])
    agent.answer("GET /v1/acl/policies", [POLICY])
    agent.answer("PUT /v1/acl/token", TOKEN)
    words = (f"-accessor={T}", f"-secret={SECRET}", "-role-id=09", "-policy-id=13")
    words += ("-node-identity=n:dc1", "-expires-ttl=90s", "-meta")
    assert run("acl", "token", "create", *words)[0] == 0
    assert sent(agent) == {
        "AccessorID": T,
        "SecretID": SECRET,
        "Description": "",
        "Local": False,
        "ExpirationTTL": "90.000000000s",
        "Policies": [{"ID": P}],
        "Roles": [{"ID": R}],
        "ServiceIdentities": [],
        "NodeIdentities": [{"NodeName": "n", "Datacenter": "dc1"}],
    }


@pytest.mark.parametrize("merges", [True, False])
def test_an_update_replaces_rights_or_adds(agent: Any, run: Any, merges: bool) -> None:
    node, service = {"NodeName": "n", "Datacenter": "dc1"}, {"ServiceName": "s"}
    held = {
        "Policies": [{"ID": Q, "Name": "q"}],
        "Roles": [{"ID": R, "Name": "r1"}],
        "ServiceIdentities": [service],
        "NodeIdentities": [node],
    }
    agent.answer("GET /v1/acl/roles", [ROLE])
    agent.answer(f"GET /v1/acl/token/{T}", {**TOKEN, **held})
    agent.answer(f"PUT /v1/acl/token/{T}", TOKEN)
    words = [f"-id={T}", f"-policy-id={P}", "-role-name=r2", f"-role-id={R}", "-meta"]
    words += ["-service-identity=t", "-node-identity=m:dc1"]
    if merges:
        words += ["-merge-policies", "-merge-roles"]
        words += ["-merge-service-identities", "-merge-node-identities"]
    assert run("acl", "token", "update", *words)[0] == 0
    token = sent(agent)
    assert token["Policies"] == [*held["Policies"] * merges, {"ID": P}]
    assert token["Roles"] == [{"Name": "r2"}, {"ID": R}]
    assert token["ServiceIdentities"] == [service] * merges + [{"ServiceName": "t"}]
    assert token["NodeIdentities"] == [node] * merges + [{**node, "NodeName": "m"}]


def test_a_token_of_old_gets_policies(agent: Any, run: Any) -> None:
    old = {**TOKEN, "Policies": None, "Rules": 'key "a" { policy = "read" }'}
    agent.answer("GET /v1/acl/tokens", [old])
    agent.answer(f"GET /v1/acl/token/{T}", old)
    agent.answer(f"PUT /v1/acl/token/{T}", TOKEN)
    words = (f"-id={T}", "-upgrade-legacy", "-policy-name=p1")
    assert run("acl", "token", "update", *words)[0] == 0
    assert sent(agent)["Rules"] == ""
    text = 'key_prefix "a" {\n  policy = "read"\n}'
    agent.answer("PUT /v1/acl/policy", POLICY)
    agent.answer(f"GET /v1/acl/policy/{P}", POLICY)
    agent.answer(f"PUT /v1/acl/policy/{P}", POLICY)
    words = (f"-from-token={SECRET}", "-token-secret", "-meta")
    assert run("acl", "policy", "create", "-name=x", *words)[0] == 0
    assert sent(agent)["Rules"] == text
    words = (*words, "-no-merge", "-valid-datacenter=dc2")
    assert run("acl", "policy", "update", f"-id={P}", *words)[0] == 0
    assert sent(agent) == {
        "ID": P,
        "Name": "",
        "Description": "",
        "Datacenters": ["dc2"],
        "Rules": text,
    }


def test_tokens_of_others_show_their_meta(agent: Any, run: Any) -> None:
    agent.answer(f"GET /v1/acl/token/{T}", TOKEN)
    agent.answer(f"PUT /v1/acl/token/{T}/clone", TOKEN)
    for command in "read", "clone":
        assert META in run("acl", "token", command, f"-id={T}", "-meta")[1]


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ("policy read", "Must specify either the -id or -name parameters"),
        ("role read", "Must specify either the -id or -name parameters"),
        ("role delete", "Must specify the -id or -name parameters"),
        ("role update", "Cannot update a role without specifying the -id parameter"),
        ("token read", "Must specify the -id parameter"),
        ("token update", "Cannot update a token without specifying the -id parameter"),
        ("set-agent-token", "Error! Missing TYPE and TOKEN arguments"),
        ("set-agent-token agent", "Error! Missing TOKEN argument"),
        ("set-agent-token agent b c", "Error! Too many arguments: expected 2 got 3"),
        (
            "policy create -name=q -rules=@/absent",
            "Error loading rules: Failed to read file: open /absent: "
            "no such file or directory",
        ),
        (
            "policy create -name=q -rules=x -from-token=y",
            "Error loading rules: Cannot specify both -rules and -from-token",
        ),
        (
            "role create -name=q -service-identity=a:",
            'Malformed -service-identity argument: "a:": give NAME or NAME:DC1,DC2',
        ),
    ],
)
def test_refusals(agent: Any, run: Any, words: str, text: str) -> None:
    assert run("acl", *words.split()) == (1, "", f"{text}\n")
    assert not agent.asked


METHOD = {
    "Name": "k",
    "Type": "kubernetes",
    "DisplayName": "K",
    "Description": "d",
    "MaxTokenTTL": "5m0s",
    "TokenLocality": "global",
    "Config": {"Host": "h", "CACert": "c", "ServiceAccountJWT": "j"},
    "CreateIndex": 14,
    "ModifyIndex": 15,
}
INDEXES = "Create Index: 14\nModify Index: 15\n"


def test_an_auth_method_for_kubernetes(agent: Any, run: Any) -> None:
    agent.answer("PUT /v1/acl/auth-method", METHOD)
    words = ["-type=kubernetes", "-name=k", "-description=d", "-display-name=K"]
    words += ["-max-token-ttl=5m", "-token-locality=global", "-meta"]
    create = ("acl", "auth-method", "create", *words)
    missing = "Missing required '-kubernetes-host' flag\n"
    assert run(*create) == (1, "", missing)
    words = ["-kubernetes-host=h", "-kubernetes-ca-cert=c"]
    words += ["-kubernetes-service-account-jwt=j"]
    head = "Name:          k\nType:          kubernetes\nDisplayName:   K\n"
    fields = "Description:   d\nMaxTokenTTL:   5m0s\nTokenLocality: global\n"
    config = 'Config:\n{\n  "CACert": "c",\n  "Host": "h",\n'
    config += '  "ServiceAccountJWT": "j"\n}\n'
    text = head + fields + INDEXES.replace(": ", ":  ") + config
    assert run(*create, *words) == (0, text, "")
    written = {"MaxTokenTTL": "300.000000000s"}
    for name in METHOD.keys() - {"CreateIndex", "ModifyIndex", "MaxTokenTTL"}:
        written[name] = METHOD[name]
    assert sent(agent) == written


def test_an_auth_method_is_changed(agent: Any, run: Any) -> None:
    agent.answer("GET /v1/acl/auth-method/k", METHOD)
    agent.answer("PUT /v1/acl/auth-method/k", METHOD)
    update = ("acl", "auth-method", "update", "-name=k")
    assert run(*update, "-kubernetes-host=i", "-display-name=L", "-meta")[0] == 0
    method = sent(agent)
    assert method["Config"] == {**METHOD["Config"], "Host": "i"}
    assert (method["DisplayName"], method["MaxTokenTTL"]) == ("L", "5m0s")
    words = ("-no-merge", '-config={"a": 1}', "-description=e", "-max-token-ttl=1m")
    assert run(*update, *words, "-token-locality=local")[0] == 0
    assert sent(agent) == {
        "Name": "k",
        "Type": "kubernetes",
        "DisplayName": "",
        "Description": "e",
        "TokenLocality": "local",
        "MaxTokenTTL": "60.000000000s",
        "Config": {"a": 1},
    }
    words = ("-kubernetes-ca-cert=d", "-kubernetes-service-account-jwt=l")
    assert run(*update, *words)[0] == 0
    assert sent(agent)["Config"] == {
        "Host": "h",
        "CACert": "d",
        "ServiceAccountJWT": "l",
    }
    shown = run("acl", "auth-method", "read", "-name=k", "-meta")[1]
    assert INDEXES.replace(": ", ":  ") in shown
    agent.answer("GET /v1/acl/auth-methods", [METHOD])
    text = "k:\n   Type:         kubernetes\n   DisplayName:  K\n   Description:  d\n"
    listed = text + "   Create Index: 14\n   Modify Index: 15\n\n"
    assert run("acl", "auth-method", "list", "-meta") == (0, listed, "")


def test_a_binding_rule_is_for_a_service_unless_told(agent: Any, run: Any) -> None:
    agent.answer("PUT /v1/acl/binding-rule", {"ID": R})
    words = ("-method=k", "-bind-name=x")
    assert run("acl", "binding-rule", "create", *words)[0] == 0
    assert sent(agent)["BindType"] == "service"


def test_a_binding_rule_is_changed(agent: Any, run: Any) -> None:
    rule = {"ID": R, "AuthMethod": "k", "BindType": "service", "BindName": "x"}
    rule |= {"Description": "", "Selector": "", "CreateIndex": 14, "ModifyIndex": 15}
    agent.answer("GET /v1/acl/binding-rules", [rule])
    agent.answer("PUT /v1/acl/binding-rule", rule)
    agent.answer(f"GET /v1/acl/binding-rule/{R}", rule)
    agent.answer(f"PUT /v1/acl/binding-rule/{R}", rule)
    words = ["-description=d", "-bind-type=role", "-bind-name=y", "-selector=s"]
    create = ("acl", "binding-rule", "create", "-method=k", "-meta")
    assert INDEXES in run(*create, *words)[1]
    wanted = {"AuthMethod": "k", "Description": "d", "BindType": "role"}
    wanted |= {"BindName": "y", "Selector": "s"}
    assert sent(agent) == wanted
    update = ("acl", "binding-rule", "update", "-id=0", "-meta")
    assert INDEXES in run(*update, "-no-merge", *words)[1]
    assert sent(agent) == {"ID": R, **wanted}
    assert INDEXES in run("acl", "binding-rule", "read", "-id=0", "-meta")[1]
    assert "   Modify Index: 15\n" in run("acl", "binding-rule", "list", "-meta")[1]
    none = "Error determining binding rule ID: No such rule ID with prefix: zz\n"
    assert run("acl", "binding-rule", "delete", "-id=zz") == (1, "", none)


def test_a_secret_is_for_its_owner_only(agent: Any, run: Any, tmp_path: Any) -> None:
    agent.answer("POST /v1/acl/login", TOKEN)
    (tmp_path / "jwt").write_text("x.y.z\n")
    words = (f"-bearer-token-file={tmp_path}/jwt", f"-token-sink-file={tmp_path}/out")
    assert run("login", "-method=k", "-meta=a=b", *words) == (0, "", "")
    assert sent(agent) == {
        "AuthMethod": "k",
        "BearerToken": "x.y.z",
        "Meta": {"a": "b"},
    }
    assert (tmp_path / "out").read_text() == SECRET
    assert (tmp_path / "out").stat().st_mode & 0o777 == 0o600
    text = "Should have no non-flag arguments.\n"
    assert run("logout", "x") == (1, "", text)


def test_a_refusal_is_explained(agent: Any, run: Any) -> None:
    target = "GET /v1/acl/explain?resource={}&access={}&segment"
    rule, needs = 'key_prefix "a" { policy = "read" }', 'key "a:b" { policy = "write" }'
    found = {"Allow": False, "Rule": rule, "DecidedBy": ['policy "p"'], "Needs": needs}
    agent.answer(target.format("key", "write") + "=a:b", found)
    text = f'Refused: key:write:a:b\n  by policy "p"\n  which says {rule}\n'
    text += f"To allow it, add to a policy: {needs}\n"
    assert run("acl", "explain", "key:write:a:b") == (0, text, "")
    found = {"Allow": True, "Rule": "", "DecidedBy": [], "Needs": ""}
    agent.answer(target.format("operator", "read"), found)
    text = "Allowed: operator:read\n"
    text += "  by the default policy, because no rule of the token matches\n"
    assert run("acl", "explain", "operator:read") == (0, text, "")
    text = '"key" is not a permission: use RESOURCE:ACCESS:NAME\n'
    assert run("acl", "explain", "key") == (1, "", text)


def test_every_append_flag_adds_to_its_list(
    agent: Any, run: Any, tmp_path: Any
) -> None:
    file = tmp_path / "dns.hcl"
    file.write_text('TemplatedPolicy "builtin/dns" {}')
    node, template = {"NodeName": "n", "Datacenter": "dc1"}, {"TemplateName": "old"}
    stored = {
        "Policies": [{"ID": Q}],
        "Roles": [{"ID": Q}],
        "ServiceIdentities": [{"ServiceName": "s"}],
        "NodeIdentities": [node],
        "TemplatedPolicies": [template],
    }
    agent.answer(f"GET /v1/acl/token/{T}", stored)
    agent.answer(f"PUT /v1/acl/token/{T}", TOKEN)
    words = [f"-id={T}", f"-append-policy-id={P}", f"-append-role-id={R}"]
    words += ["-append-role-name=r2", "-append-service-identity=t"]
    words += ["-append-node-identity=m:dc1", f"-append-templated-policy-file={file}"]
    assert run("acl", "token", "update", *words)[0] == 0
    dns = {"TemplateName": "builtin/dns", "TemplateVariables": None}
    assert sent(agent) == {
        "Policies": [{"ID": Q}, {"ID": P}],
        "Roles": [{"ID": Q}, {"Name": "r2"}, {"ID": R}],
        "ServiceIdentities": [{"ServiceName": "s"}, {"ServiceName": "t"}],
        "NodeIdentities": [node, {**node, "NodeName": "m"}],
        "TemplatedPolicies": [template, dns],
    }


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('TemplatedPolicy "builtin/node" { Name = "n" }', ""),
        ('TemplatedPolicy "builtin/node" { Nmae = "n" }', 'variable "Nmae"'),
        ('Policy "builtin/node" {}', "must have blocks such as"),
        ("TemplatedPolicy = 1", "must have blocks such as"),
        ("TemplatedPolicy {", "Error loading templated policies"),
        ('TemplatedPolicy "a" {}\nTemplatedPolicy "b" {}', "one templated policy"),
    ],
)
def test_a_preview_reads_a_file(
    agent: Any, run: Any, tmp_path: Any, text: str, error: str
) -> None:
    file = tmp_path / "policy.hcl"
    file.write_text(text)
    agent.answer("POST /v1/acl/templated-policy/preview/builtin/node", POLICY)
    status, _, err = run("acl", "templated-policy", "preview", f"-file={file}")
    assert status == bool(error)
    assert error in err if error else sent(agent) == {"Name": "n"}
