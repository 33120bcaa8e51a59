"""Saving a form without editing it keeps the record, or is rejected with a reason."""

import json
from functools import partial
from html.parser import HTMLParser

import httpx
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from polling import eventually

from pyconsul.entry_kinds.registry import KINDS
from pyconsul.testing import run_agent
from pyconsul.ui.editors.common import SAVE_CONFLICT

ROOT = "a0000000-0000-4000-8000-000000000001"
KEY = "-----BEGIN PRIVATE KEY-----\nMIGH\n-----END PRIVATE KEY-----"
LINES = " first line\nsecond line\n"
JWT = {"Providers": [{"Name": "corp"}]}


class Fields(HTMLParser):
    """The values that a browser submits for the first record form of a page."""

    def __init__(self, page):
        super().__init__()
        self.values, self.tag = {}, ""
        self.feed(page.partition('<form class="record"')[2].partition("</form>")[0])

    def handle_starttag(self, tag, attrs):
        given, self.tag = dict(attrs), tag
        if tag in ("input", "select", "textarea"):
            if given.get("type") in ("radio", "checkbox") and "checked" not in given:
                return
            self.last = self.values.setdefault(given["name"], [])
            value = given.get("value", "").replace("\r", "").replace("\n", "")
            self.last.append(value)
        elif tag == "option" and ("selected" in given or not self.last[-1]):
            self.last[-1] = given.get("value", "")

    def handle_endtag(self, tag):
        self.tag = ""

    def handle_data(self, data):
        if self.tag == "textarea":
            self.last[-1] = data.removeprefix("\n").replace("\n", "\r\n")


@pytest.fixture(scope="module")
def http():
    acl = {"enabled": True, "tokens": {"initial_management": ROOT, "default": ROOT}}
    config = {"acl": acl, "ui_config": {"enabled": True}, "connect": {"enabled": True}}
    with (
        run_agent(settings=config) as agent,
        httpx.Client(base_url=agent.url, trust_env=False, timeout=60) as client,
    ):
        put(client, "config", Kind="service-defaults", Name="api", Protocol="http")
        keys = {"Local": {"JWKS": "eyJrZXlzIjpbXX0="}}
        put(client, "config", Kind="jwt-provider", Name="corp", JSONWebKeySet=keys)
        yield client


def put(http, path, **body):
    return http.put(f"/v1/{path}", json=body).raise_for_status().json()


def save(http, page, path):
    """Submit a page's form; check that the record stays, and return the response."""

    def read():
        record = http.get(f"/v1/{path}").raise_for_status().json()
        computed = "Hash", "ModifyIndex", "Status"
        return {k: v for k, v in record.items() if k not in computed}

    before, page = read(), f"/ui/dc1/{page}"
    response = http.post(page, data=Fields(http.get(page).text).values)
    assert read() == before
    return response


@pytest.mark.parametrize(
    ("permission", "entry", "status"),
    [
        ({"HTTP": {"PathPrefix": "/a b", "Methods": ["GET"]}}, {}, 303),
        ({"HTTP": {"PathPrefix": "/admin"}}, {"JWT": JWT}, 303),
        (None, {"JWT": JWT}, 303),
        (None, {"Meta": {"owner": "shop"}}, 303),
        ({"HTTP": {"PathPrefix": "/admin"}}, {"Meta": {"owner": "shop"}}, 303),
        ({"HTTP": {"PathPrefix": "/admin"}, "JWT": JWT}, {}, 409),
        ({"HTTP": {"PathRegex": "/a\n"}}, {}, 409),
        ({"HTTP": {"Header": [{"Name": "a", "Exact": "b "}]}}, {}, 409),
        ({"HTTP": {"Header": [{"Name": "a", "Exact": "b\nc"}]}}, {}, 409),
    ],
)
def test_an_intention(http, permission, entry, status):
    allow = {"Action": "allow"}
    source = {"Permissions": [allow | permission]} if permission else allow
    sources = [source | {"Name": "web", "Description": LINES}]
    put(http, "config", Kind="service-intentions", Name="api", Sources=sources, **entry)
    response = save(http, "intentions/web/api", "config/service-intentions/api")
    assert response.status_code == status
    assert ("cannot represent" in response.text) == (status == 409)
    assert (" disabled>Save" in response.text) == (status == 409)


def test_an_intention_with_metadata(http):
    names = {"SourceName": "a", "DestinationName": "b", "Action": "allow"}
    body = names | {"Meta": {"owner": "shop"}}
    http.post("/v1/connect/intentions", json=body).raise_for_status()
    response = save(http, "intentions/a/b", "config/service-intentions/b")
    assert "cannot represent the record&#39;s metadata" in response.text


@pytest.mark.parametrize("kind", ["token", "role"])
@pytest.mark.parametrize(("datacenter", "status"), [("dc2", 303), ("eu west", 409)])
@pytest.mark.parametrize("field", ["ServiceIdentities", "NodeIdentities"])
def test_a_token_or_role(http, kind, datacenter, status, field):
    identity = {"ServiceName": "web", "Datacenters": [datacenter]}
    if field == "NodeIdentities":
        identity = {"NodeName": "app", "Datacenter": datacenter}
    body = {"Description": LINES, field: [identity]}
    if kind == "token":
        key = put(http, "acl/token", **body)["AccessorID"]
    else:
        key = put(http, "acl/role", Name=f"{field}-{status}", **body)["ID"]
    page = f"acls/{kind}s/{key}" + "/edit" * (kind == "token")
    assert save(http, page, f"acl/{kind}/{key}").status_code == status


@pytest.mark.parametrize(("datacenter", "status"), [("dc2", 303), ("a,b", 409)])
def test_a_policy(http, datacenter, status):
    body = {"Name": f"p{status}", "Description": LINES, "Rules": '\nacl = "read"\n'}
    key = put(http, "acl/policy", Datacenters=[datacenter], **body)["ID"]
    assert save(http, f"acls/policies/{key}", f"acl/policy/{key}").status_code == status


def test_an_auth_method(http):
    key = ec.generate_private_key(ec.SECP256R1()).public_key()
    pem = key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    config = {"JWTValidationPubKeys": [pem], "BoundAudiences": ["a\nb"]}
    body = {"Name": "sso", "Type": "jwt", "TokenLocality": "local", "Config": config}
    put(http, "acl/auth-method", Description=LINES, DisplayName=LINES, **body)
    assert save(http, "acls/auth-methods/sso", "acl/auth-method/sso").status_code == 303
    # A second click deletes a binding rule that is already deleted.
    rule = put(
        http, "acl/binding-rule", AuthMethod="sso", BindType="role", BindName="a"
    )
    page = "/ui/dc1/acls/auth-methods/sso"
    form = Fields(http.get(page).text).values | {"rule": rule["ID"]}
    assert [http.post(page, data=form).status_code for _ in "12"] == [303, 303]
    assert http.get("/v1/acl/binding-rules").json() == []


def test_a_private_key_is_not_replaced_by_its_placeholder(http):
    config = {"envoy_extra_static_clusters_json": json.dumps({"key": KEY})}
    put(http, "config", Kind="proxy-defaults", Name="global", Config=config)
    path = "config/proxy-defaults/global"
    assert "in place of a private key" in save(http, path, path).text


def test_the_example_of_each_kind_can_be_saved_again(http):
    saved = 0
    for kind, entry in KINDS.items():
        name = entry.FIXED_NAME or ("default" if kind == "exported-services" else "api")
        body = {"Kind": kind} | ({"Name": name} if entry.HAS_NAME else {})
        if http.put("/v1/config", json=body | entry.EXAMPLE).is_success:
            path = f"config/{kind}/{name}"
            # The leader writes a route's status, which can conflict with the form.
            response = eventually(
                partial(save, http, path, path), lambda r: SAVE_CONFLICT not in r.text
            )
            assert response.status_code == 303, kind
            saved += 1
    assert saved >= 8
