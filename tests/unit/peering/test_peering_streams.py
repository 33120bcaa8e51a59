"""The leader's streams: what is sent, what a peer cannot do, and how failures show."""

import asyncio
import base64
import dataclasses
import gc
import json
import random
import time
import tracemalloc
from pathlib import Path

import pytest
from endpoints_fakes import run
from msgspec.structs import replace
from peering_world import Network, Site, connect, peered, until
from scale import sampled, scaled

from pyconsul.agent.metrics.peering_gauges import report_peerings
from pyconsul.agent.metrics.registry import Metrics
from pyconsul.endpoints.peering.exports import local_trust_bundle
from pyconsul.endpoints.peering.import_budget import ImportBudget
from pyconsul.endpoints.peering.peer import stream_secrets
from pyconsul.endpoints.peering.stream import Stream
from pyconsul.lib import protobuf
from pyconsul.lib.grpc import Status, framed
from pyconsul.lib.protobuf_structs import encode_struct
from pyconsul.lib.timeslice import run_to_end
from pyconsul.mesh.virtual_range import DEFAULT_RANGE
from pyconsul.peering import core, sizes
from pyconsul.peering.instances import decode_service, encode_instance
from pyconsul.peering.messages import STREAM_PATH, Open, ResourceType, StreamError
from pyconsul.peering.tokens import decode_token
from pyconsul.state import commands
from pyconsul.state.tables.peerings import TRUST_BUNDLES
from pyconsul.types.catalog_keys import LOCAL, Scope
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import RegisterRequest, ServiceSpecificRequest
from pyconsul.types.peering.calls import EstablishRequest, PeeringDeleteRequest
from pyconsul.types.peering.records import UNHEALTHY_AFTER_S, PeeringState, PeerMeta
from pyconsul.types.records import (
    CheckServiceNode,
    HealthCheck,
    Node,
    NodeService,
    ServiceAddress,
)

CAPTURED = Path(__file__).parents[2] / "data" / "consul-1.20" / "peering-stream.json"
SERVICE = ResourceType.SERVICE


def instance(name="web", node="n1", peer_meta=None, status="passing", **fields):
    service = NodeService(**{"id": name, "service": name} | fields)
    checks = [HealthCheck(status=status)]
    record = CheckServiceNode(node=Node(node=node), service=service, checks=checks)
    return encode_instance(record, peer_meta)


async def take_over(west, network, secret=None):
    """Open a stream as ``west`` would, on which a test can send anything."""
    west.server.stop()
    peering, stream = west.peering("east"), Stream()
    stream.link = await network.dial("", peering, STREAM_PATH, stream)
    secret = secret or stream_secrets(west.server, peering.id).active
    stream.session.dial(Open(peer_id=peering.peer_id, secret=secret), 0)
    stream.link.send_framed(stream.session.data_to_send())
    await asyncio.sleep(1)
    return stream


async def send(stream, *resources, raw=b""):
    for resource in resources:
        stream.session.send_resource(*resource)
    stream.link.send_framed(raw + stream.session.data_to_send())
    await until(lambda: not stream.link.queue)
    await asyncio.sleep(1)


def test_the_stream_of_two_consul_servers_is_understood():
    session, statuses = core.Session(0), []
    session.dial(Open(), 0)
    for message in json.loads(CAPTURED.read_text()):
        session.feed(framed(base64.b64decode(message)))
        event = session.next_event(0)
        assert not isinstance(event, core.Rejected | core.Nacked | None)
        if isinstance(event, core.Resource) and event.type == SERVICE:
            work = decode_service(event.id, event.body, "east", pytest.fail)
            for record in run_to_end(work):
                statuses += [(record.service.kind, c.status) for c in record.checks]
    assert {("", "passing"), ("connect-proxy", "passing")} <= set(statuses)


PROXY = {"DestinationServiceName": "db"}
BAD_SERVICES = {
    "service name is invalid": ("*", instance("*")),
    "invalid service name": ("web", instance("db")),
    "invalid node name": ("web", instance(node="a\nb")),
    "invalid address": ("web", instance(address="a\nb")),
    "invalid service ID": ("web", instance(id="a\x1b")),
    "invalid kind": ("web", instance(kind="mesh-gateway")),
    "invalid kind or proxy": (
        "web",
        instance(kind="connect-proxy", proxy=PROXY, peer_meta=PeerMeta()),
    ),
    "exceeds 131072": ("web", instance(tags=["x" * 200_000])),
    "too many fields": ("web", instance(tags=["x"] * 5000)),
    "not valid UTF-8": ("web", instance(tags=["\udcff"])),
    "reserved": ("web", instance(meta={"consul-x": "1"})),
    "truncated": ("web", instance()[:-1]),
}


@pytest.mark.parametrize("reason", BAD_SERVICES)
def test_a_bad_service_is_rejected_and_the_others_are_imported(reason, caplog):
    async def main():
        east, west, network = await peered()
        east.register("good", port=1)
        stream = await take_over(west, network)
        good = SERVICE, "good", instance("good", port=2)
        await send(stream, (SERVICE, *BAD_SERVICES[reason]), good)
        assert east.instances("west") == {("good", "n1", "good", 2, "passing")}
        assert east.instances() == {("good", "n1", "good", 1, "passing")}
        [rejected] = east.peering("west").stream_status.rejected
        assert reason in rejected
        assert reason in caplog.text
        assert east.peering("west").state == PeeringState.ACTIVE

    run(main)


BAD_INSTANCES = {
    reason: body
    for reason, (name, body) in BAD_SERVICES.items()
    if name == "web" and reason != "truncated"
} | {"listed twice": instance(node="n2")}


@pytest.mark.parametrize("reason", BAD_INSTANCES)
def test_a_bad_instance_does_not_freeze_its_service(reason):
    async def main():
        east, west, network = await peered()
        stream = await take_over(west, network)
        await send(stream, (SERVICE, "web", instance(node="n2") + instance(node="n3")))
        failed = instance(node="n2", status="critical")
        await send(stream, (SERVICE, "web", failed + BAD_INSTANCES[reason]))
        assert east.instances("west") == {("web", "n2", "web", 0, "critical")}
        [rejected] = east.peering("west").stream_status.rejected
        assert rejected.startswith("import of 'web': skipped 1 instance: ")
        assert reason in rejected
        await send(stream, (SERVICE, "web", failed))
        assert east.peering("west").stream_status.rejected is None

    run(main)


@pytest.mark.parametrize("seed", range(scaled(1, 2)))
def test_whatever_a_catalog_accepts_is_imported(seed):
    rng = random.Random(seed)

    def text():
        parts = [*" \t/*:;[]%é\u00a0\u200b", "A", "b", "10.1.0.2", "x" * 300]
        return "".join(rng.choices(parts, k=rng.randint(1, 4)))

    async def main():
        east, west, _ = await peered()
        for name in ("web", "a/b c", "n" * 300):
            for _ in range(20):
                port = rng.choice([0, 80, 70000, -1, 1 << 40])
                tagged = {"wan": ServiceAddress(address=text(), port=port)}
                fields = {"address": text(), "port": port, "tagged_addresses": tagged}
                status = rng.choice(["passing", "critical"])
                west.register(name, text(), name + text(), status, **fields)
        west.export("east", "*")
        await until(lambda: len(east.instances("west")) == len(west.instances()))
        assert east.instances("west") == west.instances()
        assert east.peering("west").stream_status.rejected is None

    run(main)


@pytest.mark.parametrize("text", ["abc", "a!b=", "YWJj", "é", "eyJDQSI6MX0="])
def test_a_bad_token_is_called_invalid(text):
    with pytest.raises(ConsulError, match=r"peering token is invalid.*generate-token"):
        decode_token(text)


@pytest.mark.parametrize("case", ["oversized", "malformed", "unrequested"])
def test_a_bad_message_is_skipped(case):
    async def main():
        east, west, network = await peered()
        stream, size = await take_over(west, network), core.MESSAGE_BYTES_MAX + 1
        if case == "oversized":
            stream.link.deliver(framed(bytes(size))[:1000])
            await asyncio.sleep(1)
            stream.link.deliver(bytes(size + 5 - 1000))
        elif case == "malformed":
            await send(stream, raw=framed(b"\x2a\0" * 1000))
        else:
            await send(stream, (ResourceType.SERVER_ADDRESSES, "x", b"\x0a\x03a:1"))
        await send(stream, (SERVICE, "web", instance()))
        peering = east.peering("west")
        assert len(peering.stream_status.rejected) == len(east.instances("west")) == 1
        assert not peering.is_dialer

    run(main)


def counted(site):
    budget = ImportBudget(Scope("west"), sizes.IMPORT_BYTES_MAX)
    run_to_end(budget.load(site.state.catalog(Scope("west"))))
    return budget.size


@pytest.mark.parametrize("has_election", [False, True])
def test_the_imports_of_a_peer_are_limited_in_bytes(monkeypatch, has_election):
    async def main():
        east, west, network = await peered()
        stream = await take_over(west, network)
        tags = [f"tag-{number}" for number in range(100)]
        a, b, c = ((SERVICE, name, instance(name, tags=tags)) for name in "abc")
        await send(stream, a, b)
        full, check = counted(east), sizes.check_total
        monkeypatch.setattr(sizes, "check_total", lambda size, _: check(size, full))
        if has_election:
            east.log.lead(False)
            await asyncio.sleep(1)
            east.log.lead(True)
            await asyncio.sleep(1)
            stream = await take_over(west, network)
        # The new instance does not fit, which must not hide the old one's failure.
        grown = instance("a", tags=tags, status="critical") + instance("a", "n2")
        await send(stream, c, (SERVICE, "a", grown))
        assert len(east.instances("west")) == 2
        statuses = {row[0]: row[-1] for row in east.instances("west")}
        assert statuses == {"a": "critical", "b": "passing"}
        await send(stream, (SERVICE, "a", b""), c)
        assert {row[0] for row in east.instances("west")} == {"b", "c"}

    run(main)


@pytest.mark.parametrize(("limit", "imported"), [(6_000, 0), (60_000, 1)])
def test_a_setting_replaces_the_import_limit(monkeypatch, limit, imported):
    async def main():
        east, west, network = await peered()
        stream = await take_over(west, network)
        tags = [f"tag-{number}" for number in range(100)]
        await send(stream, (SERVICE, "a", instance("a", tags=tags)))
        assert len(east.instances("west")) == imported
        rejected = str(east.peering("west").stream_status.rejected)
        assert ("raise limits.peering_import_bytes" in rejected) == (not imported)

    def start(site, **options):
        original(site, **options, peering_import_bytes=limit)

    original = Site.__init__
    monkeypatch.setattr(Site, "__init__", start)
    run(main)


WORDS = [f"w{number}" for number in range(20)]
SHAPES = {
    "small": {},
    "short tags": {"tags": WORDS},
    "wide tags": {"tags": ["x" * 2000 + "\N{GRINNING FACE}"]},
    "metadata": {"meta": dict.fromkeys(WORDS, "on")},
    "addresses": {
        "tagged_addresses": dict.fromkeys(WORDS, ServiceAddress(address="ab"))
    },
}


@pytest.mark.parametrize("is_spread", [False, True])
@pytest.mark.parametrize("shape", sampled(SHAPES, 0, -1))
def test_imports_are_charged_at_least_the_memory_that_they_use(shape, is_spread):
    async def main():
        east, west, network = await peered()
        stream = await take_over(west, network)
        await send(stream, (SERVICE, "first", instance("first", **SHAPES[shape])))
        names = [f"s{number}" for number in range(100)]
        if is_spread:
            sent = [(SERVICE, n, instance(n, n, **SHAPES[shape])) for n in names]
        else:
            body = b"".join(instance(id=name, **SHAPES[shape]) for name in names)
            sent = [(SERVICE, "web", body)]
        tracemalloc.start()
        try:
            await send(stream, *sent)
            gc.collect()
            used = tracemalloc.get_traced_memory()[0]
        finally:
            tracemalloc.stop()
        assert len(east.instances("west")) == 101
        assert used < counted(east) < 3 * used

    run(main)


@pytest.mark.parametrize("owner", ["this cluster", 'the peer "north"'])
def test_a_peer_cannot_claim_another_trust_domain(owner):
    async def main():
        east, west, network = await peered()
        north = await Site.start()
        await connect(east, north, network, ("north", "east"))
        victim = east if owner == "this cluster" else north
        domain = local_trust_bundle(victim.state).value.trust_domain
        forged = replace(
            local_trust_bundle(west.state).value, trust_domain=domain.upper()
        )
        before = east.state.table(TRUST_BUNDLES).all()
        stream = await take_over(west, network)
        await send(stream, (ResourceType.TRUST_BUNDLE, "roots", encode_struct(forged)))
        assert east.state.table(TRUST_BUNDLES).all() == before
        assert owner in east.peering("west").stream_status.rejected[0]

    run(main)


def test_clusters_with_one_cluster_id_share_services_but_no_trust():
    async def main():
        same = {"cluster_id": "11111111-2222-3333-4444-555555555555"}
        east, west = await Site.start(**same), await Site.start("dc2", **same)
        west.server.peering.dial = Network(east).dial
        args = EstablishRequest(
            peer_name="east", peering_token=await east.token("west")
        )
        await west.ask("Peering.Establish", args)
        east.register("web")
        east.export("west", "web")
        await until(lambda: west.instances("east"))
        await asyncio.sleep(5)
        for site, peer in ((east, "west"), (west, "east")):
            assert "is that of this cluster" in str(site.peering(peer).stream_status)
            assert not site.state.table(TRUST_BUNDLES).all()

    run(main)


def test_a_wrong_secret_gets_nothing():
    async def main():
        _, west, network = await peered()
        stream = await take_over(west, network, "guess")
        assert stream.session.buffered_bytes == 0
        with pytest.raises(StreamError) as raised:
            await stream.read_open()
        assert raised.value.status == Status.PERMISSION_DENIED

    run(main)


def test_a_new_stream_replaces_one_whose_end_was_not_noticed():
    async def main():
        east, west, network = await peered()
        network.pipes[-2].on_end = lambda *_: None
        network.pipes[-1].is_dead = True
        stream = await take_over(west, network)
        await send(stream, (SERVICE, "web", instance()))
        assert east.instances("west")
        assert east.peering("west").state == PeeringState.ACTIVE

    run(main)


def test_only_one_of_two_successors_replaces_a_dead_dialer(caplog):
    async def main():
        _, west, network = await peered()
        network.pipes[-2].on_end = lambda *_: None
        network.pipes[-1].is_dead = True
        first, *others = [await take_over(west, network) for _ in range(3)]
        await asyncio.sleep(3)
        assert first.session.buffered_bytes
        for stream in others:
            with pytest.raises(StreamError, match="another cluster is connected"):
                await stream.read_open()

    run(main)
    assert caplog.text.count("rejected a second stream") == 1


def test_a_new_token_replaces_a_dialer_that_is_still_connected():
    async def main():
        east, _, _ = await peered()
        successor = await Site.start("dc2")
        successor.register("web")
        successor.export("east", "web")
        await connect(east, successor, Network(east))
        await until(lambda: east.instances("west"), seconds=2)

    run(main)


def test_a_silent_link_shows_its_cause_and_age_and_keeps_the_data():
    async def main():
        east, west, network = await peered()
        east.register("web")
        east.export("west", "web")
        await until(lambda: west.instances("east"))
        network.silence(True)
        for port in range(1000):
            east.register("web", port=port)
            await asyncio.sleep(0.01)
        assert len(network.pipes[-1].queue) == 1  # Only the newest version waits.
        await asyncio.sleep(core.HEARTBEAT_TIMEOUT_S)
        accepted, dialed = east.peering("west"), west.peering("east")
        assert accepted.state == dialed.state == PeeringState.FAILING
        assert accepted.stream_status.last_error == "heartbeat timeout"
        assert dialed.stream_status.last_error == "127.0.0.1:8503: connection refused"
        assert dialed.stream_status.stale_since >= dialed.stream_status.last_receive
        assert west.instances("east")
        network.silence(False)
        await until(lambda: west.instances("east") == east.instances())
        assert not west.peering("east").stream_status.last_error

    run(main)


def test_a_change_is_encoded_once_for_all_peers():
    async def main():
        east, names = await Site.start(), ("p1", "p2", "p3")
        peers = [await Site.start() for _ in names]
        for name, peer in zip(names, peers, strict=True):
            await connect(east, peer, Network(east), (name, "east"))
        for node in ("n1", "n2"):
            east.register("web", node)
        east.export(" ".join(names), "web")
        for status, encoded in (("passing", 2), ("critical", 3)):
            east.register("web", status=status)
            await until(
                lambda: all(p.instances("east") == east.instances() for p in peers)
            )
            assert east.server.peering.feeds.encoded_instances == encoded

    run(main)


def test_a_reconnect_writes_nothing_and_a_deletion_leaves_nothing():
    async def main():
        east, west, network = await peered()
        east.register("web", tags=["a"], meta={"k": "v"})
        east.export("west", "*")
        await until(lambda: west.instances("east"))
        written = len(west.log.commands)
        network.cut()
        await asyncio.sleep(5)
        assert west.peering("east").state == PeeringState.ACTIVE
        assert len(west.log.commands) == written
        await west.ask("Peering.Delete", PeeringDeleteRequest(name="east"))
        await until(lambda: east.peering("west").state == PeeringState.TERMINATED)
        await asyncio.sleep(1)
        assert west.peering("east") is None
        assert not west.state.importing_scopes()
        assert not east.state.table(TRUST_BUNDLES).all()
        assert not east.state.watch.services.waiting
        assert network.budget.size == 0
        await connect(east, west, network)
        await until(lambda: west.instances("east"))

    run(main)


def test_an_imported_mesh_service_has_its_own_virtual_ip_until_it_is_removed():
    async def main():
        east, west, _ = await peered()
        west.server.leader_routines.append(west.server.virtual_ips)
        west.server.virtual_ips.start()
        for site in (east, west):
            site.register("web", connect={"Native": True})
        claimed = {"consul-virtual": ServiceAddress(address="240.0.0.9", port=1)}
        east.register("gate", kind="mesh-gateway", port=1, tagged_addresses=claimed)
        east.export("west", "web")

        def address(scope):
            row = west.state.virtual_ips.find(scope.service_key("web"))
            return row and DEFAULT_RANGE.address(row.offset)

        await until(lambda: address(Scope("east")) and address(LOCAL))
        local, imported = address(LOCAL), address(Scope("east"))
        assert len({local, imported, "240.0.0.9"}) == 3
        query = ServiceSpecificRequest(
            service_name="web", connect=True, peer_name="east"
        )
        [row] = (await west.ask("Health.ServiceNodes", query)).value
        assert row.record.service.tagged_addresses["consul-virtual"].address == imported
        west.state.restore(list(west.state.snapshot().chunks()))
        assert (address(LOCAL), address(Scope("east"))) == (local, imported)
        east.export("west", "other")
        await until(lambda: not address(Scope("east")))
        assert address(LOCAL) == local

    run(main)


def test_exports_that_have_no_effect_are_logged(caplog):
    async def main():
        east, _, _ = await peered()
        east.register("web", connect={"Native": True})
        east.export("west", "consul", "web")
        await until(lambda: "no mesh gateway is registered" in caplog.text)
        assert 'the service "consul" is listed, but is never exported' in caplog.text

    run(main)


def test_a_token_has_the_wan_address_and_a_loopback_port_is_logged(caplog):
    async def main():
        east = await Site.start()
        request = RegisterRequest(
            node="n1",
            address="127.0.0.1",
            tagged_addresses={"wan": "127.0.0.7"},
            service=NodeService(
                id="consul", service="consul", meta={"grpc_tls_port": "8504"}
            ),
            check=HealthCheck(check_id="serfHealth", status="passing"),
        )
        east.apply(commands.encode_register(request))
        token = decode_token(await east.token("west"))
        assert token.server_addresses == ["127.0.0.7:8504"]
        assert "only on loopback" not in caplog.text
        options = dataclasses.replace(east.server.options, grpc_tls_is_local=True)
        east.server.options = options
        await east.token("west")
        assert "only on loopback" in caplog.text

    run(main)


def test_the_gauges_follow_the_stream(monkeypatch):
    def gauges(site, name):
        metrics = Metrics(prefix="")
        report_peerings(metrics, [site.peering(name)])
        return {
            metric.removeprefix("peering."): value
            for (metric, labels), value in metrics.snapshot(0).gauges
            if ("peer_name", name) in labels
        }

    async def main():
        east, west, network = await peered()
        await east.token("pending")
        assert gauges(east, "pending") == {}
        east.register("web")
        east.export("west", "web")
        await until(lambda: west.instances("east"))
        assert gauges(east, "west") == {
            "healthy": 1,
            "data_age_seconds": 0,
            "exported_services": 1,
            "imported_services": 0,
            "rejected_resources": 0,
        }
        assert gauges(west, "east")["imported_services"] == 1
        await send(await take_over(west, network), (SERVICE, "db", instance("other")))
        assert gauges(east, "west")["rejected_resources"] == 1

        network.cut()
        await until(lambda: east.peering("west").state == PeeringState.FAILING)
        ended = east.peering("west").stream_status.stale_since
        for age_s, healthy in ((UNHEALTHY_AFTER_S - 1, 1), (UNHEALTHY_AFTER_S, 0)):
            monkeypatch.setattr(time, "time_ns", lambda s=age_s: ended + s * 10**9)
            shown = gauges(east, "west")
            assert (shown["healthy"], shown["data_age_seconds"]) == (healthy, age_s)

    run(main)


def test_a_socket_path_is_imported_except_for_a_proxy():
    def imported(name, body):
        [found] = run_to_end(decode_service(name, body, "west", pytest.fail))
        return found.service.socket_path

    assert imported("web", instance(socket_path="/run/web")) == "/run/web"
    name, proxy = "web-sidecar-proxy", {"DestinationServiceName": "web"}
    sent = instance(name, peer_meta=PeerMeta(), kind="connect-proxy", proxy=proxy)
    [(_, fields)] = protobuf.each_field(sent)
    parts = dict(protobuf.each_field(fields))
    service = parts[2] + protobuf.text(17, "/run/admin")
    body = protobuf.message(1, parts[1]) + protobuf.message(2, service)
    assert imported(name, protobuf.message(1, body)) == ""
