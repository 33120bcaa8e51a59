"""Set-ups that rely on lenient input keep working beside the rejected slips."""

import json

import pytest
from secured_agent import SecuredAgent

DEFAULTS = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}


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
    ("own", "source"), [("", ""), ("default", "default"), (None, "*")]
)
def test_the_default_namespace_can_be_spelled_out(secured, own, source):
    sources = [{"Name": "*", "Action": "deny", "Namespace": source, "Partition": own}]
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": sources}
    assert secured.put("/v1/config", entry | {"Namespace": own, "Partition": own})


def test_an_entry_for_all_namespaces_does_not_replace_the_default_one(secured):
    entry = {"Kind": "service-defaults", "Name": "db", "Namespace": "*"}
    status, text = secured.request("PUT", "/v1/config", entry)
    assert status == 400
    assert '"Namespace": namespaces are not supported' in text


@pytest.mark.parametrize(("namespace", "status"), [("team", 400), ("default", 200)])
def test_a_resolver_cannot_name_another_namespace(secured, namespace, status):
    to = {"Service": "db", "Namespace": namespace}
    for fields in {"Redirect": to}, {"Failover": {"*": to}}:
        entry = {"Kind": "service-resolver", "Name": "old"} | fields
        assert secured.request("PUT", "/v1/config", entry)[0] == status
    assert secured.request("DELETE", "/v1/config/service-resolver/old")[0] == 200


def test_proxy_defaults_under_another_name(secured):
    def write(name, protocol, query=""):
        entry = DEFAULTS | {"Name": name, "Config": {"protocol": protocol}}
        return secured.request("PUT", f"/v1/config{query}", entry)[0]

    assert write("web", "http") == 500
    assert write("defaults", "http") == 200
    assert write("web", "http") == 200  # A playbook repeats its write.
    assert write("web", "grpc") == 500
    assert write("web", "grpc", "?cas=0") == 200  # A bootstrap entry is skipped.
    assert (
        secured.get("/v1/config/proxy-defaults/global")["Config"] == DEFAULTS["Config"]
    )
    # An error would tell this token that the service exists.
    token = secured.new_token('mesh = "write"')
    assert write("web", "grpc", f"?token={token}") == 200


@pytest.mark.parametrize(
    ("name", "text", "status"),
    [
        ("acl.conf", "acl { enabled = true }", 1),
        ("acl.conf", json.dumps({"acl": {"enabled": True}}), 1),
        ("acl.conf", "acl { enabled = true }\nmisspelled = 1", 1),
        ("acl.hcl.rendered", "acl { enabled = true }", 1),
        ("agent.hcl.bak", "acl { enabled = true }", 0),
        ("consul.env", 'CONSUL_HTTP_SSL="true"', 0),
        ("ca.pem", "-----BEGIN CERTIFICATE-----\nMIIB", 0),
        ("list.txt", "[1]", 0),
        ("README", "", 0),
    ],
)
def test_a_shell_pattern_can_name_other_files(secured, tmp_path, name, text, status):
    (tmp_path / "agent.hcl").write_text('data_dir = "/x"\nbind_addr = "127.0.0.1"')
    (tmp_path / name).write_text(text)
    done = secured.run("validate", *map(str, tmp_path.iterdir()))
    assert done.returncode == status
    assert ("unknown extension" in done.stderr) == bool(status)
    assert secured.run("validate", str(tmp_path)).returncode == 0
