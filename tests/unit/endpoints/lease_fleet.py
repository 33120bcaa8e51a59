"""A leader with ``keep_leases``, and short forms of the calls that concern leases."""

from __future__ import annotations

from endpoints_pool import Fleet

from pyconsul.serf.member import MemberEvent
from pyconsul.types.messages import (
    DeregisterRequest,
    RegisterRequest,
    SessionRequest,
    SessionSpecificRequest,
)
from pyconsul.types.records import HealthCheck, NodeService, Session


class LeaseFleet(Fleet):
    def __init__(self, *members, keep_leases=True):
        super().__init__(*members, keep_leases=keep_leases)

    async def session(self, node, ttl="30s", **fields):
        session = Session(node=node, ttl=ttl, **fields)
        request = SessionRequest(op="create", session=session)
        return (await self.ask("Session.Apply", request)).value

    async def renew(self, session_id):
        request = SessionSpecificRequest(session_id=session_id)
        return bool((await self.ask("Session.Renew", request)).value)

    async def destroy(self, session_id):
        request = SessionRequest(op="destroy", session=Session(id=session_id))
        await self.ask("Session.Apply", request)

    async def sync(self, member, services=1):
        """Register what the member's agent would, including a check of the node."""
        for number in range(services):
            name = f"web{number}"
            request = RegisterRequest(
                id=member.tags["id"],
                node=member.name,
                address=member.host,
                tagged_addresses={"lan": member.host},
                node_meta={"rack": "r1"},
                service=NodeService(id=name, service=name),
                checks=[
                    HealthCheck(check_id=name, service_id=name, status="passing"),
                    HealthCheck(check_id="disk", status="passing"),
                ],
            )
            await self.ask("Catalog.Register", request)

    async def deregister(self, node):
        await self.ask("Catalog.Deregister", DeregisterRequest(node=node))

    def prune(self, member):
        self.pool.known.pop(member.name, None)
        event = MemberEvent(kind="reap", members=[member], is_pruned=True)
        self.server.cluster.on_members(event)

    def elect(self):
        """Lose everything that a leader holds only in memory."""
        self.log.lead(False)
        self.log.lead(True)

    def has(self, session_id):
        return self.state.get_session(session_id) is not None

    def services(self, node):
        found = self.state.node_services(node).value
        return [service.id for service in found.services] if found else []

    def checks(self, node):
        rows = self.state.node_checks(node).value
        return {row.record.check_id: row.record.output for row in rows}
