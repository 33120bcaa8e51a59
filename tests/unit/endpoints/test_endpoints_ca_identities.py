"""The CA signs each identity in one spelling, and no name that passes for another."""

from __future__ import annotations

import random
from urllib.parse import quote

import pytest
from ca_identities import AGENT, CA, DOMAIN, KEY, SERVER, WEB, with_ca
from cryptography import x509

from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.rules import parse
from pyconsul.mesh.certificates import make_request
from pyconsul.types.errors import ConsulError, PermissionDeniedError
from pyconsul.types.mesh import CASignRequest

GATEWAY = f"spiffe://{DOMAIN}/gateway/mesh/dc/dc1"


async def signed(cluster, method, uri, *dns_names):
    """Return the alternative names of the issued certificate."""
    csr = make_request(KEY, uri, dns_names)
    value = (await cluster.ask(method, CASignRequest(csr=csr))).value
    value = getattr(value, "issued_cert", value)
    leaf = x509.load_pem_x509_certificate(getattr(value, "cert_pem", value).encode())
    names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName)
    return [name.value for name in names.value]


def spellings(uri, rng):
    """Yield URIs that a lenient parser takes for ``uri``."""
    yield from (uri + end for end in ("/", "?", "?a=b", "#a", "/.", "/x/..", "%2F"))
    yield uri.replace("spiffe", "SPIFFE")
    for domain in (DOMAIN.upper(), f"{DOMAIN}.", f"{DOMAIN}:443", f"u@{DOMAIN}"):
        yield uri.replace(DOMAIN, domain)
    for start in ("/", "/.", "/ap/default", "/ap/x"):
        yield uri.replace(DOMAIN, DOMAIN + start)
    for namespace in ("x", "Default", "%64efault", "*", "default%20"):
        yield uri.replace("/ns/default", f"/ns/{namespace}")
    yield uri.replace("dc1", "DC1")
    for _ in range(30):
        at = rng.randrange(len(uri))
        yield (
            uri[:at]
            + rng.choice(("%{:02x}", "%{:02X}")).format(ord(uri[at]))
            + uri[at + 1 :]
        )


@pytest.mark.parametrize(
    ("method", "uri", "names"),
    [
        ("ConnectCA.Sign", WEB, []),
        ("ConnectCA.Sign", GATEWAY, []),
        ("ConnectCA.Sign", AGENT, []),
        ("ConnectCA.Sign", SERVER, [f"server.dc1.peering.{DOMAIN}"]),
        ("AutoEncrypt.Sign", AGENT, ["localhost"]),
        ("ConnectCA.SignIntermediate", CA, []),
    ],
)
def test_no_other_spelling_of_an_identity_is_signed(method, uri, names):
    async def scenario(cluster):
        assert await signed(cluster, method, uri, *names) == [*names, uri]
        for other in sorted(set(spellings(uri, random.Random(48))) - {uri}):
            try:
                issued = await signed(cluster, method, other, *names)
            except ConsulError:
                continue
            # Only an agent's trust domain is corrected, because it cannot know it.
            assert other.endswith("/agent/client/dc/dc1/id/n1"), other
            assert issued == [*names, AGENT]

    with_ca(scenario)


@pytest.mark.parametrize(
    ("uri", "dns_name", "problem"),
    [
        (WEB.replace("default", "x"), "a", "has the namespace 'x', but only 'default'"),
        (WEB.replace("web", "%77eb"), "a", f"must be spelled {WEB}, not"),
        (WEB + "%ff", "a", "must be spelled"),
        (WEB, WEB.replace("web", "db"), "is not a host name"),
        (AGENT, WEB, "is not a host name"),
        (GATEWAY, "a,URI=b", "is not a host name"),
        (AGENT.replace("n1", "n" * 46 + ".server.dc1.consul"), "a", "only servers"),
    ],
)
def test_the_error_names_what_is_wrong(uri, dns_name, problem):
    async def scenario(cluster):
        with pytest.raises(ConsulError, match=problem):
            await signed(cluster, "ConnectCA.Sign", uri, dns_name)

    with_ca(scenario)


def test_unusual_names_that_agents_request_are_signed():
    async def scenario(cluster):
        hosts = ["*.ingress.consul", "_a.Example.com", "shop.example.com:8443"]
        for service in ("Web", "a b", "ü", "a:b@c", "100%"):
            uri = WEB.replace("web", quote(service, ":@"))
            assert await signed(cluster, "ConnectCA.Sign", uri, *hosts) == [*hosts, uri]
        uri = AGENT.replace("n1", "server.dc1.example.com")
        assert await signed(cluster, "AutoEncrypt.Sign", uri) == [uri]

    with_ca(scenario)


def test_each_identity_needs_its_own_permission():
    grants = {
        WEB: 'service "web" { policy = "write" }',
        WEB + "2": 'service "web2" { policy = "write" }',
        AGENT: 'node "n1" { policy = "write" }',
        AGENT + "2": 'node "n12" { policy = "write" }',
        GATEWAY: 'mesh = "write"',
        SERVER: 'acl = "write"',
    }

    async def scenario(cluster):
        for uri, needed in grants.items():
            names = [f"server.dc1.peering.{DOMAIN}"] if uri == SERVER else []
            csr = make_request(KEY, uri, names)
            for rules in (*grants.values(), needed.replace("write", "read")):
                authz = Authorizer(parse(rules), default_allow=False)
                signing = cluster.server.leaf_signer.sign(csr, authz)
                if rules == needed:
                    assert (await signing).cert_pem
                else:
                    with pytest.raises(PermissionDeniedError):
                        await signing

    with_ca(scenario)
