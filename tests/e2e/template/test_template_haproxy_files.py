"""After runtime updates of its files, HAProxy treats traffic like a fresh process."""

import asyncio
import contextlib
from random import Random

import pytest
from haproxy_clients import connected, get, presented, repeating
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
  bind "$SOCKET.front"
  bind "$SOCKET.tls" ssl crt DIR/a.pem crt b.pem
  http-request return status 403 if {{ req.hdr_ip(ip) -f DIR/ips.acl }}
  http-request return status 401 if {{ req.fhdr(key) -f "DIR/odd ;name.acl" }}
  http-request set-var(txn.str) req.fhdr(key),map(DIR/str.map)
  http-request set-var(txn.beg) req.fhdr(key),map_beg(beg.map)
  http-request set-var(txn.reg) req.fhdr(key),map_reg(DIR/reg.map)
  http-request set-var(txn.ip) req.hdr_ip(ip),map_ip(DIR/ip.map)
  http-request return status 200 content-type text/plain lf-string \
    "%[var(txn.str)]|%[var(txn.beg)]|%[var(txn.reg)]|%[var(txn.ip)]"
"""
KEYS = ("a", "ab", "abc", "A", "é", "#", "a#b", "a;b", "a\\", "\\;", "<<", "@1", '"a"')
VALUES = ("1", "2", "two  words", "#3", "x;disable frontend f", "<<", "\\", "ü")
IPS = ("10.0.0.0/8", "10.1.0.0/16", "10.1.1.1", "10.2.0.0/255.255.0.0", "fd00::/8")
CLIENTS = ("10.1.1.1", "10.1.2.2", "10.2.0.1", "10.3.0.1", "fd00::1", "192.0.2.1")
ENTRIES = {
    "str.map": KEYS,
    "beg.map": KEYS,
    "reg.map": ("^a", "b$", ".", "^a.c", "[;#]"),
    "ip.map": IPS,
    "ips.acl": IPS[1:],
    "odd ;name.acl": (*KEYS, "a b", "x;disable frontend f"),
}
NAMES = ("a.test", "b.test", "c.test")
CA = SiteCa()


def pattern_file(random, name):
    """Return entries with duplicates, comments and irregular white space."""
    lines = []
    for _ in range(random.choice([0, 1, 3, 8])):
        line = random.choice(["", "", " ", "\t"]) + random.choice(ENTRIES[name])
        if name.endswith(".map"):
            line += random.choice([" ", "\t", "  "]) + random.choice(VALUES)
        if name != "ips.acl":
            line += random.choice(["", "", " "])
        lines += [line, *random.sample(["", "# a b", " \t"], random.randrange(2))]
    if name in ("str.map", "odd ;name.acl") and random.random() < 0.3:
        lines[:0] = [f"{'é' * 20}{number} 0" for number in range(500)]
    return random.choice(["\n", "\r\n"]).join(lines) + random.choice(["", "\n"])


def pem_file(random, names):
    certificate, key = CA.issue(random.choice(names))
    parts = [certificate, CA.pem * random.randrange(2)]
    parts.insert(random.choice([0, 2]), key)
    return random.choice(["", "\n", "a note\n\n"]).join(parts)


class Balancer:
    def __init__(self, program, directory, stack, random):
        self.program, self.directory = program, directory
        (directory / "cfg").write_text(CONFIG.replace("DIR", str(directory)))
        for name in ENTRIES:
            (directory / name).write_bytes(pattern_file(random, name).encode())
        for name in "ab":
            (directory / f"{name}.pem").write_text("".join(CA.issue(f"{name}.test")))
        self.live = stack.enter_context(self.start("live"))

    def start(self, name):
        return running_haproxy(self.program, self.directory / name, "cfg")

    def update(self, name, text, worker=Worker):
        path = self.directory / name
        old, new = path.read_bytes(), text.encode(errors="surrogateescape")
        path.write_bytes(new)
        asyncio.run(loaded_files.update(worker(self.live.address), path, old, new))

    def traffic(self, name="live"):
        address = self.directory / name
        with connected(f"{address}.front") as front:
            keys = (*ENTRIES["odd ;name.acl"], "abcd", f"{'é' * 20}499 0")
            responses = {key: get(front, key=key) for key in keys}
            responses |= {ip: get(front, ip=ip) for ip in CLIENTS}
        return responses | {sni: presented(f"{address}.tls", sni) for sni in NAMES}


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def balancer(program, tmp_path, stack):
    return Balancer(program, tmp_path, stack, Random(0))


@pytest.mark.parametrize("seed", range(scaled(6, 150, quick=2)))
def test_traffic_is_the_same_as_at_a_fresh_proxy(program, seed, tmp_path, stack):
    random = Random(seed)
    balancer, seen = Balancer(program, tmp_path, stack, random), []
    for _ in range(5):
        for name in random.sample([*ENTRIES], 3):
            balancer.update(name, pattern_file(random, name))
        # A name that two certificates have would need a reload.
        name, hosts = random.choice([("a.pem", NAMES[:1]), ("b.pem", NAMES[1:])])
        balancer.update(name, pem_file(random, hosts))
        with balancer.start("fresh"):
            seen.append(balancer.traffic("fresh"))
        assert balancer.traffic() == seen[-1]
    assert seen[0] != seen[-1]


def test_a_deny_list_is_never_empty_or_partial(balancer):
    def write(step):
        others = (f"172.{16 + step}.{n // 250}.{n % 250}\n" for n in range(1500))
        balancer.update("ips.acl", "".join(others) + "192.0.2.1\n")

    write(0)
    with (
        connected(f"{balancer.live.address}.front") as front,
        repeating(lambda: get(front, ip="192.0.2.1")[0]) as statuses,
    ):
        for step in range(1, 4):
            write(step)
        with pytest.raises(ReloadRequiredError, match="an entry could not be added"):
            balancer.update("ips.acl", "10.0.0.1\n192.0.2.1/99\n")
    assert set(statuses) == {403}


def test_a_file_that_cannot_be_applied_changes_nothing(balancer):
    (certificate, key), (_, other_key) = CA.issue("a.test"), CA.issue("a.test")
    before = balancer.traffic()
    (balancer.directory / "other.pem").touch()
    for name, text, problem in (
        ("str.map", "a 9\nb\nc 9", "line 2 has a key without a value"),
        ("str.map", "a 9\rb 9", "control character"),
        ("str.map", "a \udcff", "not UTF-8"),
        ("str.map", f"a {'9' * 3000}", "exceeds"),
        ("reg.map", "a 9\n( 9", "an entry could not be added"),
        ("beg.map", "a 9", None),
        ("a.pem", certificate + other_key, "commit failed|did not accept"),
        ("a.pem", certificate, "no private key"),
        ("a.pem", key, "no valid PEM certificate"),
        ("a.pem", certificate + key[:80] + key[-27:], "commit failed|did not accept"),
        ("a.pem", certificate + key + CA.pem * 40, "exceeds"),
        ("other.pem", certificate + key, "has not loaded"),
        ("b.pem", certificate + key, None),
    ):
        if problem is None:  # The relative name could be that of another file.
            unrelated = "".join(CA.issue("b.test")) if name == "b.pem" else "z 0"
            (balancer.directory / name).write_text(unrelated)
        with pytest.raises(ReloadRequiredError, match=problem or "another file") as got:
            balancer.update(name, text)
        assert key.split("\n")[1][-30:] not in str(got.value)
        assert balancer.traffic() == before
    balancer.update("a.pem", certificate + key)
    assert balancer.traffic()["a.test"] == certificate
    (balancer.directory / "a.pem.ocsp").touch()
    with pytest.raises(ReloadRequiredError, match=r"belongs with a\.pem\.ocsp"):
        balancer.update("a.pem", "".join(CA.issue("a.test")))


@pytest.mark.parametrize("is_concurrent", [False, True])
def test_a_certificate_never_lands_under_another_name(balancer, is_concurrent):
    ours, theirs = CA.issue("a.test"), CA.issue("b.test")
    before = balancer.traffic()

    def open_transaction():
        balancer.live.command(f"set ssl cert b.pem <<\n{''.join(theirs)}")

    class Overtaken(Worker):
        async def send_payload(self, command, lines):
            open_transaction()
            return await super().send_payload(command, lines)

    if not is_concurrent:
        open_transaction()
    with pytest.raises(ReloadRequiredError):
        balancer.update("a.pem", "".join(ours), Overtaken if is_concurrent else Worker)
    balancer.live.command("commit ssl cert b.pem")
    after = balancer.traffic()
    assert after["a.test"] == before["a.test"]
    assert after["b.test"] in (before["b.test"], theirs[0])


def test_another_client_that_reads_certificates_causes_no_reload(balancer):
    config = balancer.directory / "cfg"
    config.write_text(config.read_text().replace("nbthread 1", "nbthread 2"))
    with (
        balancer.start("threads") as balancer.live,
        repeating(lambda: balancer.live.command("show ssl cert b.pem;" * 20)),
    ):
        for _ in range(20):
            certificate, key = CA.issue("a.test")
            balancer.update("a.pem", certificate + key)
        assert balancer.traffic("threads")["a.test"] == certificate


@pytest.mark.parametrize(
    ("match", "old", "new", "value"),
    [
        *((m, "", "bot", "bot") for m in ("str", "beg", "sub", "end", "reg", "dom")),
        ("ip", "", "10.0.0.0/8", "10.1.1.1"),
        ("ip", "10.0.0.0/8", "10.1.0.0/16", "10.1.1.1"),
        ("beg", "b", "bo", "bot"),
        ("sub", "x", "bot", "bot"),
    ],
)
def test_a_request_during_an_update_changes_no_later_match(
    program, tmp_path, match, old, new, value
):
    path, during = tmp_path / "deny.acl", []
    path.write_text(old)
    rules = f"deny if {{ req.fhdr(key) -m {match} -f {path} }}", "return status 200"
    head = CONFIG.partition('  bind "$SOCKET.tls"')[0]
    (tmp_path / "cfg").write_text(head + "".join(f" http-request {r}\n" for r in rules))

    def status():
        with connected(tmp_path / "live.front") as front:
            return get(front, key=value)[0]

    class Interleaved(Worker):
        async def send(self, commands):
            commands = [*commands]
            if commands[0].startswith("commit"):
                during.append(status())
            return await super().send(commands)

    with running_haproxy(program, tmp_path / "live", "cfg") as live:
        before = status()
        contents = old.encode(), new.encode()
        asyncio.run(loaded_files.update(Interleaved(live.address), path, *contents))
        assert (during, status()) == ([before], 403)
