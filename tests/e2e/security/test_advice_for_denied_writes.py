"""The policy advice suggests the permissions for routes and for tokens in a body."""

import pytest

from pyconsul.testing import run_agent
from pyconsul_client import ApiError

ROOT = "11111111-2222-3333-4444-555555555555"
WEB = 'service "web" { policy = "write" }'
HTTP = {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}
SPLITS = [{"Weight": 50, "Service": name} for name in ("api", "db")]
SPLITTER = {"Kind": "service-splitter", "Name": "web", "Splits": SPLITS}


@pytest.fixture
def agent():
    settings = {"connect": {"enabled": True}, "acl": {"advice": {"enabled": True}}}
    with run_agent(token=ROOT, settings=settings) as agent:
        agent.request("PUT", "/v1/config", HTTP)
        yield agent


def advice(agent, token, text):
    own = agent.request("GET", "/v1/acl/token/self", token=token)["AccessorID"]
    return agent.wait_for(f"/v1/acl/advice/{own}", lambda seen: text in str(seen), 60)


def test_the_advice_keeps_the_reads_that_a_splitter_needs(agent):
    broad = agent.create_token('service_prefix "" { policy = "write" }')
    agent.request("PUT", "/v1/config", SPLITTER, token=broad)
    rules = advice(agent, broad, '"db"')["Rules"]
    assert rules.count('"write"') == 1
    assert agent.request("PUT", "/v1/config", SPLITTER, token=agent.create_token(rules))


def test_the_advice_lists_each_read_that_a_denied_splitter_lacks(agent):
    token = agent.create_token(WEB)
    with pytest.raises(ApiError, match="lacks permission 'service:read' on \"db\""):
        agent.request("PUT", "/v1/config", SPLITTER, token=token)
    assert "api" in str(advice(agent, token, "'db'")["Refused"])


def test_a_denied_token_in_the_body_gets_the_advice(agent):
    token = agent.create_token(WEB)
    with pytest.raises(ApiError):
        agent.request(
            "PUT", "/v1/agent/service/register", {"Name": "db", "Token": token}
        )
    assert "db" in str(advice(agent, token, "'db'")["Refused"])
