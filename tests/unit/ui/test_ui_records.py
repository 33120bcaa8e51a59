"""Forms of records over a fake cluster: nobody overwrites what another saved."""

from __future__ import annotations

import json
import re
from typing import Any
from urllib.parse import urlencode

import msgspec
import pytest
from http_fakes import FakeCaller, make_http_app, opened
from shared_fixtures import asyncio_only  # noqa: F401

from pyconsul.http.app import HttpApp
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import PermissionDeniedError
from pyconsul.types.intentions import Intention, IntentionPermission, Intentions
from pyconsul.types.messages import Reply, Row
from pyconsul.ui.routes import add_routes

pytestmark = pytest.mark.anyio


async def ask(app: HttpApp, line: str, body: bytes = b"", **headers: str) -> Any:
    raw = {name.replace("_", "-").encode(): v.encode() for name, v in headers.items()}
    return await app.handle(opened(app, line, body, raw))


async def fill_in(app: HttpApp, path: str, **fields: str) -> Any:
    """Open the form of a page; return what sends it."""
    page = await ask(app, f"GET {path}")
    (cookie,) = re.findall(r"Set-Cookie: ([^;]*)", page.headers.decode())
    hidden = dict(
        re.findall(r'name="(form|began)" value="([^"]*)"', page.body.decode())
    )
    body = urlencode(hidden | fields).encode()
    kind = "application/x-www-form-urlencoded"

    async def send() -> Any:
        return await ask(app, f"POST {path}", body, cookie=cookie, content_type=kind)

    return send


def written(caller: FakeCaller, method: str) -> list[Any]:
    return [args for name, args in caller.calls if name == method]


async def test_an_intention_is_saved_unless_somebody_changed_it() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    add_routes(app.routes, "/ui/")

    def now(action: str) -> None:
        one = Intention(source_name="a/b", destination_name="db", action=action)
        caller.answers["Intention.List"] = Reply(Intentions(intentions=[one]), 7)

    now("allow")
    caller.answers["Catalog.ListServices"] = Reply({"db": []})
    caller.answers["Intention.Apply"] = Reply("")
    path = "/ui/dc1/intentions/a%252Fb/db"
    send = await fill_in(app, path, action="deny", description="mine")
    now("deny")
    refused = await send()
    assert refused.status == 409
    assert b"Not saved: another client changed this" in refused.body
    assert b'value="mine"' in refused.body
    assert not written(caller, "Intention.Apply")
    now("allow")
    assert (await send()).status == 303
    (sent,) = written(caller, "Intention.Apply")
    assert (sent.op, sent.intention.action) == ("upsert", "deny")
    caller.answers["Intention.Apply"] = PermissionDeniedError()
    assert b"needs this rule: service &#34;db&#34;" in (await send()).body


async def test_an_intention_that_changed_is_not_deleted_and_the_page_says_why() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    add_routes(app.routes, "/ui/")

    def now(action: str) -> None:
        one = Intention(source_name="web", destination_name="db", action=action)
        caller.answers["Intention.List"] = Reply(Intentions(intentions=[one]), 7)

    now("allow")
    send = await fill_in(app, "/ui/dc1/intentions/web/db/delete")
    now("deny")
    again = await send()
    assert again.status == 409
    assert b"Another client changed this record" in again.body
    assert not written(caller, "Intention.Apply")
    now("allow")
    caller.answers["Intention.Apply"] = PermissionDeniedError()
    refused = await send()
    assert refused.status == 403
    assert b"You do not have permission to do this" in refused.body


async def test_a_config_entry_is_written_by_check_and_set() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    add_routes(app.routes, "/ui/")
    fields = {"Kind": "service-defaults", "Name": "web", "Protocol": "http"}
    entry = ConfigEntry(
        kind="service-defaults", name="web", fields=fields, modify_index=41
    )
    caller.answers["ConfigEntry.Get"] = Reply(Row(entry), 41)
    caller.answers["ConfigEntry.Apply"] = Reply(False)
    text = '{"kind": "service-defaults", "name": "web", "protocol": "grpc"}'
    path = "/ui/dc1/config/service-defaults/web"
    refused = await (await fill_in(app, path, text=text))()
    assert (refused.status, b"grpc" in refused.body) == (409, True)
    (sent,) = written(caller, "ConfigEntry.Apply")
    assert (sent.op, sent.entry.modify_index) == ("upsert-cas", 41)
    other = await (await fill_in(app, path, text=text.replace("web", "db")))()
    assert b"Kind and Name cannot be changed" in other.body
    assert len(written(caller, "ConfigEntry.Apply")) == 1


async def test_a_private_key_is_never_shown_and_survives_an_edit():
    caller = FakeCaller()
    app = make_http_app(caller)
    add_routes(app.routes, "/ui/")
    key = "-----BEGIN EC PRIVATE KEY-----\nc2VjcmV0\n-----END EC PRIVATE KEY-----"
    fields = {"Kind": "inline-certificate", "Name": "shop", "PrivateKey": key}
    entry = ConfigEntry(kind="inline-certificate", name="shop", fields=fields)
    caller.answers["ConfigEntry.Get"] = Reply(Row(entry), 41)
    caller.answers["ConfigEntry.Apply"] = Reply(False)
    path = "/ui/dc1/config/inline-certificate/shop"
    for given in ("<hidden>", key):
        text = json.dumps(fields | {"PrivateKey": given})
        conflict = await (await fill_in(app, path, text=text))()
        assert (conflict.status, b"c2VjcmV0" in conflict.body) == (409, False)
        assert b"Current version" in conflict.body
        assert (
            written(caller, "ConfigEntry.Apply")[-1].entry.fields["PrivateKey"] == key
        )


async def test_fields_of_a_newer_consul_keep_both_forms_from_saving() -> None:
    caller = FakeCaller()
    app = make_http_app(caller)
    add_routes(app.routes, "/ui/")
    permission = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}
    rule = Intention(
        source_name="web",
        destination_name="db",
        permissions=[msgspec.convert(permission, IntentionPermission)],
    )
    source = {"Name": "web", "Permissions": [permission | {"Schedule": "night"}]}
    fields = {"Kind": "service-intentions", "Name": "db", "Sources": [source]}
    entry = ConfigEntry(kind="service-intentions", name="db", fields=fields)
    caller.answers["Intention.List"] = Reply(Intentions(intentions=[rule]), 7)
    caller.answers["Catalog.ListServices"] = Reply({"db": []})
    caller.answers["ConfigEntry.Get"] = Reply(Row(entry), 7)
    text = json.dumps(fields | {"Sources": [{"Name": "web", "Action": "allow"}]})
    for path in ("intentions/web/db", "config/service-intentions/db"):
        send = await fill_in(app, f"/ui/dc1/{path}", action="allow", text=text)
        refused = await send()
        assert refused.status == 409
        assert re.search(rb"cannot represent .*Schedule", refused.body)
    assert not [name for name, _ in caller.calls if name.endswith(".Apply")]
