"""After runtime updates, HAProxy equals a new one that is started on the same file."""

import asyncio
import contextlib
import itertools
import socket
from random import Random

import pytest
from haproxy_process import GLOBAL, VERSIONS, running_haproxy
from running_agent import free_port
from scale import scaled

from pyconsul_template.actions.haproxy.client import Haproxy
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError

pytestmark = [pytest.mark.interop, pytest.mark.parametrize("program", VERSIONS)]
OPTIONS = (
    *("check", "check", "no-check", "rise 4", "fall 5", "inter 1h", "port {port}"),
    *("addr 127.0.0.8", "maxconn 50", "maxconn 7", "minconn 9", "maxqueue 3"),
    *("weight 9", "weight 0", "disabled", "enabled", "backup", "no-backup", "ssl"),
    *("no-ssl", "sni str(a.b)", "send-proxy", "no-send-proxy", "send-proxy-v2"),
    *("agent-check agent-port {port}", "no-agent-check", "init-addr libc,none"),
    *("resolve-prefer ipv4", "pool-max-conn 4", "pool-purge-delay 9s", "slowstart 1s"),
    *("observe layer4", "on-marked-down shutdown-sessions", "source 127.0.0.1"),
)
SETTINGS = (
    *("balance leastconn", "balance random", "option httpchk", "# don't edit"),
    "balance uri\n hash-type consistent",
    "cookie S insert dynamic\n dynamic-cookie-key k",
)
# A history without these must never need a reload.
HARD_OPTIONS = ("cookie check", 'maxconn "8"', "non-stick", "alpn h2", "no-check-ssl")
HARD_SETTINGS = ("balance first", "balance static-rr", "no option allbackups")
FRONTEND = 'frontend f\n bind "$SOCKET.front"\n'


class History:
    """A configuration as a list of texts, and of groups of servers that change."""

    def __init__(self, seed):
        self.random = random = Random(seed)
        self.is_hard = seed % 3 == 2
        self.ports = free_port(), free_port()
        self.parts, names = [GLOBAL], []
        for number in range(4):
            if not number or random.random() < 0.5:
                name = f"d{number}" * (random.random() < 0.7)
                self.section(f"defaults {name}", names if name else [])
                self.parts.append(" mode http\n option allbackups\n")
                names += [name] * bool(name)
            self.section(f"backend b{number}", names)
            self.parts += [{}, f" default-server {self.options()}\n", {}]
        self.parts.append(FRONTEND)
        for _ in range(3):
            self.step()

    def section(self, header, parents):
        if parents and self.random.random() < 0.4:
            header += f" from {self.random.choice(parents)}"
        setting = self.random.choice(SETTINGS + HARD_SETTINGS * self.is_hard)
        self.parts.append(f"{header}\n {setting}\n default-server {self.options()}\n")

    def options(self):
        known = OPTIONS + HARD_OPTIONS * self.is_hard
        chosen = self.random.sample(known, self.random.randrange(4))
        return " ".join(chosen).format(port=self.ports[0])

    def step(self):
        random = self.random
        groups = [pair for pair in enumerate(self.parts) if isinstance(pair[1], dict)]
        for number, group in random.sample(groups, random.randint(1, 4)):
            name = f"s{number}-{random.randrange(2)}"
            hosts = ["127.0.0.1", "127.0.0.2", "[::1]"] + ["localhost"] * self.is_hard
            address = f"{random.choice(hosts)}:{random.choice(self.ports)}"
            state = random.choice(["", "", "weight 3", "disabled", "enabled"])
            if name not in group:
                group[name] = address, self.options(), state
            elif random.random() < 0.5:
                del group[name]
            else:
                group[name] = address, group[name][1], state

    def text(self):
        return "".join(
            part
            if isinstance(part, str)
            else "".join(f" server {n} {' '.join(part[n])}\n" for n in sorted(part))
            for part in self.parts
        )


def update(haproxy, path, text):
    old = path.read_bytes()
    path.write_text(text)

    async def apply():
        async with contextlib.aclosing(Haproxy(haproxy.address)) as client:
            await client.apply(path, old, text.encode())

    asyncio.run(apply())


@pytest.mark.parametrize("seed", range(scaled(6, 150, quick=2)))
def test_the_running_process_equals_a_fresh_one(program, seed, tmp_path):
    history, path = History(seed), tmp_path / "cfg"
    path.write_text(history.text())
    with contextlib.ExitStack() as stack:
        live = stack.enter_context(running_haproxy(program, tmp_path / "a", path))
        for _ in range(8):
            history.step()
            try:
                update(live, path, history.text())
            except ReloadRequiredError as error:
                if not history.is_hard or error.reason in ("socket", "state"):
                    raise
                stack.close()
                stack.enter_context(running_haproxy(program, tmp_path / "a", path))
                continue
            with running_haproxy(program, tmp_path / "b", path) as fresh:
                assert live.servers() == fresh.servers(), history.text()


def test_a_new_server_sends_the_same_check_as_one_from_the_file(program, tmp_path):
    cases = itertools.product(
        ("", "ssl", "check-ssl"), ("", "send-proxy", "send-proxy-v2"), (False, True)
    )
    old = new = f"{GLOBAL}defaults\n mode http\n option httpchk\n{FRONTEND}"
    with contextlib.ExitStack() as stack:
        pairs = {}
        for number, (tls, proxy, has_port) in enumerate(cases):
            pair = pairs[tls, proxy, has_port] = [
                stack.enter_context(socket.create_server(("127.0.0.1", 0)))
                for _ in range(2)
            ]
            first, second = (
                f" server s{port} 127.0.0.1:{port}{f' port {port}' * has_port}\n"
                for port in (listener.getsockname()[1] for listener in pair)
            )
            head = f"backend b{number}\n default-server check inter 1s {tls} {proxy}\n"
            old, new = old + head + first, new + head + first + second
        (path := tmp_path / "cfg").write_text(old)
        live = stack.enter_context(running_haproxy(program, tmp_path / "a", path))
        update(live, path, new)
        seen = {case: [*map(protocols, pair)] for case, pair in pairs.items()}
    assert {case: pair for case, pair in seen.items() if pair[0] != pair[1]} == {}
    assert len({pair[0] for pair in seen.values()}) == 6


def protocols(listener):
    """Return the first bytes of a check, and those after its PROXY header."""
    listener.settimeout(30)
    with listener.accept()[0] as connection, connection.makefile("rb") as stream:
        start = stream.read(2)
        if start == b"PR":
            stream.readline()
        elif start == b"\r\n":
            stream.read(int.from_bytes(stream.read(14)[-2:]))
        else:
            return start
        return start + stream.read(2)


@pytest.mark.parametrize("is_relative", [False, True])
def test_defaults_can_be_in_an_earlier_file(program, is_relative, tmp_path):
    main, path = tmp_path / "main.cfg", tmp_path / "conf.d/web.cfg"
    main.write_text(f"{GLOBAL}defaults\n default-server maxconn 7\n{FRONTEND}")
    path.parent.mkdir()
    path.write_text("backend web\n")
    files = ("main.cfg", "conf.d") if is_relative else (main, path.parent)
    with running_haproxy(program, tmp_path / "a", *files) as live:
        update(live, path, "backend web\n server a 127.0.0.1:9\n")
        assert live.servers()["web/a slim"] == "7"
        main.unlink()
        update(live, path, "backend web\n")
        assert live.servers() == {}
        with pytest.raises(ReloadRequiredError, match="cannot be read"):
            update(live, path, "backend web\n server a 127.0.0.1:9\n")


def test_a_rejected_addition_leaves_the_old_servers_in_use(program, tmp_path):
    head = f"{GLOBAL}{FRONTEND}backend web\n balance static-rr\n"
    (path := tmp_path / "cfg").write_text(f"{head} server a 127.0.0.1:9\n")
    with running_haproxy(program, tmp_path / "a", path) as live:
        before = live.servers()
        with pytest.raises(ReloadRequiredError, match="dynamic load balancing"):
            update(live, path, f"{head} server b 127.0.0.1:9\n")
        assert live.servers() == before


def test_a_large_update_needs_several_lines_and_is_applied_once(program, tmp_path):
    old = f"{GLOBAL}{FRONTEND}backend web\n"
    new = old + "".join(f" server s{n} 127.0.0.1:9\n" for n in range(600))
    (path := tmp_path / "cfg").write_text(old)
    with running_haproxy(program, tmp_path / "a", path) as live:
        update(live, path, new)
        assert len(live.table("show servers state")) == 600
        again = Haproxy(live.address).apply(path, old.encode(), new.encode())
        assert asyncio.run(again) == 0
