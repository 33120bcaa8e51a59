"""Set-ups that rely on lenient input keep working beside the rejected slips."""

import json

import pytest
from secured_agent import SecuredAgent


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    agent = SecuredAgent(tmp_path_factory.mktemp("secured"), "-dev")
    try:
        agent.put("/v1/agent/service/register", {"Name": "web"})
        agent.eventually("/v1/catalog/service/web", bool)
        for name in "ab":
            agent.put("/v1/acl/policy", {"Name": name, "Rules": 'operator = "read"'})
        agent.put("/v1/acl/role", {"Name": "r"})
        yield agent
    finally:
        agent.stop()


def test_a_secret_cannot_become_an_accessor(secured):
    secret = secured.put("/v1/acl/token", {})["SecretID"]
    status, text = secured.request("PUT", "/v1/acl/token", {"AccessorID": secret})
    assert (status, text) == (500, "Invalid Token: AccessorID is already in use")


@pytest.mark.parametrize(
    ("flags", "policies"),
    [
        ("-description=new", ["a"]),
        ("-policy-name=b", ["b"]),
        ("-policy-name=b -merge-policies", ["a", "b"]),
        ("-policy-name=b -merge-policies=false -merge-roles=false", ["b"]),
    ],
)
def test_the_old_id_flag_keeps_unmentioned_links(secured, flags, policies):
    links = {"Policies": [{"Name": "a"}], "Roles": [{"Name": "r"}]}
    accessor = secured.put("/v1/acl/token", links)["AccessorID"]
    done = secured.run("acl", "token", "update", f"-id={accessor}", *flags.split())
    assert (done.returncode, done.stderr) == (0, "")
    token = secured.get(f"/v1/acl/token/{accessor}")
    assert sorted(link["Name"] for link in token["Policies"]) == policies
    assert [link["Name"] for link in token["Roles"]] == ["r"]


def test_no_merge_clears_the_rules_and_an_empty_policy_stays_valid(secured):
    secured.put("/v1/acl/policy", {"Name": "c", "Rules": 'operator = "read"'})
    for flags in (["-no-merge"], []):
        done = secured.run("acl", "policy", "update", "-name=c", "-rules=", *flags)
        assert done.returncode == 0
        assert secured.get("/v1/acl/policy/name/c")["Rules"] == ""


@pytest.mark.parametrize(
    ("own", "source"), [("", ""), ("default", "default"), (None, None)]
)
def test_the_default_namespace_can_be_spelled_out(secured, own, source):
    sources = [{"Name": "*", "Action": "deny", "Namespace": source, "Partition": own}]
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": sources}
    assert secured.put("/v1/config", entry | {"Namespace": own, "Partition": own})


@pytest.mark.parametrize(
    "entry",
    [
        {"Kind": "service-defaults", "Namespace": "*"},
        {"Kind": "service-intentions", "Sources": [{"Name": "a", "Namespace": "*"}]},
        {"Kind": "terminating-gateway", "Services": [{"Name": "*", "Namespace": "*"}]},
    ],
)
def test_an_entry_for_all_namespaces_does_not_replace_the_default_one(secured, entry):
    status, text = secured.request("PUT", "/v1/config", entry | {"Name": "db"})
    assert status == 400
    assert 'Namespace": namespaces are not supported' in text


@pytest.mark.parametrize(("namespace", "status"), [("team", 400), ("default", 200)])
def test_a_resolver_cannot_name_another_namespace(secured, namespace, status):
    to = {"Service": "db", "Namespace": namespace}
    for fields in {"Redirect": to}, {"Failover": {"*": to}}:
        entry = {"Kind": "service-resolver", "Name": "old"} | fields
        assert secured.request("PUT", "/v1/config", entry)[0] == status
    assert secured.request("DELETE", "/v1/config/service-resolver/old")[0] == 200


def test_an_empty_kv_export_fails_only_if_its_prefix_is_denied(secured):
    secured.put("/v1/kv/billing/db", 1)
    shop = secured.new_token('key_prefix "shop/" { policy = "read" }')
    anonymous = secured.get("/v1/acl/token/00000000-0000-0000-0000-000000000002")

    def export(token, *prefix):
        done = secured.run("kv", "export", f"-token={token}", *prefix)
        assert ("ACLs hide all results" in done.stderr) == bool(done.returncode)
        return done.returncode, done.stdout

    assert export(anonymous["SecretID"]) == export(shop) == (1, "")
    assert export(shop, "shop/") == export(shop, "shop") == (0, "[]\n")
    secured.put("/v1/kv/shop/db", 1)
    assert [entry["key"] for entry in json.loads(export(shop)[1])] == ["shop/db"]


def test_a_misspelled_ca_setting_is_rejected(secured):
    path = "/v1/connect/ca/configuration"
    stored = secured.eventually(path, lambda config: config["Config"])
    misspelled = stored | {"Config": stored["Config"] | {"LeafCertTLT": "1h"}}
    status, text = secured.request("PUT", path, misspelled)
    assert (status, "did you mean LeafCertTTL?" in text) == (400, True)
    assert secured.request("PUT", path, stored)[0] == 200


@pytest.mark.parametrize("name", ["acl.conf", "agent.hcl.bak"])
def test_only_a_directory_can_have_files_of_other_types(secured, tmp_path, name):
    (tmp_path / "agent.hcl").write_text('data_dir = "/x"\nbind_addr = "127.0.0.1"')
    (tmp_path / name).write_text("acl { enabled = true")
    done = secured.run("validate", *map(str, tmp_path.iterdir()))
    assert (done.returncode, "unknown extension" in done.stderr) == (1, True)
    assert secured.run("validate", str(tmp_path)).returncode == 0
