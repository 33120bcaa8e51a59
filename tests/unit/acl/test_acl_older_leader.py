"""The ACL routes do not hide that an older leader ignored a newer field."""

import json

import pytest
from http_fakes import FakeCaller, ask, make_face

from pyconsul.acl.templates import templated_policy
from pyconsul.types.acl import ACLRole, ACLToken, ACLTokenListStub, TokenResponse
from pyconsul.types.messages import Reply

BODY = b'{"TemplatedPolicies": [{"TemplateName": "builtin/dns"}]}'


def respond(line, body, method, value):
    caller = FakeCaller()
    caller.answers[method] = Reply(value, 1)
    app = make_face(caller, acl_enabled=True)
    return ask(app, line, body)


@pytest.mark.parametrize(
    ("line", "method", "value", "text"),
    [
        (
            "PUT /v1/acl/token",
            "ACL.TokenSet",
            ACLToken(accessor_id="a"),
            "token a was saved without",
        ),
        (
            "PUT /v1/acl/role/r",
            "ACL.RoleSet",
            ACLRole(id="r"),
            "role r was saved without",
        ),
        (
            "GET /v1/acl/token/a?expanded",
            "ACL.TokenRead",
            TokenResponse(token=ACLToken()),
            "?expanded is not supported",
        ),
    ],
)
def test_an_ignored_field_is_an_error(line, method, value, text):
    response = respond(line, BODY, method, value)
    assert response.status == 500
    assert response.body.decode().startswith(text)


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
