"""Health states, failure causes, check ages, recent changes and the network map."""

from __future__ import annotations

import math
import random

from pyconsul.types.coordinates import Coord, estimate_rtt
from pyconsul.types.messages import Row
from pyconsul.types.records import CheckServiceNode, HealthCheck, Node, NodeService
from pyconsul.types.timeline.records import Change, Changes
from pyconsul.ui.models.check_ages import CheckAges
from pyconsul.ui.models.failure_causes import causes
from pyconsul.ui.models.health import services, upstreams_by_service
from pyconsul.ui.models.network_map import build_network_map
from pyconsul.ui.models.recent_changes import fold_changes


def check(node: str, name: str, status: str, service: str = "") -> HealthCheck:
    return HealthCheck(
        node=node,
        check_id=name,
        name=name,
        status=status,
        service_id=service,
        service_name=service.partition("-")[0],
    )


def row(node: str, service: NodeService, *checks: HealthCheck) -> Row:
    return Row(
        CheckServiceNode(node=Node(node=node), service=service, checks=[*checks])
    )


def sidecar(of: str, name: str, *upstreams: str) -> NodeService:
    proxy = {
        "DestinationServiceID": of,
        "DestinationServiceName": name,
        "Upstreams": [{"DestinationName": one} for one in upstreams],
    }
    return NodeService(kind="connect-proxy", id=f"{of}-p", service="p", proxy=proxy)


def test_an_instance_is_as_well_as_its_sidecar() -> None:
    dead = check("a", "p", "critical", "web-1-p")
    web = NodeService(id="web-1", service="web")
    rows = [
        row("a", web, check("a", "c", "passing", "web-1")),
        row("b", web, check("b", "c", "passing", "web-1")),
        row("a", sidecar("web-1", "web", "db"), dead),
        row("a", sidecar("gone", "gone")),
    ]
    found = services(rows)
    assert {name: one.states for name, one in found.items()} == {
        "web": ["critical", "passing"],
        "p": ["unknown"],
    }
    assert upstreams_by_service(found) == {"web": ["db"]}
    (cause,) = causes([dead], found)
    assert (cause.service, cause.where, cause.touches) == ("web", "on a", ("web",))


def test_a_proxy_of_another_service_does_not_affect_the_instance_it_names() -> None:
    web = row("a", NodeService(id="web-1", service="web"))
    own = row("a", sidecar("web-1", "web"), check("a", "o", "passing", "web-1-p"))
    foreign = row("a", sidecar("web-1", "db"), check("a", "f", "critical", "db-p"))
    for rows in ([web, own, foreign], [foreign, own, web]):
        states = {name: one.states for name, one in services(rows).items()}
        assert states == {"web": ["passing"], "p": ["critical"]}


def test_one_full_disk_is_one_cause_and_a_dead_node_has_no_others() -> None:
    names = ("db", "vault")
    rows = [row("n", NodeService(id=f"{n}-1", service=n)) for n in names]
    disk = check("n", "disk", "warning")
    (cause,) = causes([disk], services(rows))
    assert (cause.what, cause.touches) == ("n", ["db", "vault"])
    serf = check("n", "serfHealth", "critical")
    failing = [disk, serf, check("n", "c", "critical", "db-1")]
    assert [one.checks for one in causes(failing, services(rows))] == [(serf,)]
    many = [check(f"n{at}", "c", "critical", f"web-{at}") for at in range(40)]
    (cause,) = causes(many, {})
    assert (cause.what, cause.where) == ("web", "40 instances")


def test_ages() -> None:
    one, other = check("a", "x", "critical"), check("b", "x", "critical")
    known = CheckAges(Changes(started=5, since={"a/x": 7, "b/x": 9}))
    assert (known.changed([one, other]), known.lasts([one, other], "critical")) == (
        9,
        7,
    )
    assert known.lasts([one, check("c", "x", "critical")], "critical") == 0
    assert "&gt;" in known.show(0)
    assert CheckAges(None).show(0) == ""


def test_a_bulk_write_is_one_line_that_counts_each_key_once() -> None:
    keys = [
        Change(at=100 - n, kind="key", state="written", name=f"k{n % 9}")
        for n in range(12)
    ]
    lines = fold_changes([*keys, Change(kind="check")])
    assert [line.count for line in lines] == [9, 1]


def status_change(at_s: int, check_id: str, node: str = "a") -> Change:
    return Change(at=at_s * 10**9, kind="check", name="w", node=node, check_id=check_id)


def test_a_flapping_check_is_one_line_even_between_other_changes() -> None:
    lines = fold_changes(
        [
            status_change(9000, "flaps"),
            status_change(8990, "recovers"),
            status_change(8980, "flaps"),
            status_change(8970, "flaps", node="b"),
            status_change(8960, "recovers"),
            status_change(8950, "flaps"),
            status_change(100, "flaps"),
        ]
    )
    assert [(line.change.at // 10**9, line.count) for line in lines] == [
        (9000, 3),
        (8990, 1),
        (8970, 1),
        (8960, 1),
        (100, 1),
    ]
    assert lines[0].first_at == 8950 * 10**9
    assert lines[0].is_flapping(9100)
    assert not lines[0].is_flapping(9700)


def test_the_map_keeps_distances_and_names_groups() -> None:
    places = {
        f"{zone}{n}": Coord(vec=[0, x + n * 1e-5, 0, y, 0, 0, 0, 0], height=1e-5)
        for zone, (x, y) in {"a": (0, 0), "b": (0.003, 0), "c": (0, 0.004)}.items()
        for n in range(3)
    }
    states = dict.fromkeys(places, "passing") | {"c0": "critical"}
    found = build_network_map(
        places, states, {name: {"zone": name[0]} for name in places}, "a0"
    )
    assert found is not None
    dots = {dot.name: (dot.x, dot.y) for dot in found.dots}
    assert dots["a0"] == (found.x, found.y)
    pixels = found.rings[0] / found.step
    for name in ("b0", "c0"):
        real = estimate_rtt(places["a0"], places[name])
        assert math.isclose(math.dist(dots["a0"], dots[name]), real * pixels, abs_tol=4)
    assert found.dots[-1].name == "c0"  # drawn last, so that nothing hides it
    assert [label.name for label in found.labels] == ["a", "b", "c"]
    assert build_network_map({"a": places["a0"]}, states, {}) is None


def test_the_rings_show_the_estimated_rtt_of_every_node() -> None:
    draw = random.Random(1).uniform
    places = {
        str(n): Coord(
            vec=[draw(0, 1e-3) for _ in range(8)],
            height=draw(0, 2e-3),
            adjustment=draw(-2e-4, 2e-4),
        )
        for n in range(30)
    }
    found = build_network_map(places, dict.fromkeys(places, "passing"), {}, "0")
    assert len(found.dots) == 30
    for dot in found.dots:
        rings = math.dist((dot.x, dot.y), (found.x, found.y)) / found.rings[0]
        rtt = estimate_rtt(places["0"], places[dot.name]) if dot.name != "0" else 0
        assert math.isclose(rings * found.step, rtt, rel_tol=0.03)
