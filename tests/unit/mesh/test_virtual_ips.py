"""The leader assigns virtual IPs, and snapshots keep them."""

import asyncio
import base64
import json
from ipaddress import ip_network
from pathlib import Path

import pytest
from endpoints_fakes import Cluster, run
from msgspec.structs import replace
from newer_snapshots import (
    instance,
    older_server,
    packed_ip,
    record,
    state_of,
    virtual_ip,
)

from pyconsul.acl.authorizer import Authorizer
from pyconsul.dns.names import NOTHING, Lookup, parse_name
from pyconsul.endpoints import catalog
from pyconsul.endpoints import virtual_ip_allocator as allocator
from pyconsul.endpoints.catalog_writes import propose_register
from pyconsul.mesh.virtual_range import VirtualRange
from pyconsul.serf.member import MemberEvent
from pyconsul.state.rules.versions import DEFAULT
from pyconsul.state.snapshot_inspect import plain, records
from pyconsul.state.store import StateStore
from pyconsul.state.tables.config_entries import encode_config_entry, entry_from_wire
from pyconsul.state.tables.virtual_ips import encode_change
from pyconsul.types.catalog_keys import service_key
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.mesh import ManualIPsRequest
from pyconsul.types.messages import (
    DeregisterRequest,
    RegisterRequest,
    ServiceSpecificRequest,
    TxnOp,
    TxnRequest,
    TxnServiceOp,
)
from pyconsul.types.records import NodeService, ServiceAddress

ALLOW_ALL = Authorizer([], default_allow=True)
DENY_ALL = Authorizer([], default_allow=False)


def proxy(name, virtual=None):
    return NodeService(
        id=f"{name}-proxy",
        service=f"{name}-proxy",
        kind="connect-proxy",
        port=21000,
        proxy={"DestinationServiceName": name},
        tagged_addresses=virtual and {"virtual": ServiceAddress(address=virtual)},
    )


def registration(service):
    return RegisterRequest(node="n", address="127.0.0.2", service=service)


class Mesh(Cluster):
    async def start(self, *restored):
        if restored:
            self.state.restore([state_of(*restored)])
        self.server.virtual_ips.start()
        await self.settle()
        return self

    async def settle(self):
        await asyncio.sleep(30)

    async def register(self, *services):
        calls = [self.ask("Catalog.Register", registration(one)) for one in services]
        await asyncio.gather(*calls)

    def address(self, name):
        return self.state.virtual_ips.read(service_key(name)).value

    def tag(self, service_id):
        tags = self.state.get_service("n", service_id).tagged_addresses or {}
        return tags["consul-virtual"].address if "consul-virtual" in tags else None

    def snapshot(self):
        return list(self.state.snapshot().chunks())

    def older_server(self, event):
        self.server.older_servers.on_members(
            MemberEvent(kind=event, members=[older_server()])
        )


def test_proxies_and_native_services_get_one_address_per_service():
    async def main():
        mesh = await Mesh().start()
        native = NodeService(service="db", connect={"Native": True})
        await mesh.register(proxy("web"), native, proxy("DB"), NodeService(service="x"))
        op = TxnServiceOp(verb="set", node="n", service=proxy("api"))
        await mesh.ask("Txn.Apply", TxnRequest(ops=[TxnOp(service=op)]))
        tags = [
            mesh.tag(one) for one in ("web-proxy", "db", "DB-proxy", "api-proxy", "x")
        ]
        assert tags == ["240.0.0.1", "240.0.0.2", "240.0.0.2", "240.0.0.3", None]
        count = len(mesh.log.commands)
        await mesh.settle()
        assert len(mesh.log.commands) == count

    run(main)


def test_a_denied_caller_neither_allocates_nor_reads_an_address():
    async def main():
        mesh = await Mesh().start()
        with pytest.raises(PermissionDeniedError):
            catalog.register(mesh.server, registration(proxy("web")), DENY_ALL)
        assert mesh.log.commands == []
        request = ServiceSpecificRequest(service_name="web")
        with pytest.raises(PermissionDeniedError):
            catalog.virtual_ip(mesh.server, request, DENY_ALL)

    run(main)


def test_a_service_with_only_a_resolver_can_be_dialed():
    async def main():
        mesh = await Mesh().start()
        entry = entry_from_wire("service-resolver", {"Name": "alias"})
        await mesh.log.propose(encode_config_entry(ConfigEntryRequest(entry=entry)))
        await mesh.settle()
        assert mesh.address("alias") == "240.0.0.1"
        request = ServiceSpecificRequest(service_name="web")
        assert (await mesh.ask("Internal.IntentionUpstreams", request)).value == [
            "alias"
        ]

    run(main)


def test_a_config_entry_is_written_after_the_addresses_of_its_services():
    async def main():
        mesh = await Mesh().start()
        links = [{"Name": name} for name in ("API", "db", "*")]
        for kind, wire, op in (
            ("service-defaults", {"Name": "api"}, "upsert"),
            ("service-resolver", {"Name": "stale", "ModifyIndex": 9}, "upsert-cas"),
            ("terminating-gateway", {"Name": "gateway", "Services": links}, "upsert"),
        ):
            request = ConfigEntryRequest(op=op, entry=entry_from_wire(kind, wire))
            await mesh.ask("ConfigEntry.Apply", request)
        assert [*mesh.state.virtual_ips.by_key] == ["api", "db"]
        last = mesh.log.commands[-1]
        await mesh.settle()
        assert mesh.log.commands[-1] is last
        assert b"terminating-gateway" in last

    run(main)


def test_addresses_are_assigned_when_the_last_older_server_is_gone():
    async def main():
        mesh = Mesh()
        mesh.older_server("join")
        await mesh.start()
        await mesh.register(*(proxy(f"s{n}") for n in range(101)))
        await mesh.settle()
        assert (mesh.tag("s0-proxy"), mesh.address("s0")) == (None, "")
        stored = mesh.state.get_service("n", "s0-proxy")
        mesh.older_server("reap")
        await mesh.settle()
        assert len({mesh.address(f"s{n}") for n in range(101)} - {""}) == 101
        assert mesh.state.get_service("n", "s0-proxy") == stored
        await mesh.register(proxy("s0"))
        assert mesh.tag("s0-proxy") == mesh.address("s0")

    run(main)


def test_a_restore_assigns_addresses_without_rewriting_instances():
    async def main():
        mesh = await Mesh().start(instance("n", "db", Connect={"Native": True}))
        assert (mesh.address("db"), mesh.tag("db")) == ("240.0.0.1", None)
        assert len(mesh.log.commands) == 1

    run(main)


def test_an_address_that_a_user_chose_never_belongs_to_another_service():
    async def main():
        mesh = await Mesh().start()
        await mesh.register(proxy("api", "240.0.0.1"), proxy("web"))
        assert (mesh.address("api"), mesh.address("web")) == ("240.0.0.2", "240.0.0.3")
        await mesh.register(proxy("db", "240.0.0.3"))
        await mesh.settle()
        assert mesh.address("web") == "240.0.0.5"

    run(main)


def test_an_unused_address_is_released_after_a_day_and_is_not_reused():
    async def main():
        mesh = await Mesh().start()
        await mesh.register(proxy("db"), proxy("web"))
        gone = DeregisterRequest(node="n", service_id="web-proxy")
        await mesh.ask("Catalog.Deregister", gone)
        await asyncio.sleep(allocator.RELEASE_AFTER_S - 60)
        assert mesh.address("web") == "240.0.0.2"
        await asyncio.sleep(7200)
        assert (mesh.address("db"), mesh.address("web")) == ("240.0.0.1", "")
        mesh.state.restore(mesh.snapshot())
        await (await mesh.start()).register(proxy("api"))
        assert mesh.address("api") == "240.0.0.3"

    run(main)


def test_snapshots_keep_assigned_addresses_without_records_of_newer_types():
    async def main():
        mesh, other = await Mesh().start(), Mesh()
        await mesh.register(proxy("web"))
        assert max(one.number for one in records(mesh.snapshot())) < 30
        other.state.restore(mesh.snapshot())
        assert other.address("web") == "240.0.0.1"
        assert other.state.readable_since == (0, 0)

    run(main)


def test_restored_addresses_stay_and_are_written_as_records():
    async def main():
        old_format = record(32, {"IP": packed_ip(3), "Service": {"Name": "db"}})
        counter = record(33, {"IP": packed_ip(9), "IsCounter": True})
        freed = record(33, {"IP": packed_ip(2), "IsCounter": False})
        web = virtual_ip("web", 7, ManualIPs=["127.0.0.9"])
        mesh = await Mesh().start(web, old_format, counter, freed)
        await mesh.register(proxy("web"), proxy("db"), proxy("api"))
        tags = [mesh.tag(f"{name}-proxy") for name in ("web", "db", "api")]
        assert tags == ["240.0.0.7", "240.0.0.3", "240.0.0.10"]
        written = b"".join(mesh.snapshot())
        assert all(one in written for one in (web, old_format, freed))
        last = [one for one in records([written]) if one.number == 33][-1]
        assert plain(last) == {"IP": "0.0.0.10", "IsCounter": True}
        mesh.state.restore([written])
        assert mesh.address("api") == "240.0.0.10"

    run(main)


def consul_log(last):
    path = Path(__file__).parents[2] / "data" / "consul-1.20" / "raft-log.json"
    for entry in json.loads(path.read_text())[:last]:
        if entry["log_type"] == 0:
            yield entry["index"], base64.b64decode(entry["data_base64"])


@pytest.mark.parametrize("is_old_log", [False, True])
def test_consuls_log_gives_consuls_addresses_unless_an_old_release_applied_it(
    is_old_log,
):
    state = StateStore()
    state.start_with(DEFAULT, is_old_log=is_old_log)
    for index, command in consul_log(58):
        state.apply(index, command)
    state.restore(list(state.snapshot().chunks()))
    names = ["web-a", "gone-a", "api-a", "cart-a", "db-a", "only-intention-a"]
    offsets = {key: row.offset for key, row in state.virtual_ips.by_key.items()}
    assert offsets == ({} if is_old_log else dict(zip(names, range(1, 7), strict=True)))
    assert state.virtual_ips.follows_consul is not is_old_log


def test_a_handover_keeps_the_addresses_and_switches_to_consuls_rules():
    async def main():
        mesh = await Mesh().start()
        await mesh.register(proxy("web"), proxy("db"), NodeService(service="web"))
        await mesh.server.virtual_ips.hand_over(is_newcomer=True)
        assert mesh.log.commands == []
        assert mesh.state.readable_since == (1, 11)
        assert [r.number for r in records(mesh.snapshot())].count(32) == 2
        await mesh.log.propose(encode_change({"late": 2}, []))
        await mesh.ask(
            "Catalog.Deregister", DeregisterRequest(node="n", service_id="web")
        )
        mesh.state.restore(mesh.snapshot())
        failing = [
            TxnOp(service=TxnServiceOp(verb="set", node=node, service=proxy("undone")))
            for node in ("n", "missing")
        ]
        await mesh.ask("Txn.Apply", TxnRequest(ops=failing))
        await mesh.register(proxy("api"), proxy("new"))
        await mesh.settle()
        names = ("web", "late", "undone", "api", "db", "new")
        assert [mesh.address(name)[-1:] for name in names] == [*[""] * 3, *"123"]
        assert mesh.tag("api-proxy") == "240.0.0.1"

    run(main)


def test_a_manual_address_belongs_to_one_service_and_survives_a_restore():
    async def main():
        async def assign(name, *addresses):
            request = ManualIPsRequest(service=name, manual_vips=[*addresses])
            return (await mesh.ask("Internal.AssignManualServiceVIPs", request)).value

        mesh = await Mesh().start()
        await mesh.register(proxy("web"), proxy("db"))
        await assign("web", "127.0.9.2", "127.0.9.1")
        assert not (await assign("unknown", "127.0.9.1")).found
        [loser] = (await assign("db", "127.0.9.2")).unassigned_from
        assert loser.service_name.name == "web"
        with pytest.raises(ConsulError, match="not a valid IPv4"):
            await assign("db", "::1")
        mesh.state.restore(mesh.snapshot())
        manual = {key: row.manual for key, row in mesh.state.virtual_ips.by_key.items()}
        assert manual == {"web": ("127.0.9.1",), "db": ("127.0.9.2",)}

    run(main)


def native(name, address):
    tags = {"consul-virtual": {"Address": address}}
    return instance("n", name, Connect={"Native": True}, TaggedAddresses=tags)


def test_addresses_are_recovered_from_the_catalog_after_an_older_leader():
    async def main():
        mesh = await Mesh().start(
            native("a", "255.255.255.254"),
            native("b", "240.0.0.4"),
            native("c", "240.0.0.4"),
            native("d", "240.0.0.2"),
        )
        # Nothing shows whether b or c had the address, so neither gets it.
        found = [*map(mesh.address, "abcd")]
        assert found == ["240.0.0.5", "240.0.0.6", "240.0.0.7", "240.0.0.2"]

    run(main)


def test_a_stored_tag_does_not_recover_a_released_address():
    async def main():
        counter = record(33, {"IP": packed_ip(9), "IsCounter": True})
        mesh = await Mesh().start(counter, native("thief", "240.0.0.4"))
        assert mesh.address("thief") == "240.0.0.10"

    run(main)


@pytest.mark.parametrize("kind", ["connect-proxy", "terminating-gateway"])
@pytest.mark.parametrize("has_older_server", [False, True])
def test_a_registration_cannot_set_the_assigned_tag(kind, has_older_server):
    async def main():
        mesh = await Mesh().start()
        await mesh.register(proxy("web"))
        if has_older_server:
            mesh.older_server("join")
        tags = {"consul-virtual": ServiceAddress(address="240.0.0.1")}
        thief = replace(proxy("thief"), kind=kind, tagged_addresses=tags)
        op = TxnServiceOp(verb="set", node="n", service=replace(thief, id="second"))
        await propose_register(mesh.server, registration(thief), ALLOW_ALL)
        await mesh.ask("Txn.Apply", TxnRequest(ops=[TxnOp(service=op)]))
        assert "240.0.0.1" not in (mesh.tag("thief-proxy"), mesh.tag("second"))

    run(main)


@pytest.mark.parametrize("kind", ["connect-proxy", "terminating-gateway"])
@pytest.mark.parametrize("is_scanned", [False, True])
def test_a_chosen_address_is_skipped_by_later_assignments(kind, is_scanned):
    async def main():
        mesh = await Mesh().start()
        await mesh.register(proxy("api"))
        links = {"Name": "api-proxy", "Services": [{"Name": "api"}]}
        entry = entry_from_wire("terminating-gateway", links)
        await mesh.log.propose(encode_config_entry(ConfigEntryRequest(entry=entry)))
        chosen = replace(proxy("api", "240.0.0.2"), kind=kind)
        await propose_register(mesh.server, registration(chosen), ALLOW_ALL)
        if is_scanned:
            await mesh.settle()
        await mesh.register(proxy("web"))
        assert mesh.address("web") == "240.0.0.3"

    run(main)


@pytest.mark.parametrize(
    ("name", "lookup"),
    [
        ("v1.web.service.dc2.dc", Lookup("service", "web", "v1", "dc2")),
        ("_web._tcp.service.dc2.dc", Lookup("service", "web", "", "dc2")),
        ("_web._tcp.dc2.dc", Lookup("service", "web", "", "dc2")),
        ("web.service.http.port.dc2.dc", Lookup("service", "web", "", "dc2", "http")),
        ("n1.node.dc2.dc", Lookup("node", "n1", "", "dc2")),
        ("web.connect.dc2.dc", Lookup("connect", "web", "", "dc2")),
        ("web.ingress.dc2.dc", Lookup("ingress", "web", "", "dc2")),
        ("web.virtual.dc2.dc", Lookup("virtual", "web", "", "dc2")),
        ("service.virtual", Lookup("virtual", "service")),
        ("web.service.virtual", Lookup("service", "web", "", "virtual")),
        ("web.service.dc", Lookup("service", "web", "", "dc")),
        ("_near._udp.query.dc2", Lookup("query", "near", "", "dc2")),
        ("near.query.dc2.dc", NOTHING),
        ("web.service.east.peer", Lookup("service", "web", peer="east")),
        ("web.virtual.east.peer", Lookup("virtual", "web", peer="east")),
        ("near.query.east.peer", NOTHING),
        ("web.service.east.peer.dc2.dc", NOTHING),
        ("virtual", NOTHING),
    ],
)
def test_newer_dns_names(name, lookup):
    assert parse_name(name, is_srv=True) == lookup


@pytest.mark.parametrize("by_consul", ["", "true"])
def test_addresses_come_from_the_configured_range_until_it_is_full(by_consul):
    async def main():
        mesh = Mesh()
        mesh.state.virtual_ips.range = VirtualRange(ip_network("127.9.0.0/30"))
        rules = record(31, {"Key": "virtual-ips", "Value": by_consul})
        await mesh.start(rules, virtual_ip("a", 1))
        await mesh.register(*map(proxy, "abc"))
        assert [*map(mesh.address, "abc")] == ["127.9.0.1", "127.9.0.2", ""]
        assert (mesh.tag("b-proxy"), mesh.tag("c-proxy")) == ("127.9.0.2", None)

    run(main)
