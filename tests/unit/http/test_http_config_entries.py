from __future__ import annotations

import json
from typing import Any

import pytest
from http_fakes import FakeCaller, ask, make_http_app

from pyconsul.entry_kinds.registry import KINDS
from pyconsul.http.bodies.decoding import DecodeError
from pyconsul.http.routes.config_entries import decode_entry, entry_json
from pyconsul.types.config_entries import ConfigEntry, GatewayService
from pyconsul.types.messages import Reply, Row
from pyconsul.types.wire_fields import fill_zero_values


def shown(kind: str, **fields: Any) -> dict[str, Any]:
    given = {"Kind": kind, "Name": "n", **fields}
    entry = ConfigEntry(
        kind=kind, name="n", fields=fill_zero_values(KINDS[kind].definitions(), given)
    )
    return json.loads(entry_json(entry))


def body(**fields: Any) -> bytes:
    return json.dumps(fields).encode()


def test_every_spelling_and_weak_types_are_understood():
    entry = decode_entry(
        body(
            kind="service-defaults",
            name="web",
            PROTOCOL="http",
            mesh_gateway={"mode": "local"},
            upstream_config={"defaults": {"connect_timeout_ms": "5"}},
        )
    )
    assert (entry.kind, entry.name) == ("service-defaults", "web")
    assert entry.fields["Protocol"] == "http"
    assert entry.fields["MeshGateway"] == {"Mode": "local"}
    assert entry.fields["UpstreamConfig"]["Defaults"] == {"ConnectTimeoutMs": 5}


def retries(value: Any) -> int:
    routes = [{"Destination": {"NumRetries": value}}]
    entry = decode_entry(body(Kind="service-router", Name="r", Routes=routes))
    return entry.fields["Routes"][0]["Destination"]["NumRetries"]


@pytest.mark.parametrize(
    ("given", "kept"),
    [(-1, 4294967295), (4294967301, 5), (1.7, 1), ("0x10", 16), ("010", 8)],
)
def test_numbers_without_a_sign_wrap_around(given: Any, kept: int):
    assert retries(given) == kept


def test_texts_that_are_no_number_are_refused_as_go_does():
    with pytest.raises(DecodeError, match=r"as uint: strconv.ParseUint: parsing \"-7"):
        retries("-7")
    checks = body(Kind="service-defaults", Name="r", Expose={"Checks": "yes"})
    with pytest.raises(DecodeError, match=r"cannot parse 'Expose.Checks' as bool: "):
        decode_entry(checks)


def test_a_negative_number_that_was_kept_before_counts_for_nothing():
    held = {"Routes": [{"Destination": {"NumRetries": -1}}]}
    routes = fill_zero_values(KINDS["service-router"].definitions(), held)["Routes"]
    assert routes[0]["Destination"]["NumRetries"] == 0


def test_maps_of_the_user_keep_their_spelling():
    config = {"local_connect_timeout_ms": 1000, "nested": {"a": [1, None]}}
    entry = decode_entry(body(Kind="proxy-defaults", Name="global", Config=config))
    assert entry.fields["Config"] == config


@pytest.mark.parametrize(
    ("given", "text"),
    [
        (b"", "EOF"),
        (b"[]", "Payload does not contain a kind/Kind key at the top level"),
        (body(Kind="zz"), "invalid config entry kind: zz"),
        (
            body(Kind="mesh", Name="x"),
            '1 error occurred:\n\t* invalid config key "Name"\n\n',
        ),
        (
            body(Kind="terminating-gateway", Foo=1, Services=[{"Bar": 1}]),
            '2 errors occurred:\n\t* invalid config key "Foo"\n'
            '\t* invalid config key "Services[0].Bar"\n\n',
        ),
    ],
)
def test_bodies_that_are_no_entry_are_refused(given: bytes, text: str):
    with pytest.raises(DecodeError) as caught:
        decode_entry(given)
    assert str(caught.value) == text


def test_an_unknown_key_is_accepted_only_if_it_is_null_or_an_empty_struct():
    service = {"Name": "api", "Hosts": None, "Future": {}, "Later": None}
    listeners = [{"Port": 80, "Protocol": "tcp", "Services": [service]}]
    given = body(Kind="ingress-gateway", Name="edge", Listeners=listeners)
    assert decode_entry(given).fields["Listeners"][0]["Services"] == [{"Name": "api"}]
    service["Future"] = {"Add": {"x": "1"}}
    given = body(Kind="ingress-gateway", Name="edge", Listeners=listeners)
    with pytest.raises(DecodeError, match="Future"):
        decode_entry(given)


def test_values_beyond_any_bound_are_refused():
    deep: Any = 1
    for _ in range(200):
        deep = [deep]
    for config in ({"a": deep}, {"a": 1 << 70}):
        with pytest.raises(DecodeError):
            decode_entry(body(Kind="proxy-defaults", Config=config))
    with pytest.raises(DecodeError):
        decode_entry(body(Kind="service-defaults", Protocol={}))
    with pytest.raises(DecodeError):
        decode_entry(body(Kind="service-resolver", ConnectTimeout="soon"))


def test_kinds_print_what_go_prints():
    splits = [{"Weight": 90.0}, {"Weight": 9.989999771118164, "Service": "b"}]
    assert shown("service-splitter", Splits=splits)["Splits"] == [
        {"Weight": 90},
        {"Weight": 9.99, "Service": "b"},
    ]
    listeners = [{"Port": 1, "Protocol": "tcp", "Services": [{"Name": "a"}]}]
    ingress = shown("ingress-gateway", Listeners=listeners)
    assert ingress["TLS"] == {"Enabled": False}
    assert ingress["Listeners"][0]["Services"] == [{"Name": "a", "Hosts": None}]
    resolver = shown("service-resolver", ConnectTimeout=90_000_000_000)
    assert list(resolver)[:2] == ["ConnectTimeout", "Kind"]
    assert resolver["ConnectTimeout"] == "1m30s"
    cookie = {"HashPolicies": [{"CookieConfig": {"TTL": 20_000_000_000}}]}
    resolver = shown("service-resolver", LoadBalancer=cookie)
    assert resolver["LoadBalancer"] == cookie  # clients in Go read no "20s" there
    assert "Name" not in json.loads(
        entry_json(ConfigEntry(kind="mesh", name="mesh", fields={}))
    )
    assert shown("proxy-defaults", Config={"b": 1000.0, "a": 1.5})["Config"] == {
        "a": 1.5,
        "b": 1000,
    }


def test_writing_passes_operation_and_expected_index():
    caller = FakeCaller()
    caller.answers = {"ConfigEntry.Apply": False}
    entry = body(Kind="service-defaults", Name="web")
    answer = ask(make_http_app(caller), "PUT /v1/config?cas=7", entry)
    assert (answer.status, answer.body) == (200, b"false")
    method, args = caller.calls[-1]
    assert (method, args.op) == ("ConfigEntry.Apply", "upsert-cas")
    assert args.entry.modify_index == 7
    refused = ask(make_http_app(caller), "PUT /v1/config?cas=x", entry)
    assert refused.status == 500
    assert refused.body == b'strconv.ParseUint: parsing "x": invalid syntax'


def test_reading_answers_lists_entries_and_404_with_the_index():
    caller = FakeCaller()
    fields = fill_zero_values(KINDS["terminating-gateway"].definitions(), {"Name": "t"})
    row = Row(ConfigEntry(kind="terminating-gateway", name="t", fields=fields))
    caller.answers = {
        "ConfigEntry.List": Reply([row], 9),
        "ConfigEntry.Get": Reply(None, 9),
    }
    app = make_http_app(caller)
    listed = ask(app, "GET /v1/config/terminating-gateway")
    assert json.loads(listed.body)[0]["Name"] == "t"
    missing = ask(app, "GET /v1/config/terminating-gateway/x")
    assert missing.status == 404
    assert b"X-Consul-Index: 9" in missing.headers
    assert missing.body == (b'Config entry not found for "terminating-gateway" / "x"')


def test_deleting_wants_a_known_kind_and_a_name():
    caller = FakeCaller()
    caller.answers = {"ConfigEntry.Delete": True}
    app = make_http_app(caller)
    assert ask(app, "DELETE /v1/config/mesh").status == 404
    assert ask(app, "DELETE /v1/config/zz/x").status == 400
    assert caller.calls == []
    assert ask(app, "DELETE /v1/config/mesh/mesh").body == b"{}"


def test_gateway_services_are_a_list():
    caller = FakeCaller()
    service = GatewayService(gateway="g", service="a", gateway_kind="k", port=3)
    caller.answers = {"Catalog.GatewayServices": Reply([service], 4)}
    app = make_http_app(caller)
    assert json.loads(ask(app, "GET /v1/catalog/gateway-services/g").body) == [
        {
            "Gateway": {"Name": "g"},
            "Service": {"Name": "a"},
            "GatewayKind": "k",
            "Port": 3,
            "CreateIndex": 0,
            "ModifyIndex": 0,
        }
    ]
    caller.answers = {"Catalog.GatewayServices": Reply([], 4)}
    assert ask(app, "GET /v1/catalog/gateway-services/g").body == b"[]"
    nameless = ask(app, "GET /v1/catalog/gateway-services/")
    assert (nameless.status, nameless.body) == (400, b"Missing gateway name")


def test_a_slash_after_the_kind_begins_an_empty_name():
    caller = FakeCaller()
    caller.answers["ConfigEntry.Get"] = Reply(None, 7)
    caller.answers["ConfigEntry.Delete"] = True
    app = make_http_app(caller)
    missing = ask(app, "GET /v1/config/service-defaults/")
    assert missing.status == 404
    assert missing.body == b'Config entry not found for "service-defaults" / ""'
    assert ask(app, "DELETE /v1/config/service-defaults/").body == b"{}"
    assert ask(app, "DELETE /v1/config/service-defaults").status == 404
