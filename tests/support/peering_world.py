"""Peered clusters in virtual time, connected by in-memory gRPC calls."""

import asyncio
from collections import deque
from random import Random

from endpoints_fakes import Cluster

from pyconsul.endpoints.context import ConnectOptions
from pyconsul.lib.grpc import Status, framed, only_message
from pyconsul.lib.input_budget import Account, InputBudget
from pyconsul.lib.protobuf_structs import decode_struct, encode_struct
from pyconsul.peering.messages import EXCHANGE_PATH, StreamError
from pyconsul.state import commands
from pyconsul.state.tables.config_entries import encode_config_entry, entry_from_wire
from pyconsul.types.catalog_keys import Scope
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import RegisterRequest
from pyconsul.types.peering.calls import (
    EstablishRequest,
    ExchangeSecretRequest,
    GenerateTokenRequest,
    PeeringQuery,
)
from pyconsul.types.peering.records import Secret
from pyconsul.types.records import HealthCheck, NodeService

WINDOW_BYTES = 4096


async def until(condition, seconds=300):
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - the time is virtual
            await asyncio.sleep(0.05)


async def _run_inline(executor, function, *args):
    return function(*args)


class Pipe:
    """One side of a call. It delivers its bytes late, in parts of any size."""

    def __init__(self, network, budget):
        self.network = network
        self.account = Account(budget, lambda _: network.cut())
        self.deliver = self.on_end = self.on_writable = None
        self.queue, self.is_ended, self.is_scheduled = deque(), False, False
        self.is_dead = False
        """Whether the other side has vanished without closing the connection."""

    def admit(self):
        self.account.authenticate()

    def charge(self, size):
        if size:
            self.account.hold(self, size, is_unfinished=False)
        else:
            self.account.release(self)

    async def ping(self):
        await asyncio.sleep(0.04)
        await until(lambda: not (self.network.is_silent or self.is_dead))

    def send_framed(self, data):
        if not self.is_ended:
            self.queue.append(data)
            self._schedule()

    def can_send(self, on_writable):
        self.on_writable = on_writable
        return not self.queue

    def end(self, status, text=""):
        if not self.is_ended:
            self.is_ended = True
            self.queue.append((status, text))
            self._schedule()

    def _schedule(self):
        if self.queue and not self.is_scheduled and not self.network.is_silent:
            self.is_scheduled = True
            delay = self.network.random.uniform(0.001, 0.02)
            asyncio.get_running_loop().call_later(delay, self._step)

    def _step(self):
        self.is_scheduled = False
        if not self.queue or self.network.is_silent:
            return
        if isinstance(item := self.queue.popleft(), tuple):
            self.on_end(*item)
        else:
            size = self.network.random.randint(1, WINDOW_BYTES)
            if item[size:]:
                self.queue.appendleft(item[size:])
            self.deliver(item[:size])
        if not self.queue and self.on_writable:
            self.on_writable()
        self._schedule()


class Network:
    """The links to one acceptor."""

    def __init__(self, acceptor, seed=0):
        self.acceptor, self.random = acceptor, Random(seed)
        self.is_down = self.is_silent = False
        self.pipes, self.budget = [], InputBudget()

    def cut(self):
        pipes, self.pipes = self.pipes, []
        for pipe in pipes:
            pipe.queue.clear()
            pipe.is_ended = True
            pipe.on_end(Status.UNAVAILABLE, "connection reset")

    def silence(self, is_silent):
        """Hold back all data, without telling either side."""
        self.is_silent = is_silent
        for pipe in self.pipes:
            pipe._schedule()

    async def dial(self, address, peering, path, receiver):
        await asyncio.sleep(0.01)
        if self.is_down or self.is_silent:
            raise StreamError(Status.UNAVAILABLE, "connection refused")
        trusted = {pem.strip() for pem in peering.peer_ca_pems}
        if not trusted & {r.root_cert.strip() for r in self.acceptor.server.ca.roots()}:
            raise StreamError(Status.UNAVAILABLE, "unknown authority")
        out, back = Pipe(self, self.budget), Pipe(self, self.budget)
        back.deliver, back.on_end = receiver.receive, receiver.on_end
        if path == EXCHANGE_PATH:
            request = bytearray()
            out.deliver = request.extend
            out.on_end = lambda *_: self.acceptor.server.peering.requests.start(
                self._exchange(request, back)
            )
        else:
            stream = self.acceptor.server.peering.accept(back)
            out.deliver, out.on_end = stream.receive, lambda *_: stream.close()
        self.pipes += out, back
        return out

    async def _exchange(self, request, back):
        args = decode_struct(only_message(request), ExchangeSecretRequest)
        try:
            reply = await self.acceptor.ask("Peering.ExchangeSecret", args)
        except ConsulError as error:
            back.end(Status.PERMISSION_DENIED, str(error))
        else:
            back.send_framed(framed(encode_struct(Secret(secret=reply.value))))
            back.end(Status.OK)


class Site(Cluster):
    """A cluster with a mesh CA."""

    @classmethod
    async def start(cls, datacenter="dc1", **ca_config):
        # Virtual time would pass while a thread runs.
        asyncio.get_running_loop().run_in_executor = _run_inline
        site = cls(
            datacenter=datacenter,
            address="127.0.0.1",
            grpc_tls_port=8503,
            connect=ConnectOptions(enabled=True, ca_config=ca_config),
        )
        await site.server.ca.initialize_root()
        site.server.leader_routines[:] = [site.server.peering]
        site.log.lead(True)
        return site

    def apply(self, command):
        self.log.index = self.log.applied_index = self.log.index + 1
        return self.state.apply(self.log.index, command)

    def register(self, name, node="n1", instance="", status="passing", **fields):
        service = NodeService(id=instance or name, service=name, **fields)
        check = HealthCheck(check_id=service.id, service_id=service.id, status=status)
        request = RegisterRequest(
            node=node, address="127.0.0.9", service=service, check=check
        )
        self.apply(commands.encode_register(request))

    def export(self, peers, *names):
        consumers = [{"Peer": peer} for peer in peers.split()]
        services = [{"Name": name, "Consumers": consumers} for name in names]
        fields = {"Name": "default", "Services": services}
        entry = entry_from_wire("exported-services", fields)
        self.apply(encode_config_entry(ConfigEntryRequest(op="upsert", entry=entry)))

    def instances(self, peer=""):
        """Return the service, node, ID, port and status of each instance."""
        rows = [row.record for row in self.state.service_dump(Scope(peer)).value]
        return {
            (r.service.service, r.node.node, r.service.id, r.service.port, c.status)
            for r in rows
            for c in r.checks
        }

    def peering(self, name):
        query = PeeringQuery(name=name, allow_stale=True)
        return next(iter(self.call("Peering.List", query).value), None)

    async def token(self, name):
        args = GenerateTokenRequest(peer_name=name)
        return (await self.ask("Peering.GenerateToken", args)).value


async def connect(acceptor, dialer, network, names=("west", "east")):
    dialer.server.peering.dial = network.dial
    token = await acceptor.token(names[0])
    args = EstablishRequest(peer_name=names[1], peering_token=token)
    await dialer.ask("Peering.Establish", args)
    await until(lambda: acceptor.peering(names[0]).peer_ca_pems)


async def peered(seed=0):
    """Return the acceptor ``east``, the dialer ``west`` and their network."""
    east, west = await Site.start(), await Site.start("dc2")
    network = Network(east, seed)
    await connect(east, west, network)
    return east, west, network
