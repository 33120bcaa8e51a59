"""After runtime updates, HAProxy equals a new one that is started on the same file."""

import asyncio
import contextlib
import itertools
import socket
from http.client import IncompleteRead

import pytest
from haproxy_comparison import Balancer, Client
from haproxy_histories import History
from haproxy_instances import Instances
from haproxy_process import GLOBAL, VERSIONS, running_haproxy
from running_agent import free_port
from scale import scaled

from pyconsul_template.actions.haproxy.client import Haproxy
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError

pytestmark = [pytest.mark.interop, pytest.mark.parametrize("program", VERSIONS)]
FRONTEND = 'frontend f\n bind "$SOCKET.front"\n'


@pytest.fixture
def balancer(program, tmp_path):
    with contextlib.closing(Instances(tmp_path)) as instances:
        yield Balancer(program, tmp_path, instances)


class Users:
    """Clients with sticky sessions, and clients whose responses are in flight."""

    def __init__(self, balancer):
        self.balancer, self.count = balancer, itertools.count()
        self.sessions, self.downloads = [], {}

    def arrive(self, backends):
        self.sessions = []
        for backend, _ in itertools.product(backends, range(3)):
            key = str(next(self.count))
            client, headers = Client(self.balancer.live), {"x-client": key}
            response = client.get(f"/{backend.name}/hold/{key}", headers)
            path = f"{backend.name}/{response.getheader('x-server')}"
            address = self.balancer.live.address_of(path)
            self.downloads[key] = path, address, client, response
            if backend.is_sticky:
                cookie = response.getheader("set-cookie", "").partition(";")[0]
                self.sessions.append((backend.name, headers | {"cookie": cookie}))

    def finish(self, paths=None):
        """Complete the responses from these servers. Only a crash might cut one."""
        balancer, alive = self.balancer, self.balancer.instances.alive
        for key, (path, address, client, response) in list(self.downloads.items()):
            if paths is None or path in paths:
                self.balancer.instances.release(key)
                with contextlib.closing(client), response:
                    try:
                        response.read()
                    except OSError, IncompleteRead:
                        # With shutdown-sessions, any failed check closes connections.
                        balancer.undo_timeouts(balancer.live)
                        now = balancer.live.address_of(path) or address
                        is_alive = address and {address[1], now[1]} <= alive.keys()
                        if is_alive and path.split("/")[0] not in balancer.timed_out:
                            raise
                del self.downloads[key]

    def abandon(self):
        for _, _, client, response in self.downloads.values():
            response.close()
            client.close()

    def compare_sticky_requests(self, fresh):
        usable = {
            (row["be_name"], row["srv_name"], row["srv_port"])
            for row in fresh.table("show servers state")
            if row["srv_admin_state"] == "0"
        }

        def observe(haproxy, _):
            found = {}
            with contextlib.closing(Client(haproxy)) as client:
                for backend, headers in self.sessions:
                    server, text = client.outcome(f"/{backend}/", headers)
                    # A new process has an empty stick table, so any server is right.
                    is_error = text.isdecimal()
                    is_right = is_error or (backend, server, text.split()[0]) in usable
                    is_kept = headers["cookie"] and not (client.cookie or is_error)
                    key = backend, *headers.values()
                    found[key] = (server, text) if is_kept or not is_right else None
            return found

        self.balancer.assert_same("sticky requests", fresh, observe)


@pytest.mark.parametrize("seed", range(scaled(13, 150, quick=2)))
def test_the_running_process_equals_a_fresh_one(balancer, seed):
    history = History(seed, balancer.instances, free_port())
    users, backends = Users(balancer), history.backends
    with balancer.running(history.text()), contextlib.ExitStack() as stack:
        stack.callback(users.abandon)
        for _ in range(8):
            if history.random.random() < 0.5:
                history.crash()
            balancer.wait_for_checks(balancer.live)
            users.arrive(backends)
            version = history.version
            history.step()
            print(history.text())
            try:
                balancer.update(history.text())
            except ReloadRequiredError as error:
                print("reload:", error)
                # A server in use can also return with other options.
                is_in_use = error.reason == "connections" or "still has conn" in str(
                    error
                )
                is_expected = version != history.version or history.is_hard or is_in_use
                if error.reason in ("socket", "state") or not is_expected:
                    raise
                balancer.reload(before_exit=users.finish)
            with balancer.fresh() as fresh:
                # The connections to removed servers stay open.
                users.finish({key.split()[0] for key in fresh.servers()})
                for backend in backends:
                    by_key = backend.naming == "with id"
                    balancer.compare_new_requests(fresh, backend.name, by_key=by_key)
                users.compare_sticky_requests(fresh)
                checked = [b.name for b in backends if b.has_http_check]
                balancer.compare_checks(fresh, checked)
                balancer.compare_settings(fresh)
        users.finish()


def update(haproxy, path, text):
    old = path.read_bytes()
    path.write_text(text)

    async def apply():
        async with contextlib.aclosing(Haproxy(haproxy.address)) as client:
            await client.apply(path, old, text.encode())

    asyncio.run(apply())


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
