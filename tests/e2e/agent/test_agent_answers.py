"""Answers of a real agent that Consul's own clients and pages read."""

from __future__ import annotations

import json
import urllib.error
import urllib.request
from typing import Any

from shared_fixtures import agent_per_module  # noqa: F401

from pyconsul.testing import Agent


def ask(agent: Agent, method: str, path: str, body: Any = None) -> tuple[int, str]:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"{agent.url}/v1/{path}", data, method=method)
    try:
        with urllib.request.urlopen(request) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_health_of_a_service_has_its_tags(agent: Agent) -> None:
    service = {"Name": "web", "Tags": ["a"], "Check": {"TTL": "1h"}}
    assert ask(agent, "PUT", "agent/service/register", service)[0] == 200
    status, text = ask(agent, "GET", "agent/health/service/id/web")
    assert status == 503
    assert json.loads(text)["Checks"][0]["ServiceTags"] == ["a"]


def test_members_of_the_wan_with_every_segment(agent: Agent) -> None:
    status, text = ask(agent, "GET", "agent/members?wan=1&segment=_all")
    assert status == 200
    assert json.loads(text) == json.loads(ask(agent, "GET", "agent/members?wan=1")[1])
    assert ask(agent, "GET", "agent/members?wan=1&segment=x")[0] == 400


def test_questions_about_rights_are_refused_while_acls_are_off(agent: Agent) -> None:
    answer = ask(agent, "POST", "internal/acl/authorize", [])
    assert answer == (401, "ACL support disabled")
