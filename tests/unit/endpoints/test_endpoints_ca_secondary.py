"""Another datacenter signs with a key of its own, below the primary's root."""

from __future__ import annotations

import asyncio
from typing import Any

import idle_time
import polling
import pytest
from ca_clusters import CLUSTER, ON, ask, eventually, own_root, run
from cryptography import x509
from endpoints_fakes import Cluster, settle
from endpoints_pool import server

from pyconsul.endpoints import mesh_enabled
from pyconsul.endpoints.context import ConnectOptions
from pyconsul.mesh.certificates import make_key, make_request
from pyconsul.mesh.settings import Settings
from pyconsul.serf.member import MemberEvent
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CASignRequest, IssuedCert

WEB = f"spiffe://{CLUSTER}.consul/ns/default/dc/dc2/svc/web"


class Wan:
    """Asks the primary datacenter."""

    def __init__(self, primary: Cluster) -> None:
        self._primary = primary

    def call(self, method: str, args: Any) -> Any:
        return self._primary.server.call(method, args)


async def federated() -> tuple[Cluster, Cluster]:
    first = Cluster(connect=ON)
    first.log.lead(True)
    await ask(first, "GET roots")
    second = Cluster(
        datacenter="dc2",
        primary_datacenter="dc1",
        connect=ConnectOptions(enabled=True),
    )
    second.server.wan = Wan(first)
    second.log.lead(True)
    return first, second


async def roots(cluster: Cluster, active: str = "") -> dict[str, Any]:
    """Return the roots once there are some, and the active one is this."""

    async def current():
        status, found = await ask(cluster, "GET roots")
        return status == 200 and active in ("", found["ActiveRootID"]) and found

    return await polling.until_async(current, 10, pause=0.01)


async def issued(cluster: Cluster) -> list[x509.Certificate]:
    args = CASignRequest(csr=make_request(make_key(Settings()), WEB))
    leaf: IssuedCert = (await cluster.ask("ConnectCA.Sign", args)).value
    return x509.load_pem_x509_certificates(leaf.cert_pem.encode())


def test_services_of_both_datacenters_trust_one_root() -> None:
    async def main() -> None:
        first, second = await federated()
        theirs, ours = await roots(first), await roots(second)
        assert ours["ActiveRootID"] == theirs["ActiveRootID"]
        assert ours["TrustDomain"] == theirs["TrustDomain"]
        leaf, authority = await issued(second)
        [root] = theirs["Roots"]
        leaf.verify_directly_issued_by(authority)
        authority.verify_directly_issued_by(
            x509.load_pem_x509_certificate(root["RootCert"].encode())
        )
        # Nothing is written again as long as nothing changes.
        written = len(second.log.commands)
        second.log.lead(False)
        second.log.lead(True)
        await asyncio.sleep(0.05)
        assert len(second.log.commands) == written

        body = own_root()
        assert (await ask(second, "PUT configuration", body))[0] == 500
        assert await ask(first, "PUT configuration", body) == (200, "")
        active = (await roots(first))["ActiveRootID"]
        assert active != theirs["ActiveRootID"]
        changed = await roots(second, active)
        assert len(changed["Roots"]) == 2
        root = next(one for one in changed["Roots"] if one["Active"])
        leaf, authority, crossed = await issued(second)
        leaf.verify_directly_issued_by(authority)
        authority.verify_directly_issued_by(crossed)
        assert (
            x509.load_pem_x509_certificate(root["RootCert"].encode()).public_key()
            == crossed.public_key()
        )
        for one in (first, second):
            one.server.stop()

    run(main)


def test_a_secondary_has_its_own_settings_and_signing_key_id() -> None:
    async def main() -> None:
        first, second = await federated()
        [root] = (await roots(second))["Roots"]
        body = {"Provider": "consul", "Config": {"LeafCertTTL": "2h"}}
        assert await ask(second, "PUT configuration", body) == (200, "")
        leaf, _ = await issued(second)
        lifetime = leaf.not_valid_after_utc - leaf.not_valid_before_utc
        assert lifetime.total_seconds() // 3600 == 2
        signer = leaf.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier)
        assert root["SigningKeyID"] == signer.value.key_identifier.hex(":")
        _, config = await ask(first, "GET configuration")
        assert config["Config"]["LeafCertTTL"] == "72h"
        for one in (first, second):
            one.server.stop()

    run(main)


def test_only_an_authority_of_this_domain_is_signed() -> None:
    async def main() -> None:
        first, second = await federated()
        key = make_key(Settings())
        for uri in (WEB, "spiffe://other.consul"):
            args = CASignRequest(csr=make_request(key, uri))
            with pytest.raises(
                ConsulError, match="a CA certificate must have the single URI"
            ):
                await first.ask("ConnectCA.SignIntermediate", args)
        await roots(second)
        with pytest.raises(ConsulError, match="only the primary datacenter"):
            await second.ask("ConnectCA.SignIntermediate", args)
        for one in (first, second):
            one.server.stop()

    run(main)


BY_DEFAULT = ConnectOptions(enabled=True, by_default=True)


def test_the_default_mesh_waits_for_the_last_older_server(monkeypatch):
    monkeypatch.setattr(mesh_enabled, "POLL_S", 0.001)

    async def main():
        cluster = Cluster(connect=BY_DEFAULT)
        older = cluster.server.older_servers
        older.on_members(MemberEvent(kind="join", members=[server(2)]))
        cluster.log.lead(True)
        await settle()
        assert cluster.server.ca.config() is None
        assert "Connect must be enabled" in (await ask(cluster, "GET roots"))[1]
        older.on_members(MemberEvent(kind="reap", members=[server(2)]))
        await eventually(cluster.server.ca.roots)
        older.on_members(MemberEvent(kind="join", members=[server(2)]))
        assert (await ask(cluster, "GET roots"))[0] == 200
        cluster.log.lead(False)

    idle_time.run(main())


def test_another_key_size_rotates_the_root_even_after_a_failed_attempt():
    async def main():
        first, second = await federated()
        old = (await roots(second))["ActiveRootID"]
        body = {"Provider": "consul", "Config": {"PrivateKeyBits": 384}}
        propose = first.log.propose

        def fail_at_the_roots(command):
            first.log.failures = int(b"set-roots-config" in command)
            return propose(command)

        first.log.propose = fail_at_the_roots
        assert (await ask(first, "PUT configuration", body))[0] == 500
        authority = first.server.ca
        assert authority.signer().certificate == authority.active_root().root_cert
        first.log.propose = propose
        for config in (body, body, body | {"Config": {}}):
            for cluster in (second, first):
                assert await ask(cluster, "PUT configuration", config) == (200, "")
            await roots(second, authority.active_root().id)
        found = [(root.id == old, root.private_key_bits) for root in authority.roots()]
        assert sorted(found) == [(False, 384), (True, 256)]
        assert len(authority.provider_states()) == 1
        _, intermediate, crossed = await issued(second)
        intermediate.verify_directly_issued_by(crossed)
        for cluster in (first, second):
            cluster.server.stop()

    idle_time.run(main())


def test_a_primary_without_a_mesh_is_no_fault_of_a_default_secondary(caplog):
    async def main():
        off, on = Cluster(), Cluster(connect=ON)
        second = Cluster(datacenter="dc2", primary_datacenter="dc1", connect=BY_DEFAULT)
        second.server.wan = Wan(off)
        for cluster in (off, second):
            cluster.log.lead(True)
        replication = second.server.replication
        await settle()
        await eventually(lambda: replication.progress["authority"].error)
        assert "authority" not in [one.name for one in replication.status().copies]
        assert "replication failed" not in caplog.text
        on.state.restore(off.state.snapshot().chunks())
        on.log.index = off.log.index
        on.log.lead(True)
        await eventually(on.server.ca.roots)
        second.server.wan = Wan(on)
        replication.retry_now()
        await eventually(lambda: replication.is_up_to_date("authority"))
        assert "authority" in [one.name for one in replication.status().copies]
        assert len(await issued(second)) == 2
        for cluster in (off, on, second):
            cluster.log.lead(False)

    idle_time.run(main())
