"""The formats on which a mixed path depends, as Consul 1.22 has sent them.

``tests/interop/test_consul_paths.py`` compares the paths themselves.
"""

import asyncio
import json
from pathlib import Path

import msgspec
import pytest
from endpoints_fakes import Cluster, run, settle
from http_fakes import FakeCaller, make_http_app, opened
from msgspec.structs import replace
from newer_snapshots import entry, state_of

from pyconsul.agent.local.persist import Persistence, StoredService
from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.context import AclOptions
from pyconsul.http.errors import error_response
from pyconsul.http.routes.config_entries import entry_json
from pyconsul.mesh.chain_records import CompiledDiscoveryChain, DiscoveryChain
from pyconsul.net.rpc.codec.bodies import decode_value
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.consul_exports import read_consul_exports
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.types.config_entries import ConfigEntry
from pyconsul.types.errors import AclNotFoundError, ConsulError
from pyconsul.types.gomsgpack import pack
from pyconsul.types.intentions import Intentions
from pyconsul.types.messages import Reply
from pyconsul.types.peering.calls import PeeringQuery

RECORDED = json.loads(
    (Path(__file__).parents[2] / "data/consul-1.22/mixed-paths.json").read_text()
)
STATE_QUERY = METHODS["FederationState.Get"]
DATACENTERS = ("Datacenter", "TargetDatacenter")


def request(method):
    return bytes.fromhex(RECORDED["requests"][method])


@pytest.mark.parametrize(
    "body",
    [
        request("FederationState.Get"),
        pack({"Datacenter": "dc2", "TargetDatacenter": "dc1"}),
    ],
    ids=["Consul", "0.11"],
)
def test_a_federation_state_is_read_where_its_caller_means(body):
    """Both requests are ``GET /v1/internal/federation-state/dc1?dc=dc2``."""
    args = STATE_QUERY.decode_args(body)
    assert (args.datacenter, args.target_datacenter) == ("dc2", "dc1")
    forwarded, sent = pack(STATE_QUERY.args_to_plain(args)), decode_value(body)
    assert STATE_QUERY.decode_args(forwarded) == args
    assert all(decode_value(forwarded)[name] == sent[name] for name in DATACENTERS)


def relayed(method):
    """Return a recorded request as the server gets it to which ours forwards it."""
    codec = METHODS[method]
    return codec.decode_args(
        pack(codec.args_to_plain(codec.decode_args(request(method))))
    )


def test_consuls_match_gets_the_sources_of_peers():
    async def main():
        cluster = Cluster(datacenter="dc2")
        sources = [{"Name": "web", "Peer": "east", "Action": "allow"}]
        stored = entry("service-intentions", "billing", Sources=sources)
        cluster.state.restore([state_of(stored)])
        args = relayed("Intention.Match")
        [matches] = (await cluster.ask("Intention.Match", args)).value
        assert [one.source_peer for one in matches] == ["east"]

    run(main)


ROOT = "00000000-0000-4000-8000-000000000009"


async def secured():
    acl = AclOptions(enabled=True, default_allow=False, initial_management=ROOT)
    cluster = Cluster(acl=acl)
    AclInitializer(cluster.server).start()
    await settle()
    return cluster


def test_only_consul_gets_an_error_for_a_missing_token():
    async def main():
        cluster = await secured()
        args = replace(relayed("ACL.TokenRead"), token=ROOT)
        with pytest.raises(AclNotFoundError, match="token does not exist"):
            await cluster.ask("ACL.TokenRead", args)
        ours = replace(args, use_cache=None)
        assert (await cluster.ask("ACL.TokenRead", ours)).value.token is None

    run(main)


@pytest.mark.parametrize("method", ["Status.Leader", "Status.Peers"])
def test_the_status_ignores_the_unknown_token_that_consul_sends(method):
    async def main():
        cluster = await secured()
        args = METHODS[method].decode_args(request("Status.Leader"))
        assert args.token
        assert (await cluster.ask(method, args)).value

    run(main)


def test_the_lists_that_consul_shows_unchanged_are_not_nil():
    def sent(method, value):
        return METHODS[method].reply_to_plain(Reply(value), None)

    assert sent("Intention.List", Intentions())["Intentions"] == []
    chain = CompiledDiscoveryChain(auto_virtual_ips=["240.0.0.1"])
    plain = sent("DiscoveryChain.Get", DiscoveryChain(chain=chain))
    assert plain["Chain"]["ManualVirtualIPs"] == []


@pytest.mark.parametrize(("stored", "shown"), [({"Hash": 7}, None), ({}, 0)])
def test_the_zero_limits_that_consul_stores_are_not_shown(stored, shown):
    service = {"Name": "web", "MaxConnections": 0, "MaxPendingRequests": 5}
    fields = {"Listeners": [{"Port": 80, "Services": [service]}]} | stored
    gateway = ConfigEntry(kind="ingress-gateway", name="in", fields=fields)
    [service] = json.loads(entry_json(gateway))["Listeners"][0]["Services"]
    assert (service.get("MaxConnections"), service["MaxPendingRequests"]) == (shown, 5)


def consul_exports(services, **query):
    """Return the exports that an agent derives from the methods that Consul has."""

    async def main():
        cluster = Cluster()
        stored = entry("exported-services", "default", Services=services)
        cluster.state.restore([state_of(stored)])

        def send(method, args):
            assert method != "Peering.ExportedServices"
            return asyncio.ensure_future(cluster.ask(method, args))

        args = PeeringQuery(datacenter="dc1", **query)
        reply = await read_consul_exports(send, args)
        own = await cluster.ask("Peering.ExportedServices", args)
        assert (reply.value, reply.index > 0) == (own.value, True)
        return [(one.service, one.consumers.peers) for one in reply.value]

    return asyncio.run(main())


def test_the_exports_are_read_from_consul_without_grpc():
    east, west = {"Peer": "east"}, {"Peer": "west"}
    services = [
        {"Name": "web", "Consumers": [west, east]},
        {"Name": "api", "Consumers": [west]},
    ]
    assert consul_exports(services) == [("api", ["west"]), ("web", ["east", "west"])]
    assert consul_exports(services[1:], name="west") == [("api", ["west"])]
    with pytest.raises(ConsulError, match='use an agent in datacenter "dc1"'):
        consul_exports([{"Name": "*", "Consumers": [east]}])


@pytest.mark.parametrize(("line", "error", "status", "text"), RECORDED["errors"])
def test_a_consul_leaders_error_gets_consuls_status(line, error, status, text):
    class Caller(FakeCaller):
        def call(self, method, args):
            failed = asyncio.get_running_loop().create_future()
            failed.set_exception(error_from_text(error))
            return failed

    async def main():
        app = make_http_app(Caller(), acl_enabled=True)
        try:
            response = await app.handle(opened(app, line))
        except Exception as raised:
            response = error_response(raised)
        assert (response.status, bytes(response.body).decode()) == (status, text)

    asyncio.run(main())


def test_a_service_with_named_ports_is_saved_as_consul_saves_it(tmp_path):
    theirs = RECORDED["service-file"]

    async def main():
        files = Persistence(str(tmp_path))
        files.commit(await files.stage([msgspec.convert(theirs, StoredService)]))
        await files.flush()

    asyncio.run(main())
    [path] = (tmp_path / "services").iterdir()
    ours = json.loads(path.read_text())["Service"]
    for name in ("Port", "Ports"):
        assert ours[name] == theirs["Service"].get(name, 0)


@pytest.mark.parametrize("method", ["Catalog.Register", "Txn.Apply"])
def test_a_service_with_named_ports_is_sent_without_a_port(method):
    holder = {"Node": "n", "Service": RECORDED["service-file"]["Service"]}
    is_txn = method == "Txn.Apply"
    body = {"Ops": [{"Service": holder | {"Verb": "set"}}]} if is_txn else holder
    args = METHODS[method].decode_args(pack(body))
    sent = METHODS[method].args_to_plain(args)
    service = (sent["Ops"][0]["Service"] if is_txn else sent)["Service"]
    assert (service["Port"], len(service["Ports"])) == (0, 2)
    again = METHODS[method].decode_args(pack(sent))
    assert (again.ops[0].service if is_txn else again).service.port == 8080
