"""The calls that a Consul 1.20 agent makes for its proxies."""

import asyncio
from types import SimpleNamespace

import pytest
from captured_consul import grpc_calls, rpc_calls, snapshot_state
from endpoints_fakes import Cluster, run, waits
from msgspec.structs import replace
from rpc_arguments import args_reader

from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.lib.grpc import Status
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.grpc_fallback import GrpcFallback
from pyconsul.net.rpc.streaming import agent_calls
from pyconsul.state.tables.config_entries import entry_from_wire
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.durations import SECOND
from pyconsul.types.errors import ConsulError
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.types.messages import RegisterRequest, ServiceSpecificRequest
from pyconsul.types.peering.calls import TrustBundlesQuery
from pyconsul.types.records import NodeService


def forwarded_args(call):
    """Decode a captured request as the leader does after a follower forwarded it."""
    codec = METHODS[call["method"]]
    args = args_reader(codec)(unpack(bytes.fromhex(call["request_hex"])))
    return args_reader(codec)(unpack(pack(codec.args_to_plain(args))))


async def response(cluster, method, args):
    reply = await cluster.ask(method, args)
    return unpack(pack(METHODS[method].reply_to_plain(reply, args)))


def identities(chain):
    return {
        key: (target["ID"], target["Partition"], target["SNI"].split(".internal.")[0])
        for key, target in chain["Targets"].items()
    }


@pytest.mark.parametrize("call", rpc_calls("DiscoveryChain.Get"), ids=["cart", "plain"])
def test_only_a_newer_caller_gets_target_ids_with_a_partition(call):
    [captured] = [value for key, value in call.items() if key.startswith("res")]
    expected = unpack(bytes.fromhex(captured))["Chain"]

    async def main():
        cluster = Cluster(connect=ConnectOptions(enabled=True))
        cluster.state.restore([snapshot_state()])
        args = forwarded_args(call)
        chain = (await response(cluster, call["method"], args))["Chain"]
        assert identities(chain) == identities(expected)
        assert chain["Partition"] == "default"
        older = replace(args, evaluate_in_partition=None)
        chain = (await response(cluster, call["method"], older))["Chain"]
        assert set(chain["Targets"]) == {
            key.replace(".default.default.", ".default.") for key in expected["Targets"]
        }
        assert "Partition" not in str(chain["Targets"])

    run(main)


@pytest.mark.parametrize(
    ("method", "empty"),
    [
        ("Internal.ExportedPeeredServices", {}),
        ("Internal.PeeredUpstreams", []),
    ],
)
def test_a_read_of_peers_is_empty_and_blocks(method, empty):
    async def main():
        cluster = Cluster()
        args = forwarded_args(rpc_calls(method)[0])
        result = await response(cluster, method, args)
        assert (result["Services"] or empty, result["Index"]) == (empty, 1)
        waits(cluster.call(method, replace(args, min_query_index=1))).cancel()

    run(main)


@pytest.mark.parametrize("method", ["Operator.Usage", "Internal.CatalogOverview"])
def test_totals_have_the_fields_of_consuls_response(method):
    [call] = rpc_calls(method)
    expected = unpack(bytes.fromhex(call["response_hex"]))

    async def main():
        cluster = Cluster()
        cluster.state.restore([snapshot_state()])
        result = await response(cluster, method, forwarded_args(call))
        if method == "Operator.Usage":
            assert result["Usage"]["dc1"].keys() == expected["Usage"]["dc1"].keys()
            assert result["Usage"]["dc1"]["Nodes"] == cluster.state.usage()["nodes"]
        else:
            assert result.keys() == expected.keys()
            assert "db-a" in [row["Name"] for row in result["Services"]]

    run(main)


def write(cluster, kind, name, **fields):
    entry = entry_from_wire(kind, {"Name": name, **fields})
    return cluster.ask("ConfigEntry.Apply", ConfigEntryRequest(entry=entry))


def test_a_destination_is_an_upstream_that_a_wildcard_gateway_serves():
    async def main():
        cluster = Cluster(connect=ConnectOptions(enabled=True))
        gateway = NodeService(service="exit", kind="terminating-gateway", port=1)
        node = RegisterRequest(node="n", address="127.0.0.2", service=gateway)
        await cluster.ask("Catalog.Register", node)
        await write(cluster, "terminating-gateway", "exit", Services=[{"Name": "*"}])
        args = ServiceSpecificRequest(service_name="bank", service_kind=gateway.kind)
        before = await cluster.ask("Internal.ServiceGateways", args)
        args = replace(args, min_query_index=before.index)
        blocked = waits(cluster.call("Internal.ServiceGateways", args))
        outside = {"Addresses": ["bank.test"], "Port": 443}
        for name in ("bank", "denied"):
            await write(cluster, "service-defaults", name, Destination=outside)
        assert (before.value, len((await blocked).value)) == ([], 1)
        unset = {"Addresses": [], "Port": 0}
        await write(cluster, "service-defaults", "unset", Destination=unset)
        deny = [{"Name": "web", "Action": "deny"}]
        await write(cluster, "service-intentions", "denied", Sources=deny)
        web = ServiceSpecificRequest(service_name="web")
        allowed = await cluster.ask("Internal.IntentionUpstreamsDestination", web)
        assert allowed.value == ["bank"]
        links = cluster.state.gateway_services("exit").value
        assert [link.service_kind for link in links] == ["destination"] * 2

    run(main)


@pytest.mark.parametrize(
    ("addresses", "port", "error"),
    [
        ([], 1, "at least one valid address"),
        (["*.a.test"], 1, "as an IP or Hostname"),
        (["a.test", "a.test"], 1, "Duplicate address"),
        (["::1"], 0, "Invalid Port number 0"),
    ],
)
def test_an_invalid_destination_is_rejected(addresses, port, error):
    async def main():
        outside = {"Addresses": addresses, "Port": port}
        with pytest.raises(ConsulError, match=error):
            await write(Cluster(), "service-defaults", "bank", Destination=outside)

    run(main)


class GrpcCall:
    def __init__(self, cluster, method, **metadata):
        captured = grpc_calls(method)[0]
        self.metadata = {k.replace("_", "-").encode(): v for k, v in metadata.items()}
        self.sent, self.ended = [], asyncio.get_running_loop().create_future()
        self.send, self.path = self.sent.append, captured["path"]
        start = agent_calls.methods(cluster.server)[captured["path"]]
        self.handler = start(self, bytes.fromhex(captured["request_hex"]))

    def charge(self, size):
        self.charged_bytes = size

    def exempt(self):
        self.is_exempt = True

    def end(self, status, text=""):
        self.ended.set_result((status, text))


READS = ["TrustBundleListByService", "PeeringList", "GetResolvedExportedServices"]


@pytest.mark.parametrize("method", READS)
def test_a_grpc_read_without_peerings_is_empty_and_blocks(method):
    async def main():
        call = GrpcCall(Cluster(), method, min_query_index=b"1", max_query_time=b"9s")
        await asyncio.sleep(8)
        assert not call.ended.done()
        assert (await call.ended, call.sent) == ((Status.OK, ""), [b""])
        assert (b"index", b"1") in call.headers

    run(main)


@pytest.mark.parametrize(
    ("asked", "headers", "wait_s", "expected_s"),
    [(1, {}, 600, 2), (1, {}, 1, 1), (0, {}, 600, 0), (1, {b"index": b"7"}, 600, 0)],
    ids=["unchanged", "short wait", "first query", "changed"],
)
def test_a_consul_follower_that_does_not_block_is_polled(
    asked, headers, wait_s, expected_s
):
    asked_at = []

    class Follower(GrpcFallback):
        async def _exchange(self, address, method, args):
            asked_at.append(asyncio.get_running_loop().time())
            outcome = asyncio.Future()
            outcome.set_result((Status.OK, ""))
            return SimpleNamespace(headers=headers, message=b"", outcome=outcome)

    async def main():
        clock = asyncio.get_running_loop().time
        args = TrustBundlesQuery(min_query_index=asked, max_query_time=wait_s * SECOND)
        started_at = clock()
        await Follower(None).call("127.0.0.1:8300", "Peering.TrustBundles", args, 700)
        assert clock() - started_at == pytest.approx(expected_s, abs=0.1)
        assert clock() - asked_at[-1] < 0.1, "the reply is old"
        assert len(asked_at) == (2 if expected_s else 1)

    run(main)


@pytest.mark.parametrize("method", [*READS, "TransferLeader"])
def test_a_grpc_call_needs_a_permission(method):
    async def main():
        cluster = Cluster(acl=AclOptions(enabled=True, default_allow=False))
        _, text = await GrpcCall(cluster, method).ended
        assert text.startswith("Permission denied")

    run(main)


def test_stored_peerings_are_listed():
    async def main():
        cluster = Cluster()
        cluster.state.restore([snapshot_state("extras.snap")])
        call = GrpcCall(cluster, "PeeringList")
        status, _ = await call.ended
        assert status is Status.OK
        assert b"other" in call.sent[0]

    run(main)
