"""Changes of intentions: by names, by id, and beside servers of before 1.9."""

from __future__ import annotations

import asyncio
import json

import pytest
from endpoints_fakes import Cluster
from support.jumping_time import run

from pyconsul.endpoints.connect.intention_migration import (
    CONFIG_ENTRY_REPLICATOR,
    command_of,
)
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.serf.member import Member, Status
from pyconsul.state.tables.config_entries import WILDCARD
from pyconsul.state.tables.declared import INTENTIONS
from pyconsul.types.config_entries import ConfigEntry, ConfigEntryRequest
from pyconsul.types.errors import ConsulError
from pyconsul.types.intentions import (
    Intention,
    IntentionHTTPPermission,
    IntentionListRequest,
    IntentionMatchEntry,
    IntentionPermission,
    IntentionQueryMatch,
    IntentionQueryRequest,
    IntentionRequest,
)
from pyconsul.types.operator import ReplicatorStatus

GET = IntentionPermission(action="allow", http=IntentionHTTPPermission(methods=["get"]))


class Mesh(Cluster):
    def __init__(self, *old: str, **options: str) -> None:
        super().__init__(connect=ConnectOptions(enabled=True), **options)
        self.old = [*old]
        lan = self.server.cluster.lan
        ours = lan.members()
        tags = {key: value for key, value in ours[0].tags.items() if key != "ft_si"}

        def members():
            others = [
                Member(name=name, host="", port=0, tags=tags, status=Status.ALIVE)
                for name in self.old
            ]
            return [*ours, *others]

        lan.members = lan.servers = members

    async def change(self, op, source="", destination="", action="", **more):
        intention = Intention(
            source_name=source, destination_name=destination, action=action, **more
        )
        args = IntentionRequest(op=op, intention=intention)
        return (await self.ask("Intention.Apply", args)).value

    async def all(self):
        reply = await self.ask("Intention.List", IntentionListRequest())
        return reply.value.intentions

    async def shown(self):
        return [
            f"{one.source_name} {one.action} {one.destination_name}"
            for one in await self.all()
        ]

    def kept_old(self):
        return len(self.state.table(INTENTIONS))


def test_by_names_the_last_word_counts_and_ids_end():
    async def main():
        mesh = Mesh()
        first = await mesh.change("create", "web", "db", "deny", meta={"by": "me"})
        await mesh.change("create", "api", "db", "deny")
        assert [one.id != "" for one in await mesh.all()] == [True, True]
        assert await mesh.change("upsert", "api", "db", "allow") == ""
        assert await mesh.change("delete", WILDCARD, "db") == ""
        assert await mesh.shown() == ["api allow db", "web deny db"]
        assert [(one.id, one.meta) for one in await mesh.all()] == [
            ("", None),
            ("", {"by": "me"}),
        ]
        with pytest.raises(ConsulError, match="cannot use legacy intention API"):
            await mesh.change("create", "x", "db", "deny")
        with pytest.raises(ConsulError, match="Cannot modify non-existent"):
            await mesh.change("update", "web", "db", "deny", id=first)
        await mesh.change("delete", "web", "db")
        await mesh.change("delete", "api", "db")
        assert await mesh.shown() == []

    run(main)


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({"id": "b40faaf3-34aa-349f-3cf2-f5720240b662"}, "ID must be empty when"),
        ({"description": "é" * 257}, "Description exceeds maximum length 512"),
    ],
)
def test_a_new_one_with_an_id_or_too_much_to_say_is_refused(given, error):
    async def main():
        mesh = Mesh()
        with pytest.raises(ConsulError, match=error):
            await mesh.change("create", "web", "db", "allow", **given)
        assert await mesh.shown() == []

    run(main)


def test_a_destination_is_found_in_any_case():
    async def main():
        mesh = Mesh()
        await mesh.change("upsert", "web", "db", "allow")
        await mesh.change("upsert", "batch", "DB", "deny")
        assert await mesh.shown() == ["batch deny db", "web allow db"]
        wanted = IntentionQueryMatch(
            type="destination", entries=[IntentionMatchEntry(name="Db")]
        )
        reply = await mesh.ask("Intention.Match", IntentionQueryRequest(match=wanted))
        assert [one.source_name for one in reply.value[0]] == ["batch", "web"]

    run(main)


def test_permissions_need_a_service_that_speaks_http():
    async def main():
        mesh = Mesh()
        with pytest.raises(ConsulError, match='protocol "tcp"'):
            await mesh.change("upsert", "web", "api", permissions=[GET])
        assert await mesh.all() == []
        fields = {"Protocol": "http"}
        entry = ConfigEntry(kind="service-defaults", name="api", fields=fields)
        await mesh.ask("ConfigEntry.Apply", ConfigEntryRequest(entry=entry))
        await mesh.change("upsert", "web", "api", permissions=[GET])
        assert (await mesh.all())[0].permissions[0].http.methods == ["GET"]
        with pytest.raises(ConsulError, match='protocol "tcp"'):
            await mesh.ask("ConfigEntry.Delete", ConfigEntryRequest(entry=entry))

    run(main)


def test_an_old_server_gets_old_records_until_it_is_gone():
    async def main():
        mesh = Mesh("old")
        kept = await mesh.change("create", "web", "db", "allow", meta={"by": "me"})
        await mesh.change("upsert", WILDCARD, "db", "deny")
        await mesh.change("upsert", "web", "db", "deny")
        with pytest.raises(ConsulError, match="duplicate intention found"):
            await mesh.change("create", "web", "db", "deny")
        with pytest.raises(ConsulError, match="Permissions"):
            await mesh.change("upsert", "x", "db", permissions=[GET])
        fields = {"Sources": [{"Name": "x", "Action": "deny"}]}
        entry = ConfigEntry(kind="service-intentions", name="db", fields=fields)
        with pytest.raises(ConsulError, match=r"older than Consul 1\.9"):
            await mesh.ask("ConfigEntry.Apply", ConfigEntryRequest(entry=entry))
        before = await mesh.all()
        assert (mesh.kept_old(), before[0].id) == (2, kept)
        mesh.server.intentions.start()
        await asyncio.sleep(30)
        assert mesh.kept_old() == 2
        mesh.old.clear()
        await asyncio.sleep(30)
        assert mesh.kept_old() == 0
        now = await mesh.all()
        assert [(i.id, i.created_at, i.hash) for i in now] == [
            (i.id, i.created_at, i.hash) for i in before
        ]
        assert await mesh.shown() == ["web deny db", "* deny db"]
        await mesh.change("delete", id=kept)
        assert await mesh.shown() == ["* deny db"]

    run(main)


def test_another_datacenter_forgets_its_old_copies_for_those_of_today():
    async def main():
        mesh = Mesh("old", datacenter="dc2", primary_datacenter="dc1")
        old = Intention(id="1", source_name="web", destination_name="db")
        await mesh.log.propose(command_of(IntentionRequest(op="create", intention=old)))
        copies = mesh.server.replication
        mesh.server.intentions.start()
        mesh.old.clear()
        await asyncio.sleep(30)
        assert not copies.is_up_to_date(CONFIG_ENTRY_REPLICATOR)
        assert mesh.kept_old() == 1
        copies.stop()
        copies.progress[CONFIG_ENTRY_REPLICATOR] = ReplicatorStatus(
            name=CONFIG_ENTRY_REPLICATOR, up_to_date=True
        )
        await asyncio.sleep(11)
        assert mesh.kept_old() == 0
        assert await mesh.all() == []
        mesh.server.stop()

    run(main)


def test_a_change_by_name_leaves_the_source_of_a_peer_alone():
    async def main():
        mesh = Mesh()
        sources = [{"Name": "api", "Peer": "west", "Action": "deny"}]
        body = {"Kind": "service-intentions", "Name": "db", "Sources": sources}
        entry = decode_entry(json.dumps(body).encode())
        await mesh.ask("ConfigEntry.Apply", ConfigEntryRequest(entry=entry))
        await asyncio.gather(
            mesh.change("upsert", "api", "db", "allow"),
            mesh.change("upsert", "web", "db", "deny"),
        )
        assert await mesh.shown() == ["api allow db", "web deny db", "api deny db"]
        for partition, count in (("default", 3), ("", 2)):  # An old agent sends none.
            wanted = [IntentionMatchEntry(name="db", partition=partition)]
            match = IntentionQueryMatch(type="destination", entries=wanted)
            reply = await mesh.ask(
                "Intention.Match", IntentionQueryRequest(match=match)
            )
            assert len(reply.value[0]) == count
        for _ in range(2):
            await mesh.change("delete", "api", "db")
        assert [rule.source_peer for rule in await mesh.all()] == ["", "west"]

    run(main)
