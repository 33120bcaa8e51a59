"""``/v1/acl/``: the endpoints of before Consul 1.4, for clients that still ask them."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from pyconsul.acl.legacy_rules import translate
from pyconsul.http.bodies.decoding import STRING, UINT, Shape, decode_as
from pyconsul.http.bodies.encoding import json_response
from pyconsul.http.reads import read, read_options, write_options
from pyconsul.http.routes.acl_common import delete_one, show_list, wanted_id, write_one
from pyconsul.http.routing import Answer, Request, Response, Routes, text_response
from pyconsul.lib.futures import then
from pyconsul.types.acl import (
    ACL,
    ACLAuthorizationRequest,
    ACLRequest,
    ACLSpecificRequest,
    ACLTokenGetRequest,
    RemoteACLAuthorizationRequest,
)
from pyconsul.types.errors import (
    AclNotFoundError,
    BadRequestError,
    ConsulError,
    PermissionDeniedError,
)
from pyconsul.types.messages import DCSpecificRequest, Reply

_ACL = Shape(
    {
        "ID": STRING,
        "Name": STRING,
        "Type": STRING,
        "Rules": STRING,
        "CreateIndex": UINT,
        "ModifyIndex": UINT,
    }
)


def add_routes(routes: Routes) -> None:
    """Add the routes of agents with ACLs."""
    routes.add("acl/create", PUT=create)
    routes.add("acl/update", PUT=update)
    routes.add("acl/destroy/", PUT=destroy)
    routes.add("acl/info/", GET=info)
    routes.add("acl/clone/", PUT=clone)
    routes.add("acl/list", GET=list_tokens)
    routes.add("acl/rules/translate", POST=translate_rules)
    routes.add("acl/rules/translate/", GET=translate_token)


def _view(acl: ACL) -> dict[str, Any]:
    return {
        "ID": acl.id,
        "Name": acl.name,
        "Type": acl.type,
        "Rules": acl.rules,
        "CreateIndex": acl.create_index,
        "ModifyIndex": acl.modify_index,
    }


def _secret(request: Request) -> str:
    if not request.argument:
        raise BadRequestError("Missing ACL")
    return request.argument


def _given(request: Request) -> ACL:
    acl = decode_as(request.body, _ACL, ACL)
    return replace(acl, type=acl.type or "client")


def _write(request: Request, acl: ACL) -> Answer:
    args = ACLRequest(op="set", acl=acl, **write_options(request))
    return write_one(request, "ACL.Apply", args, lambda secret: {"ID": secret})


def create(request: Request) -> Answer:
    """Make a token with rules of its own."""
    return _write(request, _given(request))


def update(request: Request) -> Answer:
    """Replace a token of this form, or make the one with this secret."""
    acl = _given(request)
    if not acl.id:
        raise BadRequestError("ACL ID must be set")
    return _write(request, acl)


def destroy(request: Request) -> Answer:
    """Delete a token by its secret."""
    acl = ACL(id=_secret(request))
    args = ACLRequest(op="delete", acl=acl, **write_options(request))
    return delete_one(request, "ACL.Apply", args)


def info(request: Request) -> Answer:
    """Return a list with the token of a secret, or an empty one."""
    args = ACLSpecificRequest(acl=_secret(request), **read_options(request))
    return read(request, "ACL.Get", args, show_list(_view))


def list_tokens(request: Request) -> Answer:
    """Return all tokens that have this form."""
    args = DCSpecificRequest(**read_options(request))
    return read(request, "ACL.List", args, show_list(_view))


def clone(request: Request) -> Answer:
    """Make a token that may do the same."""
    args = ACLSpecificRequest(acl=_secret(request), **read_options(request))

    def copy(request: Request, reply: Reply, headers: bytes) -> Answer:
        if not reply.value:
            raise PermissionDeniedError
        new = replace(reply.value[0], id="", create_index=0, modify_index=0)
        written = ACLRequest(op="set", acl=new, **write_options(request))

        def show(done: Reply) -> Response:
            return json_response(request, {"ID": done.value}, headers)

        return then(request.app.caller.call("ACL.Apply", written), show)

    return read(request, "ACL.Get", args, copy)


# -- rules


def translate_rules(request: Request) -> Answer:
    """Return rules of before 1.4 in today's form."""
    question = ACLAuthorizationRequest(resource="acl", access="read")
    args = RemoteACLAuthorizationRequest(requests=[question], **read_options(request))

    def answer(reply: Reply) -> Response:
        if not reply.value[0].allow:
            raise PermissionDeniedError
        return _translated(request.body.decode("utf-8", "replace"))

    return then(request.app.caller.call("ACL.Authorize", args), answer)


def translate_token(request: Request) -> Answer:
    """Return the rules that a token has itself in today's form."""
    accessor, options = wanted_id(request, "token"), read_options(request)
    args = ACLTokenGetRequest(token_id=accessor, token_id_type="accessor", **options)

    def answer(request: Request, reply: Reply, headers: bytes) -> Response:
        if reply.value.token is None:
            raise AclNotFoundError
        return _translated(reply.value.token.rules)

    return read(request, "ACL.TokenRead", args, answer)


def _translated(rules: str) -> Response:
    try:
        return text_response(200, translate(rules))
    except ConsulError as error:
        raise BadRequestError(f"Bad request: {error}") from None
