"""The ACL routes do not hide that an older leader ignored a newer field."""

import json

from http_fakes import FakeCaller, ask, make_http_app

from pyconsul.acl.templates import templated_policy
from pyconsul.types.acl import ACLToken, ACLTokenListStub, TokenResponse
from pyconsul.types.messages import Reply


def respond(line, body, method, value):
    caller = FakeCaller()
    caller.answers[method] = Reply(value, 1)
    app = make_http_app(caller, acl_enabled=True)
    return ask(app, line, body)


def test_an_ignored_expanded_parameter_is_an_error():
    value = TokenResponse(token=ACLToken())
    response = respond("GET /v1/acl/token/a?expanded", b"", "ACL.TokenRead", value)
    assert response.status == 500
    assert response.body.decode().startswith("?expanded is not supported")


def test_the_agent_applies_the_service_filter():
    policies = [templated_policy("builtin/service", "web")]
    tokens = [
        ACLTokenListStub(accessor_id="a", templated_policies=policies),
        ACLTokenListStub(),
    ]
    response = respond(
        "GET /v1/acl/tokens?servicename=web", b"", "ACL.TokenList", tokens
    )
    assert [one["AccessorID"] for one in json.loads(response.body)] == ["a"]
