"""The tool verifies a reload of a real HAProxy, and needs one only where it must."""

import asyncio
import contextlib
import time

import polling
import pytest
from foreign import running
from haproxy_comparison import DEFAULTS, HEAD, Balancer, Client
from haproxy_instances import Instances
from haproxy_process import VERSIONS
from msgspec.structs import replace

from pyconsul_template.actions.haproxy import client, connection
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.actions.haproxy.verification import process_of

pytestmark = [pytest.mark.interop, pytest.mark.parametrize("program", VERSIONS)]
STATE_FILE = "load-server-state-from-file global"


class Site(Balancer):
    """A balancer with the backend ``web``, whose servers are ``a``, ``b`` and ``c``."""

    def text(self, names, setting="", version=1):
        lines = (f" server {n} 127.0.0.1:{self.ports[n]}\n" for n in names)
        head = f"{HEAD} timeout http-request {version}m\ndefaults\n{DEFAULTS}"
        return f"{head}backend web\n {setting}\n{''.join(lines)}"

    def serving(self):
        with contextlib.closing(Client(self.live)) as user:
            return "".join(sorted({user.outcome("/web/")[0] for _ in range(6)}))

    @contextlib.contextmanager
    def download(self):
        """Keep a response in flight, and require that it completes."""
        with contextlib.closing(Client(self.live)) as user:
            response = user.get("/web/hold/key")
            try:
                yield
            finally:
                self.instances.release("key")
                assert response.read()

    def command(self, action=lambda: None, *, changed=True, **options):
        """Run ``action`` as a reload command that succeeds."""
        manager = self.client.reload([self.path] * changed, **options)
        with self.portal.wrap_async_context_manager(manager):
            action()

    def needs_reload(self, text):
        with pytest.raises(ReloadRequiredError) as caught:
            self.update(text)
        return caught.value.reason

    def error(self):
        """Return the error after the wait for the new process."""
        self.portal.call(self.client.worker)
        return self.client.reload_error


@pytest.fixture
def site(program, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "RELOAD_S", 0.1)
    monkeypatch.setattr(client, "WATCH_S", 0.05)
    with contextlib.closing(Instances(tmp_path)) as instances:
        site = Site(program, tmp_path, instances)
        site.ports = {name: instances.start() for name in "abc"}
        yield site


def test_a_failed_reload_is_an_error_until_a_process_runs_the_file(site):
    with site.running(site.text("a")):
        site.needs_reload(site.text("a", version=2))
        site.command()
        assert "no new process" in site.error()
        # The old process gets the next change, and the command runs again.
        assert site.needs_reload(site.text("b", version=2)) == "state"
        assert site.serving() == "b"
        site.command(changed=False)
        assert "no new process" in site.client.reload_error
        assert "no new process" in site.error()
        site.restart()
        polling.until(lambda: not site.client.reload_error, "the end of the error")
        site.update(site.text("c", version=2))
        assert site.serving() == "c"


@pytest.mark.parametrize("stale", ["a", "abc"])
def test_a_new_process_on_another_file_is_an_error(site, stale):
    def start_on_another_file():
        text = site.path.read_text()
        site.path.write_text(site.text(stale))
        site.restart()
        site.path.write_text(text)

    with site.running(site.text("ac")):
        site.needs_reload(site.text("ab", version=2))
        site.command(start_on_another_file)
        assert "does not have the servers" in site.error()
        site.restart()
        assert not site.error()


def test_a_wrong_clock_repeats_a_reload_only_once(site, monkeypatch):
    async def behind(worker):
        return replace(await process_of(worker), started_at=0, started_by=0)

    monkeypatch.setattr(client, "process_of", behind)
    monkeypatch.setattr(client, "REPEAT_S", 0)
    with site.running(site.text("a")):
        site.needs_reload(site.text("a", version=2))
        for unread in ({site.path}, set()):
            site.command(site.restart, delay_s=600)
            assert (site.error(), site.client.pop_unread()) == ("", unread)


def test_a_process_that_stops_in_its_reload_is_an_error(site):
    with site.running(site.text("a")):
        site.command(site.stop)
        assert "no process responds" in site.error()
        site.restart()
        assert not site.error()


@pytest.mark.parametrize(
    "setting",
    [
        "disabled",
        "server-template t 2 127.0.0.1:9",
        "server name localhost:9\n server no-port 127.0.0.1",
        "\n.if defined(NOTHING)\n server hidden 127.0.0.1:9\n.endif",
        "server off 127.0.0.1:9 disabled weight 0",
    ],
)
def test_a_successful_reload_of_an_unusual_file_is_no_error(site, setting):
    with site.running(site.text("a")):
        site.needs_reload(site.text("b", setting, version=2))
        site.command(site.restart)
        assert not site.error()


def test_a_healthy_proxy_is_no_error_whatever_the_command_does(site):
    with site.running(site.text("a")):
        # The command only starts HAProxy if it is not running.
        site.update(site.text("b"))
        site.command()
        assert not site.error()
        # Something else has reloaded HAProxy before the command.
        site.needs_reload(site.text("b", version=2))
        time.sleep(0.1)  # The file's time is less precise than the clock.
        site.restart()
        site.command()
        polling.until(lambda: not site.error(), "a verified reload")
        # The new process reads a file that was written after the command.
        site.needs_reload(site.text("a", version=3))
        site.command(delay_s=600)
        assert not site.error()
        site.path.write_text(site.text("c", version=3))
        site.restart()
        assert not site.error()
        site.update(site.text("a", version=3))
        # HAProxy is stopped on purpose, as on a standby host.
        site.stop()
        site.command()
        polling.until(lambda: site.client._reload is None, "the end of the wait")
        assert not site.error()


@pytest.mark.parametrize("is_plain", [False, True])
def test_a_map_needs_a_new_process_only_after_a_plain_reload(site, is_plain):
    with site.running(site.text("a")):
        site.path.write_text("shop.test web\n")
        site.command(is_plain=is_plain)
        assert bool(site.error()) == is_plain


def test_a_script_for_another_file_does_not_delay_servers(site, monkeypatch):
    monkeypatch.setattr(client, "RELOAD_S", 60)
    monkeypatch.setattr(client, "UNLIKELY_RELOAD_S", 0.1)
    with site.running(site.text("a")):
        site.command(changed=False, is_plain=False, is_certain=False)
        polling.until(lambda: site.client._reload is None, "the end of the wait", 30)
        site.update(site.text("b"))
        assert (site.serving(), site.error()) == ("b", "")


def test_a_state_file_keeps_only_the_settings_of_an_operator(site):
    with site.running(site.text("a", STATE_FILE)):
        with site.download():
            site.update(site.text("bc", STATE_FILE))
            site.live.command("set server web/b state maint;set server web/c weight 7")
            site.needs_reload(site.text("abc", STATE_FILE, version=2))
            site.save_state()
        site.command(site.restart)
        assert not site.error()
        found = site.live.servers()
        assert [found[f"web/{name} withdrawn"] for name in "abc"] == [0, 1, 0]
        assert found["web/c uweight"] == "7"


def test_a_restart_on_an_older_state_file_is_corrected(site):
    with site.running(site.text("a", STATE_FILE)):
        with site.download():
            site.update(site.text("b", STATE_FILE))
            site.save_state()
        site.update(site.text("ab", STATE_FILE))
        site.restart()
        polling.until(lambda: site.serving() == "ab", "requests at both servers")


@pytest.mark.parametrize(
    "setting",
    [
        "cookie S insert dynamic\n dynamic-cookie-key k\n option persist",
        "stick-table type ip size 9\n stick on dst\n"
        " default-server on-marked-down shutdown-sessions",
    ],
)
def test_a_sticky_server_needs_a_reload_only_while_it_has_connections(site, setting):
    with site.running(site.text("a", setting)):
        site.update(site.text("b", setting))
        with site.download():
            assert site.needs_reload(site.text("c", setting)) == "connections"


def test_every_added_server_has_its_own_place_in_a_consistent_hash(site):
    setting = "balance uri\n hash-type consistent"
    site.ports |= {name: site.instances.start() for name in "de"}
    with site.running(site.text("a", setting)):
        site.update(site.text("abcde", setting))
        with site.fresh() as fresh:
            site.compare_new_requests(fresh, "web", by_key=True)
        with contextlib.closing(Client(site.live)) as user:
            assert {user.outcome(f"/web/{n}")[0] for n in range(200)} == {*"abcde"}


def test_a_healthy_instance_that_moves_into_a_failed_server_gets_requests(site):
    setting = "default-server check"
    with site.running(site.text("ab", setting)):
        site.instances.crash(site.ports["a"])
        site.wait_for_checks(site.live)
        site.ports["a"] = site.ports["b"]
        site.update(site.text("a", setting))
        with site.fresh() as fresh:
            site.compare_new_requests(fresh, "web")


def test_a_moved_server_reuses_no_connection_to_its_old_address(site):
    with site.running(site.text("a")):
        site.ports["a"] = site.ports["b"]
        try:
            with site.download():
                site.update(site.text("a"))
        except ReloadRequiredError:
            site.reload()
        with site.fresh() as fresh:
            site.compare_new_requests(fresh, "web")


def test_a_server_that_cannot_be_deleted_is_tried_once(site, monkeypatch):
    setting, sent, send = "default-server resolvers dns", [], connection.Worker.send

    def record(worker, commands):
        sent.extend(commands := [*commands])
        return send(worker, commands)

    monkeypatch.setattr(connection.Worker, "send", record)
    with site.running(site.text("a", setting)):
        site.update(site.text("b", setting))
        polling.until(site.client._task.done, "the end of the background task")
        assert sum("del server" in command for command in sent) == 2
        site.update(site.text("a", setting))
        assert site.serving() == "a"


def test_the_master_socket_is_reported_without_a_timeout(program, tmp_path):
    (tmp_path / "cfg").write_text(f"{HEAD}backend web\n")
    master = tmp_path / "master"
    command = program, "-W", "-db", "-S", master, "-f", "cfg"

    def is_reported():
        with pytest.raises(ReloadRequiredError) as caught:
            asyncio.run(connection.Worker(str(master)).identify())
        return "master socket" in str(caught.value)

    with running(tmp_path / "log", *command, SOCKET=str(tmp_path / "s")) as process:
        try:
            polling.until(is_reported, "the error", process=process)
        finally:
            process.terminate()  # Only this signal also stops the worker.
            process.wait()
