"""Each signer issues valid certificates from CAs that OpenSSL has created."""

import os
import shutil
import ssl
import subprocess
import time
from contextlib import suppress

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from pyconsul.cli.commands.tls.certificates import issue_certificate, load_ca
from pyconsul.mesh import certificates as mesh
from pyconsul.mesh.server_names import ServerIdentity
from pyconsul.mesh.settings import Settings
from pyconsul.types.durations import HOUR
from pyconsul_template.functions import sprig_certificates

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
NAME = "server.dc1.consul"
DOMAIN = "11111111-2222-3333-4444-555555555555.consul"
KEYS = {
    "sec1": "ecparam -name prime256v1 -genkey -noout",
    "ec-parameters": "ecparam -name secp384r1 -genkey",
    "ec-pkcs8": "genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256",
    "rsa-pkcs1": "genrsa -traditional",
    "rsa-pkcs8": "genpkey -algorithm RSA",
    "ed25519": "genpkey -algorithm ED25519",
    "ed448": "genpkey -algorithm ED448",
    "pss": "genpkey -algorithm RSA-PSS",
    "pss-sha256": "genpkey -algorithm RSA-PSS -pkeyopt rsa_pss_keygen_md:sha256",
    "pss-sha384": "genpkey -algorithm RSA-PSS -pkeyopt rsa_pss_keygen_md:sha384"
    " -pkeyopt rsa_pss_keygen_mgf1_md:sha512 -pkeyopt rsa_pss_keygen_saltlen:64",
    "pss-sha224": "genpkey -algorithm RSA-PSS -pkeyopt rsa_pss_keygen_md:sha224",
}
REFUSED_KEYS = {
    f"pss-{digest}": f"genpkey -algorithm RSA-PSS -pkeyopt rsa_pss_keygen_md:{digest}"
    for digest in ("sha1", "sha512-224", "sha512-256")
}
T61 = {"mask": "default", "subject": "/O=Müller/CN=CA"}
CAS = {
    **{key: {"key": key} for key in KEYS},
    "sha1-id": {"key_id": "hash"},
    "short-id": {"key_id": "01020304"},
    "no-id": {"key_id": "none"},
    "printable": {"mask": "default"},
    "bmp": {"mask": "MASK:0x800", "subject": "/CN=Zoë"},
    "non-ascii": {"subject": "/CN=Zoë"},
    "multi-valued": {"subject": "/DC=org/O=b+OU=a/emailAddress=ca@example.org"},
    "intermediate": {"is_intermediate": True},
    "t61-authority": {**T61, "authority": "keyid:always,issuer:always"},
    "pss-intermediate": {"key": "pss-sha384", "is_intermediate": True},
    **{
        f"t61-{key}": {"key": key, **T61}
        for key in ("sec1", "rsa-pkcs8", "ed25519", "pss")
    },
}


def openssl(directory, command, *more):
    arguments = ["openssl", *command.split(), *more]
    done = subprocess.run(arguments, cwd=directory, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def make_ca(
    directory,
    name="ca",
    key="sec1",
    key_id="ab" * 32,
    mask="utf8only",
    subject="/O=Example/CN=Agent CA",
    is_intermediate=False,
    constraints="",
    authority="none",
):
    """Return a CA's certificate and key, and write its root to ``root.pem``."""
    generate = (KEYS | REFUSED_KEYS)[key]
    (directory / f"{name}.key").write_text(openssl(directory, generate))
    (directory / "req.cnf").write_text(f"[req]\nstring_mask={mask}\n")
    command = f"req -x509 -new -utf8 -config req.cnf -key {name}.key -out {name}.pem"
    command += " -addext basicConstraints=critical,CA:TRUE"
    command += " -addext keyUsage=critical,keyCertSign,cRLSign"
    command += f" -addext subjectKeyIdentifier={key_id}"
    if constraints:
        command += f" -addext nameConstraints=critical,{constraints}"
    if is_intermediate:
        make_ca(directory, "root", key_id="hash", subject="/CN=Root")
        command += " -CA root.pem -CAkey root.key -addext authorityKeyIdentifier=keyid"
    else:
        command += f" -addext authorityKeyIdentifier={authority}"
    openssl(directory, command, "-subj", subject)
    pem = (directory / f"{name}.pem").read_text()
    if not is_intermediate:
        (directory / "root.pem").write_text(pem)
    return pem, (directory / f"{name}.key").read_text()


def by_command(ca, key):
    authority = load_ca(ca.encode(), key.encode())
    pair = issue_certificate(authority, "server", "dc1", "consul", 1)
    return pair.certificate.decode(), pair.key.decode()


def by_template(ca, key):
    own = sprig_certificates.private_key("ecdsa")
    issuer = {"Cert": ca, "Key": key}
    return sprig_certificates.signed(NAME, [], [NAME], 1, issuer, own)["Cert"], own


def by_mesh(ca, key):
    issuer = mesh.configured_root(Settings(root_cert=ca, private_key=key))
    name = ServerIdentity(trust_domain=DOMAIN, datacenter="dc1")
    return mesh.make_server_leaf(issuer, name, NAME, time.time_ns(), HOUR)


def by_secondary(ca, key):
    own, csr = mesh.make_intermediate_request(Settings(), DOMAIN)
    issuer, request = (
        mesh.Issuer(certificate=ca, private_key=key),
        mesh.read_request(csr),
    )
    signed = mesh.sign_intermediate(issuer, request, DOMAIN, 7, time.time_ns(), HOUR)
    leaf, leaf_key = by_mesh(signed, own)
    return leaf + signed, leaf_key


def by_cross_signed_root(ca, key):
    new = mesh.make_root(DOMAIN, Settings(), 7, time.time_ns() - HOUR)
    old = mesh.Issuer(certificate=ca, private_key=key)
    signed = mesh.cross_sign(old, new.certificate, 8, time.time_ns())
    leaf, leaf_key = by_mesh(new.certificate, new.private_key)
    return leaf + signed, leaf_key


SIGNERS = [by_command, by_template, by_mesh, by_secondary, by_cross_signed_root]


def handshake(directory, is_strict):
    """Complete a mutual TLS handshake in which both sides trust only the root."""
    one, other, ends = ssl.MemoryBIO(), ssl.MemoryBIO(), []
    for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER):
        context = ssl.SSLContext(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT if is_strict else 0
        context.load_verify_locations(directory / "root.pem")
        context.load_cert_chain(directory / "chain.pem", directory / "leaf.key")
        name = None if ends else NAME
        ends.append(context.wrap_bio(one, other, bool(ends), name))
        one, other = other, one
    for end in ends * 3:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    assert all(end.getpeercert() for end in ends)


@pytest.mark.parametrize("signer", SIGNERS)
@pytest.mark.parametrize("kind", CAS)
def test_a_certificate_from_a_foreign_ca_verifies(tmp_path, kind, signer):
    ca, key = make_ca(tmp_path, **CAS[kind])
    is_edwards = CAS[kind].get("key", "").startswith("ed")
    if is_edwards and signer not in (by_command, by_template):
        with pytest.raises(mesh.CertificateError, match=r"EC (n)?or RSA"):
            signer(ca, key)
        return
    chain, leaf_key = signer(ca, key)
    (tmp_path / "chain.pem").write_text(chain + ca)
    (tmp_path / "leaf.key").write_text(leaf_key)
    issued = x509.load_pem_x509_certificates(chain.encode())[-1]
    (tmp_path / "issued.pem").write_bytes(issued.public_bytes(Encoding.PEM))
    # Go compares the names byte by byte, whereas OpenSSL normalizes them.
    dump = "x509 -noout -nameopt dump_all,dump_der,sep_comma_plus -in"
    subject = openssl(tmp_path, f"{dump} ca.pem -subject")
    issuer = openssl(tmp_path, f"{dump} issued.pem -issuer")
    assert issuer.removeprefix("issuer") == subject.removeprefix("subject")
    openssl(tmp_path, "verify -CAfile root.pem -untrusted chain.pem chain.pem")
    # Strict verification rejects a CA that has no key identifier.
    handshake(tmp_path, is_strict=kind != "no-id")


@pytest.mark.parametrize("kind", ["sec1", "multi-valued", "t61-authority"])
def test_a_foreign_root_is_cross_signed(tmp_path, kind):
    new, new_key = make_ca(tmp_path, **CAS[kind])
    old, old_key = make_ca(tmp_path, "old", subject="/CN=Old", key_id="hash")
    issuer = mesh.Issuer(certificate=old, private_key=old_key)
    signed = mesh.cross_sign(issuer, new, 8, time.time_ns())
    leaf, leaf_key = by_mesh(new, new_key)
    (tmp_path / "chain.pem").write_text(leaf + signed)
    (tmp_path / "leaf.key").write_text(leaf_key)
    handshake(tmp_path, is_strict=True)


@pytest.mark.parametrize("signer", SIGNERS)
@pytest.mark.parametrize("key", REFUSED_KEYS)
def test_a_key_that_needs_an_unsupported_hash_is_refused(tmp_path, key, signer):
    with pytest.raises(ValueError, match="limited to an unsupported hash"):
        signer(*make_ca(tmp_path, key=key))


@pytest.mark.parametrize("key", REFUSED_KEYS)
def test_the_mesh_refuses_a_root_that_cannot_sign_before_it_rotates(tmp_path, key):
    ca, private_key = make_ca(tmp_path, key=key)
    with pytest.raises(ValueError, match="it must allow SHA-256"):
        mesh.configured_root(Settings(root_cert=ca, private_key=private_key))


@pytest.mark.parametrize(
    ("constraints", "refused"),
    [
        ("permitted;DNS:consul,permitted;DNS:localhost", ""),
        ("permitted;DNS:.CONSUL,permitted;DNS:localhost,permitted;email:a.org", ""),
        ("permitted;IP:127.0.0.0/255.0.0.0,excluded;IP:::/::", ""),
        ("excluded;DNS:dc2.consul,excluded;DNS:.localhost,excluded;DNS:host", ""),
        ("permitted;DNS:consul", "localhost"),
        ("permitted;DNS:consul,permitted;DNS:.localhost", "localhost"),
        ("excluded;DNS:dc1.consul", NAME),
        ("permitted;IP:10.0.0.0/255.0.0.0", "127.0.0.1"),
        ("excluded;IP:0.0.0.0/0.0.0.0", "127.0.0.1"),
    ],
)
def test_the_command_refuses_exactly_the_names_that_openssl_rejects(
    tmp_path, constraints, refused
):
    ca, key = make_ca(tmp_path, constraints=constraints)
    names = [NAME, "localhost"]
    issuer = {"Cert": ca, "Key": key}
    unchecked = sprig_certificates.signed(NAME, ["127.0.0.1"], names, 1, issuer, key)
    verify = "verify -CAfile ca.pem leaf.pem"
    if refused:
        (tmp_path / "leaf.pem").write_text(unchecked["Cert"])
        with pytest.raises(AssertionError, match="subtree violation"):
            openssl(tmp_path, verify)
        with pytest.raises(ValueError, match=f'name constraints .* "{refused}"'):
            by_command(ca, key)
    else:
        (tmp_path / "leaf.pem").write_text(by_command(ca, key)[0])
        openssl(tmp_path, verify)


@pytest.mark.parametrize(
    ("extensions", "rejected"),
    [
        ("basicConstraints=CA:TRUE", ""),
        ("basicConstraints=CA:FALSE", "server client cli"),
        ("basicConstraints=CA:TRUE keyUsage=digitalSignature", "server client cli"),
        ("basicConstraints=CA:TRUE extendedKeyUsage=clientAuth", "server"),
    ],
)
def test_only_a_certificate_that_agents_accept_is_saved(
    run, tmp_path, monkeypatch, extensions, rejected
):
    monkeypatch.chdir(tmp_path)
    command = "req -x509 -newkey ed25519 -nodes -subj /CN=CA"
    added = [word for one in extensions.split() for word in ("-addext", one)]
    openssl(tmp_path, f"{command} -config {os.devnull} -keyout key -out ca", *added)
    for kind in ("server", "client", "cli"):
        status, _, error = run(
            "tls", "cert", "create", f"-{kind}", "-ca=ca", "-key=key"
        )
        is_rejected = kind in rejected.split()
        assert (status, "would reject" in error) == (is_rejected, is_rejected), error
        assert len([*tmp_path.glob(f"dc1-{kind}-*")]) == (0 if is_rejected else 2)
