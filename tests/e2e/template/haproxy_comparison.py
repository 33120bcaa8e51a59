"""Compare an HAProxy that gets runtime updates with one that starts on its file."""

import contextlib
import http.client
import itertools
import re
import socket

import polling
from anyio.from_thread import start_blocking_portal
from haproxy_process import GLOBAL, running_haproxy

from pyconsul_template.actions.haproxy.client import Haproxy

HEAD = f"""{GLOBAL}\
  max-spread-checks 1ms
  server-state-file "$SOCKET.state"
resolvers dns
  nameserver nobody 127.0.0.1:9
frontend f
  mode http
  timeout client 1h
  bind "$SOCKET.front"
  use_backend %[path,field(2,/)]
  http-after-response set-header x-server %s
"""
DEFAULTS = """\
 mode http
 retries 0
 timeout connect 1m
 timeout check 1m
 timeout server 1h
 default-server inter 200ms fall 1 rise 9999
"""
"""A server that has failed its check stays down, as it does for seconds in practice."""
HTTP_CHECK = """\
 option httpchk
 http-check send hdr x-proxy "$SOCKET;"
 http-check send-state
"""
PATIENCE_S = 20
_TIMED_OUT = re.compile(r"Server (\S+)/\S+ is DOWN, reason: Layer\d timeout")
_keys = itertools.count()


class Client(http.client.HTTPConnection):
    """A connection to a proxy's frontend."""

    def __init__(self, haproxy):
        super().__init__("proxy")
        self.address = f"{haproxy.address}.front"

    def connect(self):
        self.sock = socket.socket(socket.AF_UNIX)
        self.sock.settimeout(60)
        self.sock.connect(self.address)

    def get(self, path, headers=()):
        self.request("GET", path, headers=dict(headers))
        return self.getresponse()

    def outcome(self, path, headers=()):
        """Return the server, and its instance's response or the error status."""
        response = self.get(path, headers)
        body = response.read().decode()
        self.cookie = response.getheader("set-cookie", "").partition(";")[0]
        text = body if response.status == 200 else str(response.status)
        return response.getheader("x-server"), text


class Balancer:
    """An HAProxy, its file, and the template tool's client in a background thread."""

    def __init__(self, program, folder, instances):
        self.program, self.folder, self.instances = program, folder, instances
        self.path, self.client = folder / "cfg", Haproxy(str(folder / "live"))
        self._process, self._log_sizes = contextlib.ExitStack(), {}
        self.timed_out = set()
        """The backends in which a check has timed out."""

    @contextlib.contextmanager
    def running(self, text):
        self.path.write_text(text)
        (self.folder / "live.state").write_text("1\n")
        with start_blocking_portal() as self.portal, self._process:
            self.restart()
            try:
                yield self
            finally:
                self.portal.call(self.client.aclose)

    def stop(self):
        self._process.close()

    def restart(self):
        self.stop()
        process = running_haproxy(self.program, self.folder / "live", self.path)
        self.live = self._process.enter_context(process)
        self._log_sizes[self.live.address] = 0

    def save_state(self):
        self.undo_timeouts(self.live)
        (self.folder / "live.state").write_text(self.live.command("show servers state"))

    def update(self, text):
        """Write the file and apply it at runtime, or raise ``ReloadRequiredError``."""
        old = self.path.read_bytes()
        self.path.with_suffix(".new").write_text(text)
        self.path.with_suffix(".new").replace(self.path)
        self.portal.call(self.client.apply, self.path, old, text.encode())

    def reload(self, before_exit=lambda: None):
        """Do what a reload command does that saves the servers' state."""
        manager = self.client.reload([self.path])
        with self.portal.wrap_async_context_manager(manager):
            before_exit()
            self.save_state()
            self.restart()

    @contextlib.contextmanager
    def fresh(self):
        (self.folder / "fresh.state").write_text("1\n")
        with running_haproxy(self.program, self.folder / "fresh", self.path) as fresh:
            self._log_sizes[fresh.address] = 0
            yield fresh

    def undo_timeouts(self, haproxy):
        """Ignore the checks that failed only because this machine is busy."""
        with open(f"{haproxy.address}.log") as log:
            lines = log.read().rpartition("\n")[0]
        for backend in {*_TIMED_OUT.findall(lines, self._log_sizes[haproxy.address])}:
            self.timed_out.add(backend)
            # The instance might have moved to another server since then.
            for row in haproxy.table(f"show servers state {backend}"):
                haproxy.command(f"set server {backend}/{row['srv_name']} health up")
        self._log_sizes[haproxy.address] = len(lines)

    def wait_for_checks(self, haproxy):
        """Wait until the proxy has noticed every crash, and no server is warming up."""

        def is_settled():
            self.undo_timeouts(haproxy)
            for row in haproxy.table("show servers state"):
                port = int(row["srv_check_port"]) or int(row["srv_port"])
                is_checked = int(row["srv_check_state"]) & 0x0C == 0x04
                is_doomed = is_checked and port not in self.instances.alive
                if row["srv_op_state"] == "1" or (
                    is_doomed and row["srv_op_state"] != "0"
                ):
                    return False
            return True

        polling.until(is_settled, "the checks of crashed instances")

    def assert_same(self, what, fresh, observe):
        """Wait until ``observe`` returns the same dictionary for both proxies."""
        for attempt, _ in enumerate(polling.attempts(PATIENCE_S)):
            for haproxy in (self.live, fresh):
                self.wait_for_checks(haproxy)
            ours, theirs = observe(self.live, attempt), observe(fresh, attempt)
            if ours == theirs:
                return
        keys = sorted(k for k in ours | theirs if ours.get(k) != theirs.get(k))
        lines = (f"{k}\n   live {ours.get(k)}\n  fresh {theirs.get(k)}" for k in keys)
        raise AssertionError("\n".join([f"{what} differ:", *lines]))

    def compare_new_requests(self, fresh, backend, *, by_key=False):
        """Compare who gets requests, or with ``by_key``, who gets which request."""
        start = next(_keys)

        def observe(haproxy, attempt):
            with contextlib.closing(Client(haproxy)) as client:
                outcomes = [
                    client.outcome(f"/{backend}/{start}/{attempt}/{key}")
                    for key in range(12 << min(attempt, 7))
                ]
            return {backend: outcomes if by_key else sorted(set(outcomes))}

        self.assert_same("new requests", fresh, observe)

    def compare_settings(self, fresh):
        """Compare the servers of the file. Any other server must be withdrawn."""
        names = {key.split()[0] for key in fresh.servers()}

        def observe(haproxy, _):
            found = haproxy.servers()
            return {
                key: value
                for key, value in found.items()
                if (name := key.split()[0]) in names or not found[f"{name} withdrawn"]
            }

        self.assert_same("settings", fresh, observe)

    def compare_checks(self, fresh, backends):
        """Compare how the HTTP checks of these backends reach their instances."""
        checks = self.instances.checks
        checks.clear()
        names = [
            f"{row['be_name']}/{row['srv_name']}"
            for row in fresh.table("show servers state")
            if row["be_name"] in backends
            and int(row["srv_check_state"]) & 0x0C == 0x04
            and (int(row["srv_check_port"]) or int(row["srv_port"]))
            in self.instances.alive
        ]

        def observe(haproxy, _):
            none = f"none from {haproxy.address}"
            return {n: checks.get((haproxy.address, n), none) for n in names}

        self.assert_same("checks", fresh, observe)
