"""The UI marks denied intentions, and warns before a deletion locks the user out."""

import re
from urllib.request import Request, urlopen

from secured_agent import SecuredAgent
from shared_fixtures import secured_dev_agent  # noqa: F401

MANAGEMENT = {"Policies": [{"Name": "global-management"}]}


def page(agent, path, secret=SecuredAgent.management_token):
    url = f"http://127.0.0.1:{agent.ports['http']}/ui/dc1/{path}"
    with urlopen(Request(url, headers={"Cookie": f"consul-ui-token={secret}"})) as got:
        return got.read().decode()


def test_deleting_ones_own_or_the_last_management_token_warns(agent):
    def warnings(token, *secret):
        text = page(agent, f"acls/tokens/{token['AccessorID']}/delete", *secret)
        return re.findall("This is (your own|the last)", text)

    first = agent.get("/v1/acl/token/self")
    assert first["Description"] == "Initial Management Token"
    assert warnings(first) == ["your own", "the last"]
    assert warnings(agent.put("/v1/acl/token", {})) == []
    operator = agent.new_token('acl = "write"')
    agent.put("/v1/acl/token", MANAGEMENT | {"Local": True})
    agent.put("/v1/acl/token", MANAGEMENT | {"ExpirationTTL": "1h"})
    assert warnings(first, operator) == ["the last"]
    agent.put("/v1/acl/role", MANAGEMENT | {"Name": "admins"})
    second = agent.put("/v1/acl/token", {"Roles": [{"Name": "admins"}]})
    assert (warnings(first), warnings(second)) == (["your own"], [])
    agent.request("DELETE", f"/v1/acl/token/{first['AccessorID']}?token={operator}")
    assert warnings(second, operator) == ["the last"]


def test_each_action_of_an_intention_has_its_own_icon(agent):
    sources = [{"Name": "a", "Action": "allow"}, {"Name": "b", "Action": "deny"}]
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": sources}
    agent.put("/v1/config", entry)
    icons = re.findall(r'href="#(allow|deny)"/></svg>(\w+)', page(agent, "intentions"))
    assert icons == [("allow", "Allowed"), ("deny", "Denied")]
