"""The talk with one Envoy: what it hears, and in which order."""

from __future__ import annotations

from pyconsul.mesh.envoy.builder import CLUSTER, ENDPOINTS, LISTENER, ROUTES, Resource
from pyconsul.mesh.envoy.delta import DeltaStream, Request, Response

SHORT = {CLUSTER: "C", ENDPOINTS: "E", LISTENER: "L", ROUTES: "R"}


def world(**versions: str) -> dict[str, dict[str, Resource]]:
    """Return resources: ``C_api="1"`` is the cluster ``api`` in version 1."""
    found: dict[str, dict[str, Resource]] = {kind: {} for kind in SHORT}
    kinds = {short: kind for kind, short in SHORT.items()}
    for name, version in versions.items():
        short, _, name = name.partition("_")
        is_eds = short == "C" and f"E_{name}" in versions
        needs = frozenset([name] if is_eds else [])
        found[kinds[short]][name] = Resource(kinds[short], name, version, b"", needs)
    return found


def said(told: list[Response]) -> str:
    words: list[str] = []
    for one in told:
        words += [f"{SHORT[one.kind]}+{x.name}{x.version}" for x in one.resources]
        words += [f"{SHORT[one.kind]}-{name}" for name in one.removed]
    return " ".join(words)


def subscribed(**versions: str) -> DeltaStream:
    stream = DeltaStream()
    stream.update(world(**versions), is_complete=True)
    for kind in (CLUSTER, LISTENER):
        stream.handle_request(Request(kind))
    stream.handle_request(Request(ENDPOINTS, ["api"]))
    return stream


def test_instances_come_at_once_though_clusters_are_not_acknowledged() -> None:
    stream = DeltaStream()
    assert said(stream.handle_request(Request(CLUSTER))) == ""
    here = world(C_api="1", E_api="1", L_in="1")
    assert said(stream.update(here, is_complete=True)) == "C+api1"
    assert said(stream.handle_request(Request(ENDPOINTS, ["api"]))) == "E+api1"
    assert said(stream.handle_request(Request(LISTENER))) == "L+in1"
    assert said(stream.handle_request(Request(CLUSTER))) == ""  # an acknowledgement


def test_only_news_is_told_and_a_changed_cluster_needs_its_instances_again() -> None:
    stream = subscribed(C_api="1", E_api="1", L_in="1")
    assert said(
        stream.update(world(C_api="1", E_api="2", L_in="1"), is_complete=True)
    ) == ("E+api2")
    assert said(
        stream.update(world(C_api="2", E_api="2", L_in="2"), is_complete=True)
    ) == ("C+api2 E+api2 L+in2")


def test_what_is_gone_goes_after_what_refers_to_it_and_only_when_all_is_known() -> None:
    stream = subscribed(C_api="1", E_api="1", L_out="1")
    assert said(stream.update(world(L_in="1"), is_complete=False)) == "L+in1"
    gone = said(stream.update(world(L_in="1"), is_complete=True))
    assert gone == "L-out C-api E-api"


def test_who_comes_back_is_not_told_what_it_has() -> None:
    stream = DeltaStream()
    stream.update(world(C_api="1", C_db="2", E_api="1"), is_complete=True)
    again = Request(CLUSTER, known={"api": "1", "db": "1", "old": "1"})
    assert said(stream.handle_request(again)) == "C+db2 C-old"
    assert (
        said(stream.handle_request(Request(ENDPOINTS, ["api"], known={"api": "1"})))
        == ""
    )
    assert said(stream.handle_request(Request(ENDPOINTS, (), ["api"]))) == ""
    assert said(stream.handle_request(Request(ENDPOINTS, ["api"]))) == "E+api1"


def test_routes_are_sent_by_name_and_it_is_said_that_there_are_none() -> None:
    stream = subscribed(R_api="1", R_db="1")
    assert (
        said(stream.handle_request(Request(ROUTES, ["api", "nobody"])))
        == "R+api1 R-nobody"
    )
    assert said(stream.update(world(R_nobody="1", R_api="1"), is_complete=True)) == (
        "R+nobody1"
    )


def test_what_was_refused_together_is_told_again_one_by_one() -> None:
    stream = DeltaStream()
    stream.update(world(C_bad="1", C_good="1"), is_complete=True)
    (first,) = stream.handle_request(Request(CLUSTER))
    assert said([first]) == "C+bad1 C+good1"
    again = stream.handle_request(Request(CLUSTER, nonce=first.nonce, is_nack=True))
    assert [said([one]) for one in again] == ["C+bad1", "C+good1"]
    for one in again:  # who is refused alone stays away
        assert (
            stream.handle_request(Request(CLUSTER, nonce=one.nonce, is_nack=True)) == []
        )
    (news,) = stream.update(world(C_bad="2", C_good="2"), is_complete=True)
    assert stream.handle_request(Request(CLUSTER, nonce=news.nonce)) == []


def test_a_wildcard_can_be_combined_with_names_and_be_unsubscribed() -> None:
    stream = DeltaStream()
    stream.update(world(C_a="1", C_b="1"), is_complete=True)
    assert said(stream.handle_request(Request(CLUSTER, ["*", "a"]))) == "C+a1 C+b1"
    assert said(stream.handle_request(Request(CLUSTER, (), ["*"]))) == ""
    assert said(stream.update(world(C_a="2", C_b="2"), is_complete=True)) == "C+a2"


def test_a_cluster_that_changed_between_connections_gets_its_endpoints() -> None:
    stream = DeltaStream()
    stream.update(world(C_api="2", E_api="1"), is_complete=True)
    assert said(stream.handle_request(Request(CLUSTER, known={"api": "1"}))) == "C+api2"
    request = Request(ENDPOINTS, ["api"], known={"api": "1"})
    assert said(stream.handle_request(request)) == "E+api1"


def kinds_of(responses):
    return "".join(SHORT[response.kind] for response in responses)


def test_an_empty_first_response_is_sent_once_and_only_after_the_data_has_loaded():
    stream = DeltaStream()
    assert stream.handle_request(Request(CLUSTER)) == []
    assert stream.update(world(), is_complete=False) == []
    (first,) = stream.update(world(), is_complete=True)
    assert first[:3] == (CLUSTER, [], [])
    assert stream.handle_request(Request(CLUSTER, nonce=first.nonce)) == []
    assert kinds_of(stream.handle_request(Request(LISTENER))) == "L"
    assert stream.update(world(), is_complete=True) == []


def test_no_empty_response_replaces_a_listener_that_waits_for_its_cluster():
    resources = world(C_api="1", E_api="1")
    resources[LISTENER]["out"] = Resource(LISTENER, "out", "1", b"", frozenset(["api"]))
    stream = DeltaStream()
    stream.update(resources, is_complete=True)
    assert kinds_of(stream.handle_request(Request(CLUSTER))) == "C"
    assert stream.handle_request(Request(LISTENER)) == []
    assert said(stream.handle_request(Request(ENDPOINTS, ["api"]))) == "E+api1 L+out1"


def test_the_first_responses_after_a_reconnect_remove_nothing():
    stream = DeltaStream()
    stream.update(world(), is_complete=False)
    for kind in SHORT:
        names = ["a"] if kind in (ENDPOINTS, ROUTES) else []
        assert stream.handle_request(Request(kind, names, known={"a": "1"})) == []
    same = world(C_a="1", E_a="1", L_a="1", R_a="1")
    responses = stream.update(same, is_complete=True)
    assert (kinds_of(responses), said(responses)) == ("CELR", "")
