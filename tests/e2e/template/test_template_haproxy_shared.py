"""The guide's shared balancer follows servers, host names and certificates."""

import contextlib
import os
import re
import signal
import socket
import subprocess
import time
from pathlib import Path
from random import Random
from urllib.error import HTTPError
from urllib.request import urlopen

import haproxy_guide
import pytest
from foreign import showing
from haproxy_clients import connected, get, presented, repeating
from haproxy_process import GLOBAL, HAPROXY, VERSIONS, running_haproxy
from real_vault import RealVault, needs_vault
from running_agent import free_port
from scale import scaled
from site_certificates import SiteCa
from template_process import run, starter, until

pytestmark = [
    pytest.mark.interop,
    pytest.mark.skipif(not HAPROXY, reason="haproxy is not installed"),
]
APPLICATION = """
defaults
  mode http
frontend f
BINDS
  http-request return status 200 content-type text/plain lf-string %[dst]
"""
# The files `hold` and `broken` delay and fail a check.
CHECK = 'while [ -e hold ]; do sleep 0.02; done; [ ! -e broken ] && HAPROXY -c -f "$1"'
RELOAD = "HAPROXY -D -f haproxy.cfg -p pid -sf $(cat pid) && echo >>reloads"
AHEAD = "the running HAProxy is ahead of its file"
CA = SiteCa()


class Site:
    def __init__(self, program, directory, agent, start):
        self.program, self.directory = program, directory
        self.agent, self.launch = agent, start
        self.port, self.status_address = free_port(), f"127.0.0.1:{free_port()}"
        self.instances = {}
        """The service and the host names of each instance, by its address."""
        bind = f"{directory}/front\n  bind {directory}/tls ssl crt {directory}/shop.pem"
        self.files = haproxy_guide.shared_balancer(bind)
        pem = haproxy_guide.section("Renew certificates from Vault")[1]
        self.files["c.hcl"] += pem
        self.files |= {"shop.pem.j2": '{{ key("pem") }}', "pid": "", "reloads": ""}
        self.files |= {"check": CHECK, "reload": RELOAD}
        self.edit("c.hcl", "haproxy -c -f", "sh check")
        self.edit("haproxy.cfg.j2", "global\n", "global\n  maxconn 50\n  nbthread 1\n")
        # HAProxy 3.4 balances randomly by default.
        self.edit("haproxy.cfg.j2", "defaults\n", "defaults\n  balance roundrobin\n")
        self.renew()
        self.register(1, "shop", "shop.test")

    def edit(self, name, old, new):
        assert old in self.files[name]
        self.files[name] = self.files[name].replace(old, new)

    def start(self, **env):
        for name, text in self.files.items():
            text = haproxy_guide.localized(text, self.directory, "sh reload", "")
            (self.directory / name).write_text(text.replace("HAPROXY", self.program))
        self.env = env
        self.restart()
        self.until("HAProxy serves", lambda: self.is_right() and self.health() == "")
        (self.directory / "reloads").write_text("")

    def restart(self):
        flags = "-config=c.hcl", "-log-level=debug"
        self.tool = self.launch(
            *flags, f"-status-addr={self.status_address}", **self.env
        )

    def until(self, what, condition):
        with showing(self.directory / "process.log"):
            until(what, condition)

    def register(self, number, service, *hosts):
        tags = ["public", *(f"host={host}" for host in hosts)]
        instance = {"ID": "i", "Service": service, "Port": self.port, "Tags": tags}
        node = {"Node": f"i{number}", "Address": f"127.0.0.{number}"}
        self.agent.put("/v1/catalog/register", node | {"Service": instance})
        self.instances[node["Address"]] = service, hosts

    def deregister(self, number):
        self.agent.put("/v1/catalog/deregister", {"Node": f"i{number}"})
        del self.instances[f"127.0.0.{number}"]

    def renew(self):
        self.certificate, self.key = CA.issue("shop.test")
        self.agent.put("/v1/kv/pem", (self.certificate + self.key).encode())

    def served_by(self, host, front="front"):
        with connected(self.directory / front) as connection:
            responses = [get(connection, host=host) for _ in range(12)]
        return {body if status == 200 else status for status, body in responses}

    def expected(self, host):
        owners = sorted(
            name for name, hosts in self.instances.values() if host in hosts
        )
        instances = self.instances.items()
        return {ip for ip, (name, _) in instances if [name] == owners[:1]} or {503}

    def is_right(self):
        hosts = ("shop.test", "a.test", "b.test")
        return all(self.served_by(host) == self.expected(host) for host in hosts)

    def presented(self):
        return presented(self.directory / "tls", "shop.test")

    def has_saved(self):
        text = (self.directory / "haproxy.cfg").read_text()
        return text.count("  server ") == len(self.instances) and all(
            f" {address}:" in text for address in self.instances
        )

    def page(self, path):
        try:
            with urlopen(f"http://{self.status_address}{path}", timeout=30) as response:
                return response.status, response.read().decode()
        except HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def health(self):
        status, text = self.page("/health")
        return "" if status == 200 else text

    def status(self):
        return run(self.directory, "status", f"-status-addr={self.status_address}")

    def reloads(self):
        return len((self.directory / "reloads").read_text())

    def reload_by_hand(self):
        command = ["sh", "-c", RELOAD.replace("HAPROXY", self.program).split("&&")[0]]
        subprocess.run(command, cwd=self.directory, check=True, capture_output=True)

    def stop_haproxy(self):
        with contextlib.suppress(OSError, ValueError):
            os.kill(int((self.directory / "pid").read_text()), signal.SIGKILL)

    @contextlib.contextmanager
    def checks(self, state):
        (self.directory / state).touch()
        try:
            yield
        finally:
            (self.directory / state).unlink()


@pytest.fixture
def site(request, tmp_path, agent):
    with contextlib.ExitStack() as stack:
        stack.callback(lambda: site.stop_haproxy())
        tools = contextlib.contextmanager(starter)(tmp_path, agent.ports["http"])
        program = getattr(request, "param", HAPROXY)
        site = Site(program, tmp_path, agent, stack.enter_context(tools))
        binds = "\n".join(f"  bind 127.0.0.{n}:{site.port}" for n in range(1, 7))
        (tmp_path / "app.cfg").write_text(GLOBAL + APPLICATION.replace("BINDS", binds))
        stack.enter_context(running_haproxy(HAPROXY, tmp_path / "app", "app.cfg"))
        yield site


every_version = pytest.mark.parametrize("site", VERSIONS, indirect=True)


@every_version
def test_nothing_waits_for_the_check_or_needs_a_reload(site):
    site.start()
    with connected(site.directory / "tls", "shop.test") as old, site.checks("hold"):
        site.register(2, "shop", "a.test")
        site.until("the instance and its host name are in use", site.is_right)
        site.deregister(1)
        site.renew()
        site.until("the other instance is gone", site.is_right)
        site.until("it is renewed", lambda: site.presented() == site.certificate)
        assert get(old, host="a.test") == (200, "127.0.0.2")
        assert not site.has_saved()
        assert site.health() == ""
    site.until("the file has the newest content", site.has_saved)
    assert site.reloads() == 0
    assert site.tool.text().count("its command does not run: sh ...") == 1
    assert site.tool.end() == 0
    site.restart()
    site.until("the tool is healthy", lambda: site.health() == "")
    assert site.reloads() == 0


@every_version
def test_a_failed_check_keeps_the_file_and_the_proxy_catches_up(site):
    site.start()
    with site.checks("broken"):
        site.register(2, "shop", "shop.test")
        site.until("health fails", lambda: AHEAD in site.health())
        status = site.status()
        assert (status.returncode, AHEAD in status.stdout) == (14, True)
        site.deregister(1)
        site.until("the servers still follow", site.is_right)
        site.reload_by_hand()
        site.tool.said("updated a new process")
        site.until("the reloaded proxy has caught up", site.is_right)
        site.tool.send(signal.SIGHUP)
        site.tool.said("configuration reloaded")
        site.stop_haproxy()
        site.reload_by_hand()
        site.until("the restarted proxy has caught up", site.is_right)
        assert not site.has_saved()
        assert AHEAD in site.health()
    site.until("the check is repeated", lambda: site.has_saved() and not site.health())
    assert site.reloads() == 0


def test_without_the_setting_the_check_decides_first(site):
    site.edit("c.hcl", "servers_before_check = true", "")
    site.start()
    with site.checks("broken"):
        site.register(2, "shop")
        site.until("health fails", lambda: "exit status 1" in site.health())
        assert site.served_by("shop.test") == {"127.0.0.1"}
        assert AHEAD not in site.health()


@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGTERM])
def test_a_restart_of_the_tool_removes_what_only_the_proxy_had(site, stop):
    site.start()
    with site.checks("broken"):
        site.register(2, "shop")
        site.until("health fails", lambda: AHEAD in site.health())
        site.tool.end(stop)
        site.restart()
        site.until("health fails again", lambda: AHEAD in site.health())
        assert site.is_right()
        assert site.reloads() == 0
        site.tool.end(stop)
    site.deregister(2)  # The file is up to date again, but HAProxy is not.
    site.restart()
    site.until("the instance is gone", lambda: site.is_right() and not site.health())


@every_version
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGTERM])
def test_servers_follow_after_a_restart_while_the_check_fails(site, stop):
    def restart(change):
        site.tool.end(stop)
        change()
        site.restart()
        site.until("the servers follow", site.is_right)
        site.until("health fails", lambda: AHEAD in site.health())
        site.tool.said("the running HAProxy is ahead of it")

    def send(command):
        with socket.socket(socket.AF_UNIX) as admin:
            admin.connect(str(site.directory / "admin"))
            admin.sendall(f"{command}\n".encode())
            with admin.makefile() as response:
                return response.read()

    site.files["reload"] = f"[ ! -e broken ] && {RELOAD}"
    site.start()
    text = (site.directory / "haproxy.cfg").read_text()
    backend = re.findall(r"^backend (\S*shop\S*)", text, re.MULTILINE)[0]
    with site.checks("broken"):
        site.register(2, "shop")
        site.register(3, "shop", "shop.test")
        site.deregister(1)
        site.until("the proxy is ahead", site.is_right)
        # An operator's server is ready, but its weight keeps requests away from it.
        manual = f"{backend}/manual"
        send(f"add server {manual} 127.0.0.6:{site.port} weight 0")
        send(f"set server {manual} state ready")
        restart(lambda: (site.deregister(2), site.register(4, "shop")))
        site.register(5, "shop")
        site.deregister(4)
        site.until("the servers still follow", site.is_right)
        site.register(1, "shop", "shop.test")
        site.until("the first instance is back", site.is_right)
        site.deregister(1)
        site.until("it is gone again", site.is_right)
        # The output now equals the file, but HAProxy has none of its servers.
        back = lambda: site.register(1, "shop", "shop.test")  # noqa: E731
        restart(lambda: (back(), site.deregister(3), site.deregister(5)))
        site.register(2, "shop")
        site.until("no failed reload blocks the servers", site.is_right)
        assert " manual 127.0.0.6 2 0 " in send(f"show servers state {backend}")
        assert site.reloads() == 0
    site.until("it is repaired", lambda: site.has_saved() and not site.health())
    site.until("HAProxy is reloaded", lambda: site.reloads() and site.is_right())
    assert not [*site.directory.glob(".pyconsul-servers-*")]


def test_a_stop_waits_for_the_check(site):
    site.start()
    with site.checks("hold"):
        site.register(2, "shop")
        site.until("the instance is in use", site.is_right)
        site.tool.send(signal.SIGTERM)
        site.tool.said("stopped")
    assert site.tool.process.wait(30) == 0
    assert site.has_saved()


def test_once_applies_every_file_before_it_exits(site):
    site.start()
    assert site.tool.end() == 0
    site.register(2, "shop", "a.test")
    site.renew()
    assert site.launch("-config=c.hcl", "-once").process.wait(60) == 0
    assert site.has_saved()
    assert site.is_right()
    assert (site.presented(), site.reloads()) == (site.certificate, 0)


@pytest.mark.parametrize("wait", ["", 'wait = "500ms"'])
def test_a_host_name_moves_to_a_new_backend_without_a_gap(site, wait):
    site.edit("c.hcl", "servers_before_check", f"{wait}\n servers_before_check")
    site.start()
    with repeating(lambda: site.served_by("shop.test")) as results:
        site.register(2, "first", "shop.test")
        site.until("the new service has the host name", site.is_right)
    # A reload closes idle connections, but no response is an error.
    assert [r for r in results if isinstance(r, set) and 503 in r] == []
    site.until("the reload has ended", lambda: site.health() == "" and site.reloads())
    assert site.reloads() == 1


def test_a_wait_delays_no_file_that_needs_no_new_backend(site):
    site.start()
    config = site.directory / "c.hcl"
    waiting = 'wait = "10m"\n servers_before_check'
    config.write_text(config.read_text().replace("servers_before_check", waiting))
    site.tool.end(signal.SIGKILL)
    site.restart()
    site.register(1, "shop", "shop.test", "a.test")
    site.until("the host name is in use", site.is_right)
    site.register(2, "shop", "b.test")
    site.renew()
    site.until("it is renewed", lambda: site.presented() == site.certificate)
    site.until("the map is in use", lambda: site.served_by("b.test") == {"127.0.0.1"})


def test_a_map_waits_for_a_backend_whose_reload_fails(site):
    site.files["reload"] = f"[ ! -e failing ] && {RELOAD}"
    site.start()
    with site.checks("failing"):
        site.register(2, "first", "shop.test")
        site.until("the reload fails", lambda: "exit status 1" in site.health())
        site.register(2, "first", "shop.test", "a.test")
        site.tool.said("a reload was already pending", 2)
        assert site.served_by("shop.test") == {"127.0.0.1"}
    site.until("the new service has the host names", site.is_right)


@every_version
def test_a_map_waits_for_a_backend_whose_check_fails(site):
    def is_withheld():
        site.tool.said("withholding those entries")
        site.reload_by_hand()
        return site.served_by("shop.test") == {"127.0.0.1"}

    site.start()
    with repeating(lambda: site.served_by("shop.test")) as results:
        with site.checks("broken"):
            site.register(2, "first", "shop.test")
            assert is_withheld()
            site.renew()
            site.until("it is renewed", lambda: site.presented() == site.certificate)
            site.deregister(2)
            site.until("the data equals the files again", lambda: not site.health())
            count = site.tool.text().count("withholding those entries")
            site.register(3, "second", "shop.test")
            site.tool.said("withholding those entries", count + 1)
            # After a manual reload, a running tool would repeat the certificate's
            # update, and a stop at that moment falls back to a reload.
            assert site.tool.end() == 0
            site.reload_by_hand()
            assert site.served_by("shop.test") == {"127.0.0.1"}
            site.restart()
            assert is_withheld()
            assert site.reloads() == 0
        site.until("the new service has the host name", site.is_right)
    assert [r for r in results if isinstance(r, set) and 503 in r] == []


def test_a_map_waits_for_a_backend_whose_key_is_missing(site):
    line = "backend service_{{ s.name }}\n"
    site.edit("haproxy.cfg.j2", line, line + '  # {{ key("owner/" + s.name) }}\n')
    site.agent.put("/v1/kv/owner/shop", b"a")
    site.start()
    site.register(2, "first", "shop.test")
    site.tool.said("withholding those entries")
    assert site.served_by("shop.test") == {"127.0.0.1"}
    site.agent.put("/v1/kv/owner/first", b"b")
    site.until("the new service has the host name", site.is_right)


@pytest.mark.parametrize("fails_check", [False, True])
def test_a_withheld_entry_delays_no_other_entry(site, fails_check):
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    site.start()
    assert site.tool.end() == 0
    (site.directory / "team.j2").write_text('{{ key("team") }}')
    with (site.directory / "c.hcl").open("a") as file:
        address = re.search('haproxy-socket:[^"]+', Path(file.name).read_text())[0]
        file.write(
            '\ntemplate { source = "team.j2" destination = "team.cfg" '
            f'check = "grep -q good {{{{path}}}}" notify = "{address}" }}'
        )
    if fails_check:
        site.agent.put("/v1/kv/team", b"backend bad")
    site.agent.put("/v1/kv/routes", b"x.test service_later\ny.test service_shop")
    site.restart()
    site.until("y.test works", lambda: site.served_by("y.test") == {"127.0.0.1"})
    assert site.reloads() == 0
    site.register(1, "renamed", "shop.test", "a.test")
    site.until("the renamed backend has its host names", site.is_right)
    path = site.directory / "hosts.map"
    site.until("the file omits the entry", lambda: "later" not in path.read_text())
    site.register(2, "later")
    site.until("x.test works", lambda: site.served_by("x.test") == {"127.0.0.2"})


def test_a_blocked_certificate_withholds_no_entry(site):
    found = f"hdr(host),map({site.directory}/hosts.map) -m found"
    rule = re.search("  use_backend.*", site.files["haproxy.cfg.j2"])[0]
    others = "  use_backend none\n  default_backend service_shop"
    site.edit("haproxy.cfg.j2", rule, f"{rule} if {{ {found} }}\n{others}")
    site.files["haproxy.cfg.j2"] += "\nbackend none\n"
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    site.start()
    assert site.tool.end() == 0
    (site.directory / "new.j2").write_text('{{ key("absent") }}')
    with (site.directory / "c.hcl").open("a") as file:
        file.write(
            '\ntemplate { source = "new.j2" destination = "new.pem" '
            f'notify = "haproxy-socket:{site.directory}/admin" }}'
        )
    site.restart()
    site.tool.said("absent")
    assert site.served_by("x.test") == {503}
    site.agent.put("/v1/kv/routes", b"x.test parked")
    site.until("the entry is in use", lambda: site.served_by("x.test") == {"127.0.0.1"})
    assert "withholding" not in site.tool.text()


def test_a_stop_withholds_no_entry_that_no_configuration_can_add(site):
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    site.start()
    assert site.tool.end() == 0
    # The map waits for the certificate's render until the tool stops.
    config, source = site.directory / "c.hcl", 'shop.pem.j2"'
    config.write_text(config.read_text().replace(source, f'{source}\n wait = "10m"'))
    site.restart()
    site.until("the tool is healthy", lambda: site.health() == "")
    site.renew()
    site.agent.put("/v1/kv/routes", b"x.test parked")
    path = site.directory / "hosts.map"
    site.until("the map is written", lambda: "parked" in path.read_text())
    assert site.tool.end() == 0
    assert ("parked" in path.read_text(), site.reloads()) == (True, 1)


def test_a_map_with_another_use_loses_no_entry(site):
    lookup = f"hdr(host),map({site.directory}/hosts.map)"
    rule = f"  http-request return status 410 if {{ {lookup} -m str gone }}\n"
    site.edit("haproxy.cfg.j2", "  use_backend", f"{rule}  use_backend")
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    site.start()
    with site.checks("broken"):
        site.register(2, "first")
        site.until("the check fails", lambda: "exit status 1" in site.health())
        site.agent.put("/v1/kv/routes", b"x.test gone")
        site.until("the entry is in use", lambda: site.served_by("x.test") == {410})
    assert "withholding" not in site.tool.text()


def test_a_backend_that_no_file_has_causes_no_reload(site):
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    site.files["reload"] = f"[ ! -e failing ] && {RELOAD}"
    site.start()
    with site.checks("failing"):
        site.agent.put("/v1/kv/routes", b"a.test typo")
        site.tool.said("updated the map")
        site.agent.put("/v1/kv/routes", b"a.test typo\nb.test service_shop")
        site.until("b.test works", lambda: site.served_by("b.test") == {"127.0.0.1"})
        assert site.health() == ""


def test_a_broken_certificate_stops_no_other_update_and_shows_no_key(site):
    site.start()
    good, keys = site.certificate, [site.key, CA.issue("shop.test")[1]]
    site.agent.put("/v1/kv/pem", (good + keys[1]).encode())
    site.until("the reload fails", lambda: "exit status 1" in site.health())
    site.register(2, "shop", "a.test")
    site.until("the instance and its host name are in use", site.is_right)
    assert site.presented() == good
    shown = site.status().stdout + site.page("/status")[1] + site.page("/render/2")[1]
    assert "the key might not match" in shown or "did not accept" in shown
    site.renew()
    site.until("it is repaired", lambda: site.has_saved() and not site.health())
    site.until("it is renewed", lambda: site.presented() == site.certificate)
    site.until("the instances are right", site.is_right)
    for key in (*keys, site.key):
        assert key.split("\n")[2] not in shown + site.tool.text()


@every_version
def test_a_reload_that_overlaps_another_is_repeated(site):
    rule = '  http-request deny if { hdr(host) {{ key("denied", "none") }} }\n'
    site.edit("haproxy.cfg.j2", "  use_backend", f"{rule}  use_backend")
    site.files["reload"] = f"[ -e loading ] && exec rm loading\n{RELOAD}"
    site.start()
    # The other process reads the configuration, and then waits for this pipe.
    os.mkfifo(pipe := site.directory / "pipe")
    (loading := site.directory / "loading").touch()
    other = f"{site.program} -D -f haproxy.cfg -f pipe -p pid -sf $(cat pid)"
    with subprocess.Popen(["sh", "-c", other], cwd=site.directory), pipe.open("w") as f:
        time.sleep(0.1)  # The file's time is less precise than the clock.
        site.agent.put("/v1/kv/denied", b"shop.test")
        site.until("the reload is ignored", lambda: not loading.exists())
        f.write("global\n")
    site.until("the rule applies", lambda: site.served_by("shop.test") == {403})
    site.until("the reload has ended", lambda: site.reloads() and not site.health())
    assert site.reloads() == 1
    site.tool.said("the new process started before the file was written")


def test_a_map_reaches_a_process_that_has_read_the_previous_file(site):
    site.start()
    path = site.directory / "hosts.map"
    old = path.read_text()
    site.register(1, "shop", "a.test")
    site.until("the host name is in use", site.is_right)
    path.write_text(old)
    site.reload_by_hand()
    site.until("the new process has it", site.is_right)
    assert site.reloads() == 0


@pytest.mark.parametrize("more", ["cp shop.pem copy.pem && sh reload", "sh deploy"])
def test_a_command_that_does_more_than_reload_still_runs(site, more):
    site.files["deploy"] = f"cp shop.pem copy.pem\n{RELOAD}"
    head, _, tail = site.files["c.hcl"].rpartition(haproxy_guide.COMMAND)
    site.files["c.hcl"] = head + more + tail
    site.start()
    site.renew()
    site.until("it is renewed", lambda: site.presented() == site.certificate)
    assert site.certificate in (site.directory / "copy.pem").read_text()
    assert "the command might do more than reload HAProxy" in site.status().stdout


@pytest.mark.parametrize(
    ("command", "setting", "reloads"),
    [("env sh reload", "true", 0), ("sh reload", "false", 1)],
)
def test_the_setting_decides_whether_the_command_runs(site, command, setting, reloads):
    block = f'{command}"\n command_only_reloads = {setting}'
    site.edit("c.hcl", f'{haproxy_guide.COMMAND}"', block)
    site.start()
    site.renew()
    site.tool.said("might do more than" if reloads else "updated the certificate")
    site.until("it is renewed", lambda: site.presented() == site.certificate)
    site.until("any reload has ended", lambda: site.reloads() == reloads)
    assert "its command does not run" not in site.tool.text()
    site.register(2, "shop")
    site.until(
        "the server needs no command", lambda: site.is_right() and site.has_saved()
    )
    assert site.reloads() == reloads


def test_another_service_is_reloaded_and_haproxy_is_updated(site):
    head, _, tail = site.files["c.hcl"].rpartition(haproxy_guide.COMMAND)
    site.start()
    assert site.tool.end() == 0
    with subprocess.Popen(["sleep", "120"]) as other, contextlib.ExitStack() as stack:
        stack.callback(other.kill)
        site.files = {"c.hcl": f"{head}kill -USR2 {other.pid}{tail}"}
        site.start()
        site.renew()
        assert other.wait(60) == -signal.SIGUSR2
    assert (site.presented(), site.reloads()) == (site.certificate, 0)


def test_the_command_of_another_service_keeps_nothing_from_haproxy(site):
    (site.directory / "twin.pem").write_text("".join(CA.issue("shop.test")))
    twin = f"/front\n  bind {site.directory}/twin ssl crt {site.directory}/twin.pem\n"
    site.edit("haproxy.cfg.j2", "/front\n", twin)
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    site.start()
    assert site.tool.end() == 0
    blocks = [
        each
        if "haproxy.cfg.j2" in each
        else each.replace(haproxy_guide.COMMAND, f"kill -0 {os.getpid()}")
        for each in site.files["c.hcl"].split("template {")
    ]
    site.files = {"c.hcl": "template {".join(blocks)}
    site.renew()
    site.agent.put("/v1/kv/routes", b"x.test typo\ny.test service_shop")
    site.start()
    site.until("it is renewed", lambda: site.presented() == site.certificate)
    site.until("the map is in use", lambda: site.served_by("y.test") == {"127.0.0.1"})
    assert site.reloads() == 0


def start_with_a_shared_name(site, command):
    """Let two certificates share a host name, and then run ``command`` for files."""
    site.files["twin.j2"] = '{{ key("twin") }}'
    site.agent.put("/v1/kv/twin", (twin := "".join(CA.issue("shop.test"))).encode())
    (site.directory / "twin.pem").write_text(twin)
    bind = f"/front\n  bind {site.directory}/twin ssl crt {site.directory}/twin.pem\n"
    site.edit("haproxy.cfg.j2", "/front\n", bind)
    site.edit("c.hcl", "servers_before_check = true", "")
    site.start()
    assert site.tool.end() == 0
    config = site.directory / "c.hcl"
    text = config.read_text() + (
        '\ntemplate { source = "twin.j2" destination = "twin.pem" command = "sh reload"'
        f' notify = "haproxy-socket:{site.directory}/admin" }}'
    )
    config.write_text(text.replace('"sh reload"', f'"{command}"'))


def renew_both(site):
    """Return a function that checks whether HAProxy has both certificates."""
    site.renew()
    twin = CA.issue("shop.test")
    site.agent.put("/v1/kv/twin", "".join(twin).encode())
    return lambda: (
        site.presented() == site.certificate
        and presented(site.directory / "twin", "shop.test") == twin[0]
    )


@pytest.mark.parametrize("is_failing", [False, True])
def test_certificates_are_renewed_if_a_single_run_does_not_reload(site, is_failing):
    site.files["reload"] = f"[ ! -e failing ] && {RELOAD}"
    start_with_a_shared_name(site, "sh reload" if is_failing else "true")
    (site.directory / "failing").touch()
    for _ in range(1 + is_failing):  # No marker of the first run blocks the second.
        is_renewed = renew_both(site)
        assert site.launch("-config=c.hcl", "-once").process.wait(60) == 0
        assert is_renewed()


@pytest.mark.parametrize("is_once", [False, True])
def test_a_shared_name_with_a_wrong_key_is_rolled_back(site, is_once):
    start_with_a_shared_name(site, "sh reload")
    with (site.directory / "c.hcl").open("a") as file:
        file.write('\non_command_error = "rollback"')
    good = (path := site.directory / "twin.pem").read_text()
    wrong = CA.issue("shop.test")[0] + CA.issue("shop.test")[1]
    site.agent.put("/v1/kv/twin", wrong.encode())
    tool = site.launch("-config=c.hcl", *["-once"] * is_once)
    tool.said("rolled back")
    assert path.read_text() == good
    assert not is_once or tool.process.wait(60) == 14


def test_a_second_renewal_does_not_wait_for_another_ineffective_reload(site):
    start_with_a_shared_name(site, "true")
    site.renew()
    site.restart()
    site.tool.said("ran true")
    site.renew()
    site.until("it is renewed", lambda: site.presented() == site.certificate)
    assert site.tool.text().count("ran true") == 1
    site.until("the tool is healthy", lambda: site.health() == "")


def test_a_renewal_that_might_drop_verify_fails_health_until_a_reload(site):
    (site.directory / "ca.crt").write_text(CA.pem)
    (site.directory / "twin.pem").write_text("".join(CA.issue()))
    bind = f"bind {site.directory}/twin ssl crt {site.directory}/twin.pem"
    site.edit(
        "haproxy.cfg.j2",
        "/front\n",
        f"/front\n  {bind} verify optional ca-file ca.crt\n",
    )
    site.agent.put("/v1/kv/twin", (site.directory / "twin.pem").read_bytes())
    site.files["c.hcl"] += (
        '\ntemplate { contents = "{{ key(\'twin\') }}" destination = "twin.pem"'
        f' notify = "haproxy-socket:{site.directory}/admin" }}'
    )
    site.start()
    site.reload_by_hand()
    site.agent.put("/v1/kv/twin", "".join(twin := CA.issue()).encode())

    def is_renewed():
        return presented(site.directory / "twin", "other.test") == twin[0]

    site.until("it is decided", lambda: is_renewed() or "`verify`" in site.health())
    if not is_renewed():  # HAProxy 3.2 keeps the option.
        site.tool.process.send_signal(signal.SIGHUP)
        site.register(2, "shop", "shop.test")
        site.until("other updates continue", site.is_right)
        assert is_renewed() or "reload HAProxy" in site.health()
        site.reload_by_hand()
    site.until("it is healthy", lambda: is_renewed() and site.health() == "")


def test_certificates_are_renewed_if_the_child_is_not_haproxy(site):
    start_with_a_shared_name(site, "")
    child = 'command = ["sh", "-c", "touch ready; exec sleep 120"]'
    with (site.directory / "c.hcl").open("a") as file:
        file.write(f'\nexec {{ {child} reload_signal = "SIGCONT" }}')
    site.restart()
    site.until("the child runs", (site.directory / "ready").exists)
    site.until("both are renewed", renew_both(site))
    assert "falling back" not in site.tool.text()


def test_a_child_that_is_haproxy_is_reloaded_for_a_shared_name(site):
    start_with_a_shared_name(site, "")
    site.stop_haproxy()
    child = f'command = ["{site.program}", "-W", "-db", "-f", "haproxy.cfg"]'
    with (site.directory / "c.hcl").open("a") as file:
        file.write(f'\nexec {{ {child} reload_signal = "SIGUSR2" }}')
    site.restart()
    site.tool.said("started the child")
    site.until("HAProxy serves", site.is_right)
    site.until("both are renewed", renew_both(site))
    assert "sending the child SIGUSR2" in site.tool.text()
    assert site.tool.end() == 0


@pytest.mark.parametrize("setting", ["", "exit", "rollback"])
def test_a_failing_reload_for_a_shared_name_stops_no_update(site, setting):
    site.files["reload"] = f"[ ! -e failing ] && {RELOAD}"
    start_with_a_shared_name(site, "sh reload")
    with (site.directory / "c.hcl").open("a") as file:
        file.write(f'\non_command_error = "{setting}"' if setting else "")
    site.restart()
    with site.checks("failing"):
        for _ in range(2):
            site.until("both are renewed", renew_both(site))
        site.register(2, "shop", "a.test")
        site.until("the instance and its host name are in use", site.is_right)
    site.until("the reload is repeated", lambda: site.reloads() and not site.health())


@pytest.mark.parametrize("fails", [False, True])
def test_a_map_prefers_a_reload_that_adds_its_backend(site, fails):
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    command = RELOAD.replace("-f haproxy.cfg", "-f haproxy.cfg -f own.cfg")
    site.files |= {"reload": f"[ ! -e failing ] && {command}", "own.cfg": ""}
    site.start()
    site.agent.put("/v1/kv/routes", b"x.test service_shop")
    site.until("the route works", lambda: site.served_by("x.test") == {"127.0.0.1"})
    (site.directory / "own.cfg").write_text("backend own\n  http-request deny\n")
    with site.checks("failing" if fails else "none"):
        for host in ("a.test", "b.test"):
            site.agent.put("/v1/kv/routes", f"x.test own\n{host} service_shop".encode())
            site.until(host, lambda h=host: site.served_by(h) == {"127.0.0.1"})
            assert not fails or site.served_by("x.test") == {"127.0.0.1"}
    site.until("the backend is in use", lambda: site.served_by("x.test") == {403})


def test_single_runs_keep_updating_a_map_whose_reload_fails(site):
    site.files["hosts.map.j2"] += '{{ key("routes", "") }}\n'
    command = RELOAD.replace("-f haproxy.cfg", "-f haproxy.cfg -f own.cfg")
    site.files |= {"reload": f"[ ! -e failing ] && {command}", "own.cfg": ""}
    site.start()
    assert site.tool.end() == 0
    (site.directory / "own.cfg").write_text("backend own\n")
    (site.directory / "failing").touch()
    for host in ("a.test", "b.test"):
        site.agent.put("/v1/kv/routes", f"x.test own\n{host} service_shop".encode())
        assert site.launch("-config=c.hcl", "-once").process.wait(60) == 0
        assert site.served_by(host) == {"127.0.0.1"}


def test_a_single_run_does_not_repeat_another_failed_command(site):
    site.start()
    assert site.tool.end() == 0
    # The second command outlasts the first one's backoff.
    with (site.directory / "c.hcl").open("a") as file:
        for name, command in (("x", "echo >>runs; false"), ("y", "sleep 3")):
            fields = f'contents = "x" destination = "{name}" command = "{command}"'
            file.write(f"\ntemplate {{ {fields} }}")
    assert site.launch("-config=c.hcl", "-once").process.wait(60) == 14
    assert (site.directory / "runs").read_text() == "\n"


def test_a_replaced_reload_stays_optional_after_sighup(site):
    site.files["reload"] = f"[ ! -e failing ] && {RELOAD}"
    start_with_a_shared_name(site, "sh reload")
    with (site.directory / "c.hcl").open("a") as file:
        file.write('\non_command_error = "exit"')
    (site.directory / "failing").touch()
    site.renew()
    site.restart()
    site.tool.said("was updated at run time")
    count = site.tool.text().count("retrying")
    site.tool.process.send_signal(signal.SIGHUP)
    site.until("it retries", lambda: site.tool.text().count("retrying") > count + 1)
    assert site.tool.end() == 0
    site.renew()
    site.restart()
    site.until("it is renewed", lambda: site.presented() == site.certificate)


def test_without_a_command_a_server_with_any_keyword_is_updated(site):
    site.edit("c.hcl", "servers_before_check = true", "")
    site.edit(
        "haproxy.cfg.j2", "defaults\n", "defaults\n  default-server force-tlsv11\n"
    )
    site.start()
    assert site.tool.end() == 0
    config = site.directory / "c.hcl"
    config.write_text(config.read_text().replace('"sh reload"', '""'))
    site.restart()
    site.register(2, "shop", "shop.test")
    site.deregister(1)
    site.until("the new instance has replaced the old one", site.is_right)
    assert site.reloads() == 0


def test_the_files_of_a_notify_group_take_effect_together(site):
    setting = 'haproxy_socket = "/run/haproxy/admin.sock"'
    site.edit(
        "c.hcl", 'notify      = "haproxy-socket:/run/haproxy/admin.sock"', setting
    )
    site.edit("c.hcl", setting, f'{setting}\n notify = "lb"')
    site.files["c.hcl"] += 'notify "lb" { window = "1s" }\n'
    site.start()
    site.until("the first reloads have ended", lambda: site.tool.text().count("ran "))
    site.renew()
    site.until("it is renewed", lambda: site.presented() == site.certificate)
    assert site.reloads() == 0
    site.renew()
    site.register(1, "shop", "a.test")
    site.until("the host name is in use", site.is_right)
    site.until("the reload has ended", lambda: site.reloads() == 1)
    assert "several files of the notify group lb" in site.tool.text()


@every_version
@pytest.mark.parametrize("seed", range(scaled(4, 60, quick=1)))
def test_the_proxy_follows_a_history_with_faults(site, seed):
    random = Random(seed)

    def change(services):
        number = random.randint(2, 6)
        if f"127.0.0.{number}" in site.instances and len(services) > 1:
            site.deregister(number)
        elif f"127.0.0.{number}" not in site.instances:
            hosts = random.sample(
                ["shop.test", "a.test", "b.test"], random.randrange(3)
            )
            site.register(number, random.choice(services), *hosts)

    def crash():
        site.tool.end(signal.SIGKILL)
        before = {name for name, _ in site.instances.values()}
        change(["shop", "blog"])
        site.restart()
        if before == {name for name, _ in site.instances.values()}:
            site.until("the servers follow without a check", site.is_right)

    site.start()
    for _ in range(5):
        with site.checks(random.choice(["hold", "broken", "none"])):
            for _ in range(random.randint(1, 3)):
                change(["shop"])
                site.until("the proxy is ahead", site.is_right)
            hang_up = lambda: site.tool.send(signal.SIGHUP)  # noqa: E731
            random.choice([crash, site.reload_by_hand, hang_up, site.renew])()
            change(["shop", "blog"])
        site.until(
            "the proxy and its files are right",
            lambda: (
                site.has_saved()
                and not site.health()
                and site.is_right()
                and site.presented() == site.certificate
            ),
        )
    assert site.tool.end() == 0
    site.stop_haproxy()
    site.reload_by_hand()
    assert site.is_right()
    assert site.presented() == site.certificate


@needs_vault
def test_vault_renews_the_certificate_without_a_reload(site):
    with contextlib.ExitStack() as stack:
        stack.callback((vault := RealVault(site.directory)).stop)
        vault.eventually("PUT", "sys/mounts/pki", type="pki")
        vault.ask("PUT", "pki/root/generate/internal", common_name="ca", key_type="ec")
        vault.ask("PUT", "pki/roles/web", allow_any_name=True, key_type="ec")
        template = haproxy_guide.section("Renew certificates from Vault")[0]
        site.files["shop.pem.j2"] = template.replace("72h", "4s")
        site.start(VAULT_ADDR=vault.url, VAULT_TOKEN=vault.token)
        first, path = site.presented(), site.directory / "shop.pem"
        site.until(
            "it is renewed",
            lambda: first != (now := site.presented()) and now in path.read_text(),
        )
        assert site.reloads() == 0
