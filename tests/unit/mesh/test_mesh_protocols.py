"""The quick answer about a chain's protocol, beside the chain itself."""

from __future__ import annotations

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from scale import scaled

from pyconsul.mesh.chain import ChainError, CompileRequest, compile_chain
from pyconsul.mesh.protocols import Protocols
from pyconsul.types.config_entries import ConfigEntry

NAMES = "abcd"
names = st.sampled_from(["", *NAMES])
subsets = st.sampled_from(["", "", "one", "two"])
to = st.fixed_dictionaries({"Service": names, "ServiceSubset": subsets})
defaults = st.fixed_dictionaries(
    {
        "Protocol": st.sampled_from(["", "http", "http", "tcp", "grpc"]),
        "ExternalSNI": st.sampled_from(["", "", "", "x.example"]),
    }
)
resolver = st.fixed_dictionaries(
    {
        "DefaultSubset": subsets,
        "Subsets": st.sampled_from([{}, {"one": {}}, {"one": {}, "two": {}}]),
        "Redirect": st.none() | to,
        "Failover": st.dictionaries(st.sampled_from(["*", "one"]), to, max_size=1),
    }
)
share = to.map(lambda one: {**one, "Weight": 50.0})
splitter = st.fixed_dictionaries({"Splits": st.lists(share, max_size=2)})
route = to.map(lambda one: {"Destination": one})
router = st.fixed_dictionaries({"Routes": st.lists(route, max_size=2)})
KIND = {
    "service-defaults": defaults,
    "service-resolver": resolver,
    "service-splitter": splitter,
    "service-router": router,
}
worlds = st.fixed_dictionaries(
    {(kind, name): st.none() | made for kind, made in KIND.items() for name in NAMES}
)


def finder(entries):
    def find(kind, name):
        fields = entries.get((kind.KIND, name))
        return fields and kind.of(ConfigEntry(kind=kind.KIND, name=name, fields=fields))

    return find


def chain_speaks(find: Any, name: str) -> str | None:
    """Return what a chain speaks, ``None`` if there can be none."""
    try:
        question = CompileRequest(service=name, datacenter="dc1")
        return compile_chain(find, question).compiled.protocol
    except ChainError:
        return None


@settings(max_examples=scaled(100, 400, quick=25))
@given(worlds)
def test_a_quick_answer_is_that_of_the_chain(world: dict[Any, Any]) -> None:
    find = finder(world)
    quick = Protocols(find)
    for name in NAMES:
        if said := quick.of(name):
            assert said == chain_speaks(find, name)


def test_what_is_usual_has_a_quick_answer() -> None:
    http = {"Protocol": "http"}
    routes = [{"Destination": {"Service": "b"}}]
    entries = {("service-defaults", name): http for name in NAMES}
    entries["service-router", "a"] = {"Routes": routes}
    quick = Protocols(finder(entries))
    assert [quick.of(name) for name in "abx"] == ["http", "http", "tcp"]
