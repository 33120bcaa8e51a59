"""Discovery chains, compared with those that a real Consul made of the same entries."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from pyconsul.entry_kinds.base import Entry
from pyconsul.entry_kinds.registry import KINDS, decoded
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.http.routes.discovery_chain import chain_dict
from pyconsul.mesh import chain_cache
from pyconsul.mesh.chain import Chain, ChainError, CompileRequest, compile_chain
from pyconsul.mesh.chain_cache import ChainCache
from pyconsul.types.durations import parse_duration
from pyconsul_support.limits import Limit

DATA = Path(__file__).parents[2] / "data" / "mesh" / "chains.json"
CASES: dict[str, Any] = json.loads(DATA.read_text())["cases"]
Entries = dict[tuple[type[Entry], str], Entry]


def put(entries: Entries, **entry: Any) -> None:
    content = decoded(decode_entry(json.dumps(entry).encode()))
    entries[type(content), content.name] = content


def ask(entries: Entries, service: str, **more: Any) -> Chain:
    question = CompileRequest(
        service=service, datacenter="dc1", trust_domain="TD", **more
    )
    return compile_chain(lambda *key: entries.get(key), question)


def asked(entries: Entries, service: str, given: dict[str, Any]) -> Chain:
    timeout = given.get("OverrideConnectTimeout")
    return ask(
        entries,
        service,
        protocol=given.get("OverrideProtocol", ""),
        connect_timeout=parse_duration(timeout) if timeout else 0,
        mesh_gateway=given.get("OverrideMeshGateway", {}).get("Mode", ""),
    )


def http(*names: str) -> Entries:
    entries: Entries = {}
    for name in names:
        put(entries, Kind="service-defaults", Name=name, Protocol="http")
    return entries


@pytest.mark.parametrize("name", CASES)
def test_chains_are_those_of_consul(name: str):
    case, entries = CASES[name], Entries()
    for entry in case["entries"]:
        put(entries, **entry)
    for one in case["chains"]:
        found = asked(entries, one["name"], one["overrides"]).compiled
        shown = json.loads(json.dumps(chain_dict(found)))
        assert bool(shown.pop("CustomizationHash", "")) == one["customised"]
        for target in shown["Targets"].values():
            assert target.pop("ConnectTimeout")  # not there before 1.8
            assert target.pop("TransparentProxy") == {}
        assert shown.pop("AutoVirtualIPs") is shown.pop("ManualVirtualIPs") is None
        assert shown.pop("Partition") == "default"  # not there before 1.11
        kinds = ("service-router", "service-splitter", "service-resolver")
        is_routed = any((KINDS[kind], one["name"]) in entries for kind in kinds)
        assert shown.pop("Default", False) != is_routed
        assert shown == one["chain"]


def reasons(entries: Entries, names: set[str]) -> set[str]:
    found: set[str] = set()
    for name in names:
        try:
            ask(entries, name)
        except ChainError as error:
            found.add(str(error))
    return found


@pytest.mark.parametrize("name", CASES)
def test_what_consul_refuses_breaks_a_chain(name: str):
    case, entries = CASES[name], Entries()
    for entry in case["entries"]:
        put(entries, **entry)
    for entry, reason in case["refused"]:
        changed = dict(entries)
        put(changed, **entry)
        found = reasons(changed, {name for _, name in changed})
        # Of a circle Consul names any way round.
        circle = "detected circular reference"
        assert reason in found or any(
            reason.startswith(circle) and one.startswith(circle) for one in found
        )


def test_load_balancing_is_at_resolvers_and_at_the_splitter_before_them():
    entries = http("api")
    balancer = {"Policy": "maglev", "HashPolicies": [{"SourceIP": True}]}
    put(entries, Kind="service-resolver", Name="api", LoadBalancer=balancer)
    put(entries, Kind="service-splitter", Name="api", Splits=[{"Weight": 100}])
    nodes = chain_dict(ask(entries, "api").compiled)["Nodes"]
    assert [node["LoadBalancer"] for node in nodes.values()] == [balancer, balancer]


def test_gateways_stand_before_what_is_elsewhere_for_who_asks():
    entries: Entries = {}
    put(entries, Kind="proxy-defaults", Name="global", MeshGateway={"Mode": "remote"})
    for here, mode in (("dc1", "remote"), ("dc2", "")):
        question = CompileRequest(service="api", datacenter="dc2", here=here)
        chain = compile_chain(lambda *key: entries.get(key), question).compiled
        [target] = (chain.targets or {}).values()
        assert target.mesh_gateway.mode == mode


def test_the_answer_names_the_entries_that_decided():
    entries = http("api", "other")
    put(entries, Kind="service-resolver", Name="old", Redirect={"Service": "api"})
    put(entries, Kind="service-defaults", Name="old", Protocol="http")
    assert ask(entries, "old").entries == [
        "service-defaults/old",
        "service-resolver/old",
        "service-defaults/api",
    ]


def test_splitters_that_multiply_are_refused_and_long_ways_are_no_trouble():
    entries = http(*(f"s{number}" for number in range(2001)))
    for number in range(2000):
        further = {"Weight": 100, "Service": f"s{number + 1}"}
        put(entries, Kind="service-splitter", Name=f"s{number}", Splits=[further])
    nodes = ask(entries, "s0").compiled.nodes
    assert nodes is not None
    assert list(nodes) == [
        "resolver:s2000.default.dc1",
        "splitter:s0.default",
    ]

    half = {"Weight": 50}
    for number in range(40):
        two = [{**half, "Service": f"s{number + 1}"}] * 2
        put(entries, Kind="service-splitter", Name=f"s{number}", Splits=two)
    with pytest.raises(ChainError, match="more than 10000 times"):
        ask(entries, "s0")


def test_a_chain_is_kept_until_an_entry_that_it_looked_for_changes():
    entries = http("api")
    looked = []

    def find(kind, name):
        looked.append((kind.KIND, name))
        return entries.get((kind, name))

    kept = ChainCache(find)
    question = CompileRequest(service="api", datacenter="dc1")
    first = kept.get(question)
    put(entries, Kind="service-defaults", Name="db", Protocol="grpc")
    assert kept.get(question) is first
    put(entries, Kind="service-splitter", Name="api", Splits=[{"Weight": 100}])
    assert kept.get(question).compiled.start_node == "splitter:api.default"
    assert ("service-defaults", "db") not in looked


def test_what_is_kept_has_a_bound(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Limit, "known", {})
    monkeypatch.setattr(chain_cache, "CHAIN_CACHE_BYTES", Limit(6000, "test"))
    kept = ChainCache(lambda kind, name: None)
    questions = [CompileRequest(service=f"s{n}", datacenter="dc1") for n in range(9)]
    chains = [kept.get(question) for question in questions]
    assert kept.get(questions[8]) is chains[8]
    assert kept.get(questions[0]) is not chains[0]


def _lua(script: str) -> dict[str, Any]:
    return {"Name": "builtin/lua", "Arguments": {"Script": script}}


def test_a_chain_has_the_shared_extensions_and_then_those_of_its_service():
    """Observed in Consul 1.20."""
    entries = http("db")
    put(entries, Kind="proxy-defaults", Name="global", EnvoyExtensions=[_lua("all")])
    put(entries, Kind="service-defaults", Name="web", EnvoyExtensions=[_lua("own")])
    put(entries, Kind="service-resolver", Name="old", Redirect={"Service": "web"})
    for service, scripts in {"web": ["all", "own"], "old": ["all"]}.items():
        shown = chain_dict(ask(entries, service).compiled)["EnvoyExtensions"]
        assert [item["Arguments"]["Script"] for item in shown] == scripts


def test_a_function_in_restored_proxy_defaults_does_not_replace_every_service():
    entries, function = Entries(), {"Name": "builtin/aws/lambda"}
    put(entries, Kind="proxy-defaults", Name="global", EnvoyExtensions=[function])
    assert ask(entries, "web").compiled.envoy_extensions is None


def test_a_target_shows_whether_it_is_dialed_directly():
    """Observed in Consul 1.20, whose agents read this field."""

    def shown(service: str) -> dict[str, Any]:
        (target,) = chain_dict(ask(entries, service).compiled)["Targets"].values()
        return target["TransparentProxy"]

    entries, direct = Entries(), {"DialedDirectly": True}
    block = direct | {"OutboundListenerPort": 1234}
    put(entries, Kind="service-defaults", Name="web", TransparentProxy=block)
    put(entries, Kind="service-defaults", Name="bank", ExternalSNI="bank.example")
    put(entries, Kind="service-resolver", Name="old", Redirect={"Service": "web"})
    assert [*map(shown, ("web", "old", "db"))] == [direct, direct, {}]
    put(entries, Kind="proxy-defaults", Name="global", TransparentProxy=block)
    assert [*map(shown, ("db", "bank"))] == [direct, {}]
