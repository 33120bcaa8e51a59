"""The leader's certificate authority: one root, in Consul's own records."""

from __future__ import annotations

import asyncio
import errno
import json
import time
from dataclasses import replace
from typing import Any

import polling
import pytest
from ca_clusters import CLUSTER, ON, ask, own_root, run
from cryptography import x509
from endpoints_fakes import Cluster, settle
from rpc_arguments import args_reader

from pyconsul.acl.authorizer import Authorizer
from pyconsul.endpoints.connect import ca_manager
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.mesh.certificates import make_key, make_request
from pyconsul.mesh.settings import Settings
from pyconsul.net.rpc.codec.methods import METHODS, RpcMethod
from pyconsul.state.tables.declared import CA_CONFIG, CA_PROVIDER_STATES, CA_ROOTS
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.gomsgpack import pack, unpack
from pyconsul.types.mesh import CASignRequest, SignedResponse


def test_the_first_leader_makes_a_root_and_the_next_keeps_it() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        status, first = await ask(cluster, "GET roots")  # waits for it
        [root] = first["Roots"]
        assert (status, root["ID"]) == (200, first["ActiveRootID"])
        assert first["TrustDomain"] == f"{CLUSTER}.consul"
        assert root["ExternalTrustDomain"] == CLUSTER
        found = x509.load_pem_x509_certificate(root["RootCert"].encode())
        assert found.serial_number == root["SerialNumber"]
        [state] = cluster.state.table(CA_PROVIDER_STATES).all()
        # What Consul 1.7 and 1.10 have it under, when no key was brought along.
        assert state.id.startswith("07:80:c8:de:f6:41:86:29:8f:9c:b8:17:d6:48")
        assert state.root_cert == root["RootCert"]
        assert "PRIVATE KEY" in state.private_key

        written = len(cluster.log.commands)
        cluster.log.lead(False)
        cluster.log.lead(True)
        await asyncio.sleep(0.01)
        assert await ask(cluster, "GET roots") == (200, first)
        assert len(cluster.log.commands) == written
        cluster.server.stop()

    run(main)


def test_a_root_in_the_making_never_replaces_the_root_of_a_restored_snapshot() -> None:
    async def main() -> None:
        old = Cluster(connect=ON)
        old.log.lead(True)
        _, wanted = await ask(old, "GET roots")
        old.server.stop()

        new = Cluster(connect=ON)
        started, finish = asyncio.Event(), asyncio.Event()
        create_root = new.server.ca._create_root

        async def slowly(*args: Any) -> Any:
            created = await create_root(*args)
            started.set()
            await finish.wait()
            return created

        new.server.ca._create_root = slowly
        new.log.lead(True)
        await started.wait()
        async with new.server.restoring():
            new.state.restore(old.state.snapshot().chunks())
            finish.set()
            await settle()  # Raft commits a barrier before it reports the restore.
            new.server.on_restored()
        await settle()
        assert await ask(new, "GET roots") == (200, wanted)
        new.server.stop()

    run(main)


def test_a_leader_that_stops_early_leaves_a_whole_authority_to_the_next() -> None:
    async def main() -> None:
        for steps in range(5):
            cluster = Cluster(connect=ON)
            cluster.log.lead(True)
            while len(cluster.log.commands) < steps:  # noqa: ASYNC110 - no event tells
                await asyncio.sleep(0)
            cluster.log.lead(False)
            await asyncio.sleep(0)
            cluster.log.lead(True)
            _, found = await ask(cluster, "GET roots")
            [root] = found["Roots"]
            [state] = cluster.state.table(CA_PROVIDER_STATES).all()
            assert state.root_cert == root["RootCert"]
            assert found["TrustDomain"] == f"{CLUSTER}.consul"
            cluster.server.stop()

    run(main)


def test_a_lack_of_descriptors_only_delays_the_first_root(monkeypatch) -> None:
    make_issuer = ca_manager._make_issuer

    def fail_once(*_: Any) -> None:
        monkeypatch.setattr(ca_manager, "_make_issuer", make_issuer)
        raise OSError(errno.EMFILE, "Too many open files")

    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        await polling.until_async(
            lambda: cluster.state.table(CA_ROOTS).all(), 30, pause=0.01
        )
        cluster.log.lead(False)

    monkeypatch.setattr(ca_manager, "_RETRY_S", 0.01)
    monkeypatch.setattr(ca_manager, "_make_issuer", fail_once)
    run(main)
    assert ca_manager._make_issuer is make_issuer


def test_a_misspelt_setting_in_a_file_stops_only_a_new_ca(caplog: Any) -> None:
    async def main() -> None:
        misspelt = {"cluster_id": CLUSTER, "leaf_cert_tlt": "24h"}
        options = ConnectOptions(enabled=True, ca_config=misspelt)
        new = Cluster(connect=options)
        new.log.lead(True)
        await asyncio.sleep(1)
        assert new.server.ca.roots() == []
        assert "did you mean leaf_cert_ttl?" in caplog.text
        new.server.stop()

        older = Cluster(connect=options)
        with pytest.MonkeyPatch.context() as older_release:
            older_release.setattr(ca_manager, "check_names", lambda *_: None)
            older.log.lead(True)
            await ask(older, "GET roots")
        caplog.clear()
        older.log.lead(False)
        older.log.lead(True)
        _, stored = await ask(older, "GET configuration")
        assert stored["Config"]["leaf_cert_tlt"] == "24h"
        stored["Config"]["LeafCertTTL"] = "48h"
        assert await ask(older, "PUT configuration", stored) == (200, "")
        await asyncio.sleep(1)
        assert "unknown CA setting" not in caplog.text
        older.server.stop()

    run(main)


def test_other_settings_are_kept_as_given_and_the_root_stays() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        _, before = await ask(cluster, "GET roots")
        wanted = {"Provider": "consul", "Config": {"leaf_cert_ttl": "48h"}}
        assert await ask(cluster, "PUT configuration", wanted) == (200, "")
        _, config = await ask(cluster, "GET configuration")
        assert config["Config"] == {"leaf_cert_ttl": "48h"}
        assert await ask(cluster, "GET roots") == (200, before)
        [held] = cluster.state.table(CA_CONFIG).all()
        assert held.cluster_id == CLUSTER

        for body, answer in [
            (
                {"Provider": "bogus"},
                (500, 'could not initialize provider: unknown CA provider "bogus"'),
            ),
            (
                {"Provider": "consul", "Config": {"LeafCertTTL": "1s"}},
                (
                    500,
                    "error configuring provider: "
                    "leaf cert TTL must be greater or equal than 1h0m0s",
                ),
            ),
            (
                {"Provider": "consul", "State": {"a": "b"}},
                (
                    400,
                    "Provider State is read-only. It must be omitted "
                    "or identical to the current value",
                ),
            ),
        ]:
            assert await ask(cluster, "PUT configuration", body) == answer
        cluster.server.stop()

    run(main)


def load(pem: str) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(pem.encode())


def test_who_knows_only_the_old_root_trusts_what_the_new_one_signs() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        _, before = await ask(cluster, "GET roots")
        wanted = own_root()
        assert await ask(cluster, "PUT configuration", wanted) == (200, "")
        _, after = await ask(cluster, "GET roots")
        assert after["ActiveRootID"] != before["ActiveRootID"]
        assert sorted(one["Active"] for one in after["Roots"]) == [False, True]
        [old] = load(before["Roots"][0]["RootCert"])
        [new] = load(wanted["Config"]["RootCert"])
        leaf, crossed = load((await sign(cluster, WEB)).cert_pem)
        leaf.verify_directly_issued_by(new)
        leaf.verify_directly_issued_by(crossed)
        crossed.verify_directly_issued_by(old)
        # Only the key of the root that signs is kept.
        [state] = cluster.state.table(CA_PROVIDER_STATES).all()
        assert state.private_key == wanted["Config"]["PrivateKey"]
        cluster.server.stop()

    run(main)


def test_a_shown_configuration_can_be_given_back() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        await ask(cluster, "GET roots")
        await ask(cluster, "PUT configuration", own_root())
        before = await ask(cluster, "GET roots")
        _, shown = await ask(cluster, "GET configuration")
        assert "PRIVATE KEY" not in json.dumps(shown)
        shown["Config"]["LeafCertTTL"] = "24h"
        assert await ask(cluster, "PUT configuration", shown) == (200, "")
        assert await ask(cluster, "GET roots") == before
        cluster.server.stop()

    run(main)


def test_a_root_goes_when_nothing_it_signed_is_valid(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        await ask(cluster, "GET roots")
        await ask(cluster, "PUT configuration", own_root(LeafCertTTL="1h"))
        await cluster.server.ca.prune()
        assert len((await ask(cluster, "GET roots"))[1]["Roots"]) == 2
        later = time.time_ns() + 3 * HOUR
        monkeypatch.setattr(time, "time_ns", lambda: later)
        await cluster.server.ca.prune()  # The wall clock alone removes nothing.
        assert len((await ask(cluster, "GET roots"))[1]["Roots"]) == 2
        system, elapsed = cluster.server.clock.system, time.monotonic_ns() + 3 * HOUR
        monkeypatch.setattr(system, "monotonic_ns", lambda: elapsed)
        system.step(3 * 3600)
        await cluster.server.ca.prune()
        _, found = await ask(cluster, "GET roots")
        assert [one["Active"] for one in found["Roots"]] == [True]
        cluster.server.stop()

    run(main)


def request_for(uri: str, *names: str) -> str:
    """Return a certificate signing request, as agents make them."""
    return make_request(make_key(Settings()), uri, names, ("127.0.0.1",))


async def sign(
    cluster: Cluster,
    uri: str,
    method: str = "ConnectCA.Sign",
    *names: str,
) -> Any:
    """Have a certificate signed, over the wire."""
    return await _sign(cluster, request_for(uri, *names), METHODS[method])


async def _sign(cluster: Cluster, csr: str, method: RpcMethod) -> Any:
    sent = pack(method.args_to_plain(CASignRequest(csr=csr)))
    args = args_reader(method)(unpack(sent))
    answer = pack(method.reply_to_plain(await cluster.ask(method.name, args), args))
    return method.reply_from_plain(unpack(answer), args).value


WEB = f"spiffe://{CLUSTER}.consul/ns/default/dc/dc1/svc/web"


def test_leaves_are_signed_by_the_active_root() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        _, found = await ask(cluster, "GET roots")
        issued = await sign(cluster, WEB)
        assert (issued.service, issued.service_uri) == ("web", WEB)
        root = x509.load_pem_x509_certificate(found["Roots"][0]["RootCert"].encode())
        leaf = x509.load_pem_x509_certificate(issued.cert_pem.encode())
        leaf.verify_directly_issued_by(root)
        assert int(issued.serial_number.replace(":", ""), 16) == leaf.serial_number
        assert leaf.serial_number == root.serial_number + 1
        assert issued.modify_index == cluster.log.index

        agent = f"spiffe://{CLUSTER}.consul/agent/client/dc/dc1/id/n1"
        issued = await sign(cluster, agent)
        assert (issued.agent, issued.agent_uri) == ("n1", agent)
        cluster.server.stop()

    run(main)


@pytest.mark.parametrize(
    ("uri", "problem"),
    [
        (
            WEB.replace(CLUSTER, "other"),
            "SPIFFE ID in CSR from a different trust domain: "
            f"other.consul, we are {CLUSTER}.consul",
        ),
        (
            WEB.replace("dc1", "dc2"),
            "SPIFFE ID in CSR from a different datacenter: dc2, we are dc1",
        ),
        (f"{WEB}/x", f"SPIFFE ID is not in the expected format: {WEB}/x"),
    ],
)
def test_others_names_are_not_signed(uri: str, problem: str) -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        await ask(cluster, "GET roots")
        with pytest.raises(ConsulError) as raised:
            await sign(cluster, uri)
        assert str(raised.value) == problem
        cluster.server.stop()

    run(main)


def test_a_consul_server_gets_a_certificate_for_peering_only() -> None:
    uri = f"spiffe://{CLUSTER}.consul/agent/server/dc/dc1"
    name = f"server.dc1.peering.{CLUSTER}.consul"

    async def main() -> None:
        cluster = Cluster(connect=replace(ON, auto_encrypt_tls=True))
        cluster.log.lead(True)
        await ask(cluster, "GET roots")
        csr = make_request(make_key(Settings()), uri, [name])
        [leaf] = load((await _sign(cluster, csr, METHODS["ConnectCA.Sign"])).cert_pem)
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        assert {item.value for item in names.value} == {uri, name}
        with pytest.raises(ConsulError, match="must have only the name"):
            await sign(cluster, uri, "ConnectCA.Sign", "server.dc1.consul")
        with pytest.raises(ConsulError, match="only agent certificates"):
            await _sign(cluster, csr, METHODS["AutoEncrypt.Sign"])
        with pytest.raises(ConsulError, match="only servers may have the name"):
            await sign(cluster, WEB, "ConnectCA.Sign", name)
        # With this default policy, a token has every permission except acl:write.
        with pytest.raises(PermissionDeniedError):
            await cluster.server.leaf_signer.sign(
                csr, Authorizer([], default_allow=True)
            )
        cluster.server.stop()

    run(main)


def test_an_agent_without_a_certificate_gets_all_it_needs() -> None:
    async def main() -> None:
        on = replace(ON, auto_encrypt_tls=True, server_cas=lambda: ["CA"])
        cluster = Cluster(connect=on)
        cluster.log.lead(True)
        _, found = await ask(cluster, "GET roots")
        unknown = "spiffe://dummy.consul/agent/client/dc/dc1/id/n7"
        answer = await sign(cluster, unknown, "AutoEncrypt.Sign")
        assert isinstance(answer, SignedResponse)
        ours = unknown.replace("dummy", CLUSTER)
        assert answer.issued_cert.agent_uri == ours
        assert answer.connect_ca_roots.active_root_id == found["ActiveRootID"]
        assert (answer.manual_ca_roots, answer.gossip_key) == (["CA"], "")
        [leaf] = load(answer.issued_cert.cert_pem)
        assert leaf.subject.rfc4514_string() == "CN=n7.agnt.11111111.consul"
        for name in ("Server.dc1.consul", "*.dc1.consul", "server.dc2.consul"):
            with pytest.raises(ConsulError, match="only servers may have the name"):
                await sign(cluster, unknown, "AutoEncrypt.Sign", name)
        with pytest.raises(ConsulError, match="only agent certificates"):
            await sign(cluster, WEB, "AutoEncrypt.Sign")
        cluster.server.stop()

        cluster = Cluster(connect=ON)
        with pytest.raises(
            ConsulError, match=r"auto_encrypt\.allow_tls is not enabled"
        ):
            await sign(cluster, unknown, "AutoEncrypt.Sign")

    run(main)


def test_a_request_with_too_many_names_is_not_signed() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        await ask(cluster, "GET roots")
        for count in (1001, 20_000):
            names = [f"n{number}.test" for number in range(count)]
            with pytest.raises(ConsulError, match="Request too large: the CSR has"):
                await sign(cluster, WEB, "ConnectCA.Sign", *names)
        cluster.server.stop()

    run(main)


def test_more_than_the_rate_waits() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON)
        cluster.log.lead(True)
        await ask(cluster, "GET roots")
        body = {"Provider": "consul", "Config": {"CSRMaxPerSecond": 20}}
        assert await ask(cluster, "PUT configuration", body) == (200, "")
        began = cluster.server.now()
        issued = await asyncio.gather(*[sign(cluster, WEB) for _ in range(5)])
        assert 0.19 < cluster.server.now() - began < 2
        assert len({one.serial_number for one in issued}) == 5
        cluster.server.stop()

    run(main)


def test_secondary_datacenters_make_no_root_of_their_own() -> None:
    async def main() -> None:
        cluster = Cluster(connect=ON, primary_datacenter="dc0")
        cluster.log.lead(True)
        await asyncio.sleep(0.01)
        assert not cluster.state.table(CA_ROOTS).all()
        missing = (500, "CA has not finished initializing")
        assert await ask(cluster, "GET roots") == missing
        cluster.server.stop()

    run(main)
