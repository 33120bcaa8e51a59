"""After a renewal, a TLS client sees the same as at a newly started HAProxy."""

import asyncio
import contextlib
import itertools
import re
import socket
import ssl
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from haproxy_clients import get
from haproxy_process import GLOBAL, VERSIONS, running_haproxy
from scale import scaled
from site_certificates import SiteCa

from pyconsul_template.actions.haproxy import loaded_files
from pyconsul_template.actions.haproxy.connection import Worker
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError

pytestmark = [pytest.mark.interop, pytest.mark.parametrize("program", VERSIONS)]
CONFIG = f"""{GLOBAL}
defaults
  mode http
  timeout client 30s
frontend f
  bind "$SOCKET.tls" ssl SOURCE verify required ca-file ca.crt alpn http/1.1 \
    ciphersuites TLS_AES_128_GCM_SHA256
  http-request return status 200
"""
FILES, DIRECTORY, LIST = "crt d/a crt d/b crt d/c", "crt d", "crt-list list"
NAMES = ("a.test", "b.test", "B.test", "x.test", "*.test")
FILTERS = ("", "", "!*", "*", "!a.test", "x.test", "b.test", "*.test !b.test", "* y")
CA = SiteCa()


class Site:
    """The certificates ``a``, ``b`` and ``c``, of which the first is the default."""

    def __init__(self, program, directory, stack):
        self.program, self.directory, self.stack = program, directory, stack
        self.labels, self.clients = {}, {}
        (directory / "d").mkdir()
        (directory / "ca.crt").write_text(CA.pem)
        (directory / "client").write_text("".join(CA.issue("client")))
        for kind in ("anonymous", "known"):
            context = self.clients[kind] = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            context.set_alpn_protocols(["http/1.1"])
        self.clients["known"].load_cert_chain(directory / "client")

    def start(self, source, entries=(), **names):
        self.names = {file: [f"{file}.test"] for file in "abc"} | names
        for file in self.names:
            self.issue(file)
        (self.directory / "cfg").write_text(CONFIG.replace("SOURCE", source))
        (self.directory / "list").write_text("".join(f"d/{e}\n" for e in entries))
        self.reload()

    def issue(self, file):
        certificate, key = CA.issue(*self.names[file])
        self.labels[ssl.PEM_cert_to_DER_cert(certificate)] = file, len(self.labels)
        (self.directory / "d" / file).write_text(certificate + key)

    def reload(self):
        self.stack.close()
        process = running_haproxy(self.program, self.directory / "live", "cfg")
        self.live = self.stack.enter_context(process)

    def renew(self, file, *, has_backup=False, **options):
        """Return whether the renewal has needed a reload."""
        path = self.directory / "d" / file
        old, worker = path.read_bytes(), Worker(self.live.address)
        if has_backup:
            path.with_suffix(".bak").write_bytes(old)
        self.issue(file)
        update = loaded_files.update(worker, path, old, path.read_bytes(), **options)
        try:
            asyncio.run(update)
        except ReloadRequiredError as error:
            if error.reason != "certificate":
                raise
            assert "# transaction" not in self.live.command("show ssl cert")
            self.reload()
            return True
        with running_haproxy(self.program, self.directory / "fresh", "cfg") as fresh:
            assert self.traffic(self.live) == self.traffic(fresh)
        return False

    def traffic(self, haproxy):
        names = None, "a.test", "b.test", "c.test", "x.test", "unknown"
        visits = itertools.product(self.clients, names)
        return {visit: self.visit(haproxy, *visit) for visit in visits}

    def visit(self, haproxy, kind, name):
        seen = []
        with socket.socket(socket.AF_UNIX) as plain:
            plain.settimeout(30)
            plain.connect(f"{haproxy.address}.tls")
            with (
                contextlib.suppress(ssl.SSLError, ConnectionError),
                self.clients[kind].wrap_socket(plain, server_hostname=name) as secure,
            ):
                label = self.labels[secure.getpeercert(binary_form=True)]
                seen += label, secure.cipher(), secure.selected_alpn_protocol()
                seen.append(get(secure)[0])
        return seen


@pytest.fixture
def site(program, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(program, tmp_path, stack)


# Seed 5 has a default certificate without a name, and seed 7 has a shared name.
@pytest.mark.parametrize("seed", range(5, 5 + scaled(20, 300, quick=3)))
def test_clients_see_the_same_as_at_a_fresh_proxy(site, seed):
    random = Random(seed)
    source = (LIST, DIRECTORY, FILES, f"crt d/c {LIST}")[seed % 4]
    entries = [
        f"{file} {random.choice(['', '[verify none]'])} {random.choice(FILTERS)}"
        for file in ("a", "b", "c", *random.sample("abc", random.randrange(2)))
    ]
    print(source, entries)
    site.start(source, entries)
    has_backup = seed % 8 == 1
    for _ in range(6):
        file = random.choice("aabc")
        if not has_backup and random.random() < 0.5:
            site.names[file] = random.sample(NAMES, random.randrange(3))
        print(file, site.names)
        site.renew(file, has_backup=has_backup)
        if random.random() < 0.3:
            site.reload()


@pytest.mark.parametrize(
    ("source", "entries", "names", "needs_reload"),
    [
        (FILES, [], {"b": ["*.test"]}, False),
        (DIRECTORY, [], {"b": ["c.test"]}, False),
        (LIST, ["a [alpn http/1.1] *.test !b.test", "b !*"], {}, False),
        (LIST, ["a !*", "b"], {}, True),
        (LIST, ["a", "b a.test"], {}, True),
        (f"crt d/a {LIST}", ["b * b.test"], {}, True),
        (FILES, [], {"a": []}, True),
        (FILES, [], {"a": ["a.test", "B.test"]}, True),
        (DIRECTORY, [], {"a.bak": ["a.test"]}, True),
    ],
)
def test_only_an_ambiguous_certificate_needs_a_reload(
    site, source, entries, names, needs_reload
):
    site.start(source, entries, **names)
    assert site.renew("a") == needs_reload
    assert 200 in site.visit(site.live, "known", None)
    assert 200 not in site.visit(site.live, "anonymous", None)


@pytest.mark.parametrize("name", ["b.test", "a.test"])
def test_an_ed25519_certificate_competes_only_for_its_names(site, name):
    site.start('crt d/a crt d/c\n  bind "$SOCKET.other" ssl crt d/b')
    pem = CA.issue(name, key=Ed25519PrivateKey.generate())
    (site.directory / "d/b").write_text("".join(pem))
    site.reload()
    assert site.renew("a") == (name == "a.test")


def test_without_a_command_only_client_verification_stops_a_renewal(site, monkeypatch):
    monkeypatch.setenv("PWD", str(site.directory))
    site.start(LIST, ["a !*", "b"])
    site.renew("a", can_reload=False)
    assert 200 not in site.visit(site.live, "anonymous", None)
    config = site.directory / "cfg"
    config.write_text(re.sub(" verify required.*", "", config.read_text()))
    site.reload()
    before = site.visit(site.live, "anonymous", None)
    old = (path := site.directory / "d/a").read_bytes()
    site.issue("a")
    worker, new = Worker(site.live.address), path.read_bytes()
    asyncio.run(loaded_files.update(worker, path, old, new, can_reload=False))
    after = site.visit(site.live, "anonymous", None)
    assert (after[0] > before[0], after[-1]) == (True, 200)


def test_without_a_command_a_shared_name_does_not_stop_renewals(site, caplog):
    site.start(FILES, b=["b.test", "a.test"])
    assert not site.renew("b", can_reload=False)
    assert "shares a host name with d/a" in caplog.text


@pytest.mark.parametrize(
    "source", ["crt d/b", FILES, DIRECTORY, LIST, 'crt "d/$FILE"', "crt 'd/a'"]
)
def test_without_a_command_a_client_certificate_is_renewed(site, source, monkeypatch):
    monkeypatch.setenv("PWD", str(site.directory))
    monkeypatch.setenv("FILE", "a")
    site.start(source, ["a", "b"], a=[])
    with (site.directory / "cfg").open("a") as file:
        file.write("backend b\n server s 127.0.0.1:9 ssl crt d/a ca-file ca.crt\n")
    site.reload()
    needs_reload = site.renew("a", can_reload=False)
    assert not needs_reload or source != "crt d/b"
    assert 200 not in site.visit(site.live, "anonymous", None)


@pytest.mark.parametrize(
    ("setting", "file", "is_verifying"),
    [
        ("", "e/a", False),
        ("", '"${OTHER}"', False),
        ("", '"${OWN}"', True),
        ("", '"${UNSET-d/a}"', True),
        ("crt-base d", "a", True),
        ("crt-base d", "../e/a", False),
    ],
)
def test_without_a_command_a_file_is_identified_by_its_whole_path(
    site, setting, file, is_verifying, monkeypatch
):
    for name, value in {"PWD": site.directory, "OWN": "d/a", "OTHER": "d/b"}.items():
        monkeypatch.setenv(name, str(value))
    site.start("crt d/b", a=[])
    (site.directory / "e").mkdir()
    (site.directory / "e/a").write_bytes((site.directory / "d/b").read_bytes())
    config = CONFIG.replace("global", f"global\n  {setting}")
    own = "a" if setting else "d/a"
    server = f"backend b\n server s 127.0.0.1:9 ssl crt {own}\n"
    (site.directory / "cfg").write_text(
        config.replace("SOURCE", f"crt {file}") + server
    )
    site.reload()
    is_affected = site.live.command("show version") < "3.2"
    assert site.renew("a", can_reload=False) == (is_verifying and is_affected)
    assert 200 not in site.visit(site.live, "anonymous", None)


OTHER = '\n  bind "$SOCKET.other" ssl crt d/c'
"""A second listener, which takes over the options for client verification."""


@pytest.mark.parametrize(
    ("source", "entries", "names", "is_safe"),
    [
        (f"crt d/a {OTHER}", [], {"a": []}, True),
        (f"crt d/ {OTHER}", [], {"a": []}, True),
        (f"{LIST} {OTHER}", ["a !*", "b"], {}, True),
        (LIST, ["a [verify none] !*", "b"], {}, True),
        (LIST, ["a x.test", "b"], {"a": []}, True),
        (LIST, ["a !x.test", "b"], {}, True),
        (FILES, [], {"b": [f"{n}.{'x' * 55}.test" for n in range(300)]}, True),
        (LIST, ["a *", "b"], {}, False),
        (f"{LIST} {OTHER}", ["a [verify required ca-file ca.crt] !*"], {}, False),
        ("crt d/a verify required ca-file @system-ca #", [], {"a": []}, False),
    ],
)
def test_without_a_command_only_the_certificates_own_listener_counts(
    site, source, entries, names, is_safe, monkeypatch
):
    monkeypatch.setenv("PWD", str(site.directory))
    site.start(source, entries, **names)
    was_open = 200 in site.visit(site.live, "anonymous", None)
    old = (path := site.directory / "d/a").read_bytes()
    site.issue("a")
    worker, new = Worker(site.live.address), path.read_bytes()
    with contextlib.suppress(ReloadRequiredError):
        asyncio.run(loaded_files.update(worker, path, old, new, can_reload=False))
    assert (200 in site.visit(site.live, "anonymous", None)) == was_open
    if is_safe:
        assert site.visit(site.live, "known", None)[0] == ("a", 3)


SERVER = "\nbackend b\n  server s 127.0.0.1:9 ssl verify required ca-file ca.crt"


@pytest.mark.parametrize(
    ("source", "entries", "is_renewed"),
    [
        (f"crt d/a {SERVER} #", [], True),
        ("crt d/a ca-file ca.crt #", [], True),
        (f"crt d/a {SERVER} crt d/a #", [], False),
        (f"crt d/a {OTHER}", [], False),
        (FILES, [], False),
        (LIST, ["a x.test"], False),
        (LIST, ["a [verify none] !*", "a x.test"], False),
        ("crt d/a", [], False),
        (LIST, ["a [alpn http/1.1] !*"], False),
        (f"{LIST} {OTHER}", ["a [verify required ca-file ca.crt] !*"], False),
    ],
)
def test_with_an_unreadable_configuration_a_possible_loss_stops_a_renewal(
    site, source, entries, is_renewed
):
    site.start(source, entries, a=[])
    (site.directory / "cfg").unlink()
    was_open = 200 in site.visit(site.live, "anonymous", None)
    old = (path := site.directory / "d/a").read_bytes()
    site.issue("a")
    worker, new = Worker(site.live.address), path.read_bytes()
    with contextlib.suppress(ReloadRequiredError):
        asyncio.run(loaded_files.update(worker, path, old, new, can_reload=False))
    assert (200 in site.visit(site.live, "anonymous", None)) == was_open
    is_affected = worker.version < (3, 2)
    is_new = site.visit(site.live, "known", None)[0] == ("a", 3)
    assert is_new == (is_renewed or not is_affected)
