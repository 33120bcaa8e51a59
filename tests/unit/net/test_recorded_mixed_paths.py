"""The formats on which a mixed path depends, as Consul 1.22 has sent them."""

import asyncio
import json
from pathlib import Path

import msgspec
import pytest
from endpoints_fakes import Cluster, run
from http_fakes import FakeCaller, make_http_app, opened
from newer_snapshots import entry, state_of

from pyconsul.agent.local.persist import Persistence, StoredService
from pyconsul.http.errors import error_response
from pyconsul.net.rpc.codec.bodies import decode_value
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.errors import error_from_text
from pyconsul.types.gomsgpack import pack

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


def test_consuls_match_gets_the_sources_of_peers():
    async def main():
        cluster = Cluster(datacenter="dc2")
        sources = [{"Name": "web", "Peer": "east", "Action": "allow"}]
        stored = entry("service-intentions", "billing", Sources=sources)
        cluster.state.restore([state_of(stored)])
        args = METHODS["Intention.Match"].decode_args(request("Intention.Match"))
        [matches] = (await cluster.ask("Intention.Match", args)).value
        assert [one.source_peer for one in matches] == ["east"]

    run(main)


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
