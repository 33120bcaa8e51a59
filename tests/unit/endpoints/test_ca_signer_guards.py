"""The CA's signer enforces its limits exactly, and checks each part of a request."""

import asyncio
from dataclasses import replace

import pytest
from ca_identities import AGENT, CA, DOMAIN, KEY, SERVER, WEB, with_ca
from endpoints_fakes import Cluster, run

from pyconsul.acl.authorizer import ALLOW_ALL, Authorizer
from pyconsul.mesh.certificates import make_request, read_request
from pyconsul.mesh.leaf_identity import requested_identity
from pyconsul.mesh.server_names import ServerIdentity
from pyconsul.types.errors import (
    ConsulError,
    PermissionDeniedError,
    TooLargeError,
    TooManyRequestsError,
)
from pyconsul_client.mesh.names import SpiffeError


def test_a_request_has_at_most_64_kib_and_1000_names():
    async def scenario(cluster):
        signer = cluster.server.leaf_signer
        names = [f"n{number}.test" for number in range(999)]
        csr = make_request(KEY, WEB, names, ["127.0.0.1"]).ljust(65_536, "\n")
        assert (await signer.sign(csr, ALLOW_ALL)).service == "web"
        with pytest.raises(TooLargeError, match="65537 bytes"):
            await signer.sign(csr + "\n", ALLOW_ALL)
        with pytest.raises(TooLargeError, match="65537 bytes"):
            await signer.sign_intermediate(csr + "\n")
        csr = make_request(KEY, WEB, names, ["127.0.0.1", "127.0.0.2"])
        with pytest.raises(TooLargeError, match="1001 DNS names"):
            await signer.sign(csr, ALLOW_ALL)

    with_ca(scenario)


def test_512_requests_wait_for_the_rate_limit_and_a_rejected_one_delays_no_other():
    async def main():
        server = Cluster().server
        began = server.now()

        async def admitted_after(per_second=4):
            await server.leaf_signer._throttle(per_second)
            return server.now() - began

        for _ in range(2):
            began = server.now()
            requests = [asyncio.create_task(admitted_after()) for _ in range(513)]
            await asyncio.sleep(0)
            with pytest.raises(TooManyRequestsError):
                await admitted_after()
            assert await admitted_after(per_second=0) == 0
            assert await asyncio.gather(*requests) == [n / 4 for n in range(513)]
            assert await admitted_after() == 513 / 4
            await asyncio.sleep(10)

    run(main)


def test_a_result_and_a_denial_name_only_the_requested_identity():
    async def scenario(cluster):
        sign = cluster.server.leaf_signer.sign
        for uri, fields in (
            (WEB, ("web", WEB, "", "")),
            (AGENT, ("", "", "n1", AGENT)),
        ):
            leaf = await sign(make_request(KEY, uri), ALLOW_ALL)
            assert (
                leaf.service,
                leaf.service_uri,
                leaf.agent,
                leaf.agent_uri,
            ) == fields
        with pytest.raises(PermissionDeniedError, match="web"):
            await sign(make_request(KEY, WEB), Authorizer([], default_allow=False))
        with pytest.raises(ConsulError, match="only agent certificates"):
            await sign(make_request(KEY, WEB), ALLOW_ALL, agents_only=True)
        with pytest.raises(ConsulError, match="only servers"):
            await sign(make_request(KEY, WEB, ["server.dc1.example.com"]), ALLOW_ALL)

    with_ca(scenario)


def test_an_external_provider_gets_only_a_request_for_the_trust_domain():
    class Provider:
        auth = None

        def sign(self, root, csr, domain, ttl):
            received.append((csr, domain))
            return "signed"

    async def scenario(cluster):
        cluster.server.ca.provider = Provider
        sign = cluster.server.leaf_signer.sign_intermediate
        for uri in (WEB, "spiffe://other.consul"):
            with pytest.raises(ConsulError, match="trust domain as its only URI"):
                await sign(make_request(KEY, uri))
        with pytest.raises(ConsulError, match="no PEM-encoded data"):
            await sign("text")
        csr = make_request(KEY, CA)
        assert await sign(csr) == "signed"
        assert received == [(csr, DOMAIN)]

    received = []
    with_ca(scenario)


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"uris": ()}, "one URI, not 0"),
        ({"uris": (SERVER, WEB)}, "one URI, not 2"),
        ({"addresses": ("127.0.0.1",)}, "only the name peering"),
        ({"dns_names": ()}, "only the name peering"),
        ({"dns_names": ("peering", "other")}, "only the name peering"),
        ({"uris": (WEB.replace("dc1", "dc2"),)}, "different datacenter"),
        ({"uris": (WEB.replace(DOMAIN, "other.consul"),)}, "different trust domain"),
    ],
)
def test_one_wrong_field_invalidates_a_request(fields, problem):
    servers = ServerIdentity(DOMAIN, "dc1")
    request = read_request(make_request(KEY, SERVER, ["peering"]))
    assert requested_identity(request, servers, "peering") == servers
    with pytest.raises(SpiffeError, match=problem):
        requested_identity(replace(request, **fields), servers, "peering")
