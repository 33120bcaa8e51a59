"""The tools on Windows, through a Windows client agent in a secured Linux cluster.

`run.py` starts these tests, after it has installed the wheel into WINEPREFIX.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import dnslib
import httpx
import polling
import psutil
import pytest
import wine
from running_agent import free_port

PREFIX = Path(os.environ["WINEPREFIX"])
WORK, WORK_ON_WINDOWS = PREFIX / "drive_c/My Apps", r"C:\My Apps"
TOKEN_FILE = rf"{WORK_ON_WINDOWS}\shops\keep\management.token"
LINUX = [sys.executable, "-m", "pyconsul.cli.main"]
PYTHON = wine.program("python")
TIMEOUT_S = float(os.environ.get("WINDOWS_TIMEOUT_S", 180))
# Logs its start with a variable, and its graceful stop.
APPLICATION = """
import os, signal, sys, time
def log(text):
    with open(sys.argv[1], "a") as file:
        print(text, file=file)
signals = []
for number in signal.SIGBREAK, signal.SIGINT:
    signal.signal(number, lambda *arguments: signals.append(arguments))
log("start " + os.environ.get("LIMIT", ""))
for _ in range(6000):
    time.sleep(0.1)
    if signals:
        log("stop")
        os._exit(0)
"""
IN_CONSOLE = """
import subprocess, sys
streams = {"stdin": 0, "stdout": 1, "stderr": 2}
flags = subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP
sys.exit(subprocess.call(sys.argv[1:], creationflags=flags, **streams))
"""
CTRL_C = """
import ctypes, sys
pid, kernel = int(open("tool.pid").read()), ctypes.windll.kernel32
assert kernel.AttachConsole(pid) and kernel.GenerateConsoleCtrlEvent(0, pid)
"""


eventually = partial(
    polling.until, seconds=TIMEOUT_S, ignored=(OSError, httpx.HTTPError), pause=0.2
)


def lines(name):
    return (WORK / name).read_text().splitlines()


def running(word):
    """Return the Windows processes of this prefix that have an argument `word`."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            is_ours = process.environ().get("WINEPREFIX") == str(PREFIX)
            if is_ours and word in process.cmdline():
                found.append(process)
    return found


class Program:
    """A program whose output is collected, and must have no traceback."""

    def __init__(self, argv, env=None):
        self.output = b""
        self.process = subprocess.Popen(
            argv,
            env=env,
            cwd=WORK,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with self.process.stdout as pipe:
            for line in pipe:
                self.output += line

    def wait(self):
        status = self.process.wait(TIMEOUT_S)
        self._reader.join(10)
        return status

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.wait()
        print(self.output.decode(errors="replace"))
        assert b"Traceback" not in self.output


class Host:
    """The Windows machine."""

    def __init__(self, ports, token):
        self.ports = ports
        address = f"127.0.0.1:{ports['http']}"
        self.env = wine.environment(PREFIX)
        self.env |= {"CONSUL_HTTP_ADDR": address, "CONSUL_HTTP_TOKEN": token}
        self.api = httpx.Client(
            base_url=f"http://{address}/v1",
            headers={"X-Consul-Token": token},
            timeout=60,
            trust_env=False,
        )

    def start(self, name, *arguments):
        return Program([wine.WINE, wine.program(name), *arguments], self.env)

    def start_in_console(self, name, *arguments):
        tool = (wine.program(name), "-pid-file=tool.pid", *arguments)
        return self.start("python", "-c", IN_CONSOLE, *tool)

    def press_ctrl_c(self):
        self.run("python", "-c", CTRL_C)

    def run(self, name, *arguments, status=0):
        with self.start(name, *arguments) as program:
            assert program.wait() == status
        return program.output

    def system(self, *argv):
        with Program([wine.WINE, *argv], self.env) as program:
            assert program.wait() == 0
        return program.output

    def start_service(self, name, *arguments):
        label = f"test-{os.urandom(4).hex()}"
        line = subprocess.list2cmdline([wine.program(name), *arguments])
        self.system("sc", "create", label, "binpath=", line)
        self.system("net", "start", label)
        return label

    @contextmanager
    def service(self, name, *arguments):
        """Run a program as a service, and wait for its end after the stop."""
        label = self.start_service(name, *arguments)
        log = PREFIX / f"drive_c/ProgramData/pyconsul-{label}/output.log"
        try:
            yield log
            assert running(arguments[-1])
            self.system("net", "stop", label)
            eventually(lambda: not running(arguments[-1]))
        finally:
            print(log.read_text())
        assert "Traceback" not in log.read_text()

    def put(self, key, value):
        assert self.api.put(f"kv/{key}", content=value).json() is True

    def get(self, path):
        return self.api.get(path).raise_for_status().json()


def agent_flags(directory, **settings):
    ports = dict.fromkeys(("dns", "https", "grpc", "grpc_tls", "serf_wan"), -1)
    settings["ports"] = ports | settings["ports"]
    (directory / "test.json").write_text(json.dumps(settings))
    return "agent", f"-config-dir={directory.relative_to(WORK)}"


@pytest.fixture(scope="module")
def host():
    WORK.mkdir()
    (WORK / "app.py").write_text(APPLICATION)
    with Program([*LINUX, "secure-init", "-datacenter=shops", "127.0.0.1"]) as init:
        assert init.wait() == 0
    files, gossip, rpc = WORK / "shops", free_port(), free_port()
    ports = {name: free_port() for name in ("serf_lan", "http", "https", "dns")}
    for path in files.glob("*/pyconsul.hcl"):
        text = path.read_text().replace('["127.0.0.1"]', f'["127.0.0.1:{gossip}"]')
        path.write_text(text)
    server = agent_flags(
        files / "server-127.0.0.1",
        data_dir="server-data",
        ports={"serf_lan": gossip, "server": rpc, "http": -1},
    )
    client = agent_flags(
        files / "client",
        node_name="windows",
        data_dir=rf"{WORK_ON_WINDOWS}\client data",
        bind_addr="127.0.0.1",
        disable_remote_exec=False,
        enable_script_checks=True,
        ports=ports | {"server": rpc},
    )
    host = Host(ports, (files / "keep/management.token").read_text().strip())
    with ExitStack() as stack:
        stack.callback(shutil.rmtree, WORK, ignore_errors=True)
        stack.enter_context(host.api)
        stack.enter_context(Program([*LINUX, *server]))
        agent = stack.enter_context(host.start("pyconsul", *client))
        eventually(lambda: host.get("catalog/node/windows"))
        host.run("pyconsul", "services", "register", "-name=web", "-port=8080")
        eventually(lambda: host.get("health/service/web?passing"))
        yield host
        host.run("pyconsul", "leave")
        assert agent.wait() == 0


def test_readme_template(host):
    (WORK / "haproxy.cfg.j2").write_text(
        'backend web\n{% for s in service("web") %}\n'
        "  server {{ s.id }} {{ s.address }}:{{ s.port }}\n{% endfor %}\n"
    )
    paths = rf"{WORK_ON_WINDOWS}\haproxy.cfg.j2:{WORK_ON_WINDOWS}\haproxy.cfg"
    command = rf'copy "{WORK_ON_WINDOWS}\haproxy.cfg" copy.cfg'
    host.run("pyconsul-template", "-once", "-template", f"{paths}:{command}")
    expected = b"backend web\n  server web 127.0.0.1:8080\n"
    assert (WORK / "haproxy.cfg").read_bytes() == expected
    assert (WORK / "copy.cfg").read_bytes() == expected


@pytest.mark.parametrize("mode", ["-once", "-watch=false"])
def test_readme_envconsul(host, mode):
    host.run("pyconsul", "kv", "put", "app/limit", "10")
    command = ("cmd", "/C", "echo the limit is %LIMIT%&& exit 3")
    flags = (mode, "-prefix", "app", "-upcase")
    assert host.run("envconsul", *flags, *command, status=3) == b"the limit is 10\r\n"


def test_readme_watch(host):
    flags = ("-once", "-type=service", "-service=web")
    output = host.run("pyconsul", "watch", *flags, PYTHON, "-m", "json.tool")
    assert [entry["Service"]["Port"] for entry in json.loads(output)] == [8080]


def test_readme_exec(host):
    # The agent's token must be able to write the results.
    token = {"Token": host.env["CONSUL_HTTP_TOKEN"]}
    host.api.put("agent/token/agent", json=token).raise_for_status()
    host.api.put("agent/token/default", json=token).raise_for_status()
    output = host.run("pyconsul", "exec", "-node=windows", "-wait=10s", "ver")
    assert b"windows: Microsoft Windows" in output
    assert b"windows: finished with exit code 0" in output


def test_a_script_check_reports_its_status_and_output(host):
    check = {"Name": "disk", "Args": ["cmd", "/C", "echo low&& exit 1"]}
    host.api.put("agent/check/register", json=check | {"Interval": "1s"})
    try:
        eventually(lambda: host.get("agent/checks")["disk"]["Status"] == "warning")
        assert host.get("agent/checks")["disk"]["Output"] == "low\r\n"
    finally:
        host.api.put("agent/check/deregister/disk")


def test_a_rollout_restarts_a_registered_child_gracefully(host):
    host.put("rolled/limit", "1")
    flags = ("-prefix=rolled", "-upcase", "-rollout-lock=rollouts/app")
    port = f"-register-port={host.api.base_url.port}"  # Any port that is open.
    flags += ("-register-name=app", port, "-register-drain=100ms")
    child = (PYTHON, "app.py", "rolled.log")
    with host.start_in_console("envconsul", *flags, *child) as tool:
        eventually(lambda: host.get("health/service/app?passing"))
        eventually(lambda: lines("rolled.log") == ["start 1"])
        host.put("rolled/limit", "2")
        eventually(lambda: lines("rolled.log") == ["start 1", "stop", "start 2"])
        host.press_ctrl_c()
        assert tool.wait() == 12
    assert lines("rolled.log")[3:] == ["stop"]
    assert "app" not in host.get("agent/services")


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template", "lock"])
def test_a_killed_tool_leaves_no_child(host, tool):
    (WORK / "limit.j2").write_text("fixed")
    log = f"{tool}.log"
    arguments = {
        "envconsul": ["envconsul", "-prefix=none", PYTHON, "app.py", log],
        "pyconsul-template": [
            *("pyconsul-template", "-template=limit.j2:limit.txt"),
            f'-exec="{PYTHON}" app.py {log}',
        ],
        "lock": ["pyconsul", "lock", "locks/killed", PYTHON, "app.py", log],
    }[tool]
    with host.start(*arguments):
        eventually(lambda: lines(log))
        tools = running(arguments[1])
        assert len(running(log)) > (0 if tool == "pyconsul-template" else len(tools))
        max(tools, key=lambda process: process.pid).kill()
        eventually(lambda: not running(log))


def test_a_template_follows_a_key_and_restarts_its_child(host):
    host.put("follow/limit", "1")
    (WORK / "follow.j2").write_text('{{ key("follow/limit") }}')
    flags = ("-template=follow.j2:follow.txt", f'-exec="{PYTHON}" app.py follow.log')
    with host.start_in_console("pyconsul-template", *flags) as tool:
        eventually(lambda: lines("follow.log"))
        host.put("follow/limit", "2")
        eventually(lambda: lines("follow.log") == ["start ", "stop", "start "])
        assert lines("follow.txt") == ["2"]
        host.press_ctrl_c()
        assert tool.wait() == 0
    assert lines("follow.log")[3:] == ["stop"]


def test_a_lost_lock_stops_the_child(host):
    with host.start("pyconsul", "lock", "locks/a", PYTHON, "app.py", "a.log") as tool:
        eventually(lambda: lines("a.log"))
        (entry,) = host.get("kv/locks/a/.lock")
        host.api.put(f"session/destroy/{entry['Session']}").raise_for_status()
        tool.wait()
    assert b"Lock lost" in tool.output
    assert lines("a.log") == ["start ", "stop"]


def test_kv_sync_gives_the_keys_and_values_of_linux(host):
    (WORK / "config/a b").mkdir(parents=True)
    (WORK / "config/a b/é").write_bytes(b"1\r\n2\n")
    (WORK / "config/app.json").write_text('{"Log:Level": "info"}')
    for key in ("sync/obsolete", "sync/host:port"):
        host.put(key, "x")
    flags = ("-expand", "-prune", rf"{WORK_ON_WINDOWS}\config", "sync")
    host.run("pyconsul", "kv", "sync", *flags)
    keys = ["sync/a b/é", "sync/app/Log:Level", "sync/host:port"]
    assert host.get("kv/sync?keys") == keys
    assert host.api.get("kv/sync/a b/é?raw").content == b"1\r\n2\n"


def test_replicate_copies_a_prefix_as_a_service(host):
    (WORK / "source").mkdir()
    ports = {name: free_port() for name in ("serf_lan", "server", "http")}
    flags = agent_flags(WORK / "source", datacenter="source", ports=ports)
    address = f"127.0.0.1:{ports['http']}"
    with Program([*LINUX, *flags, "-dev"]):
        url = f"http://{address}/v1/kv/original/a"
        eventually(lambda: httpx.put(url, content="1", trust_env=False).is_success)
        flags = (f"-source-addr={address}", "-prefix=original@source:copy")
        consul = f"-consul-addr={host.env['CONSUL_HTTP_ADDR']}"
        token = f"-consul-token-file={TOKEN_FILE}"
        with host.service("pyconsul-replicate", consul, token, *flags):
            eventually(lambda: host.api.get("kv/copy/a?raw").content == b"1")


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template", "lock"])
def test_a_tool_runs_as_a_service_and_stops_its_child_gracefully(host, tool):
    (WORK / "service.j2").write_text("fixed")
    log, address = f"{tool}-service.log", host.env["CONSUL_HTTP_ADDR"]
    child = [PYTHON, *(rf"{WORK_ON_WINDOWS}\{name}" for name in ("app.py", log))]
    consul = (f"-consul-addr={address}", f"-consul-token-file={TOKEN_FILE}")
    name, *arguments = {
        "envconsul": ["envconsul", *consul, "-prefix=none", *child],
        "pyconsul-template": [
            *("pyconsul-template", *consul),
            rf"-template={WORK_ON_WINDOWS}\service.j2:{WORK_ON_WINDOWS}\service.txt",
            f"-exec={subprocess.list2cmdline(child)}",
        ],
        "lock": [
            *("pyconsul", "lock", f"-http-addr={address}", f"-token-file={TOKEN_FILE}"),
            *("locks/service", *child),
        ],
    }[tool]
    with host.service(name, *arguments):
        eventually(lambda: lines(log) == ["start "])
    eventually(lambda: not running(child[-1]))
    assert lines(log) == ["start ", "stop"]


def test_a_service_that_loses_its_lock_reports_a_failure(host):
    flags = (f"-http-addr={host.env['CONSUL_HTTP_ADDR']}", f"-token-file={TOKEN_FILE}")
    files = (rf"{WORK_ON_WINDOWS}\{name}" for name in ("app.py", "lost.log"))
    label = host.start_service("pyconsul", "lock", *flags, "locks/b", PYTHON, *files)
    eventually(lambda: lines("lost.log"))
    (entry,) = host.get("kv/locks/b/.lock")
    host.api.put(f"session/destroy/{entry['Session']}").raise_for_status()
    eventually(lambda: b"STOPPED" in host.system("sc", "query", label))
    assert re.search(rb"SERVICE_EXIT_CODE +: 2 ", host.system("sc", "query", label))


def test_kv_sync_and_watch_run_as_services(host):
    (WORK / "live").mkdir()
    (WORK / "live/a").write_text("1")
    flags = (f"-http-addr={host.env['CONSUL_HTTP_ADDR']}", f"-token-file={TOKEN_FILE}")
    sync = ("kv", "sync", *flags, "-watch", rf"{WORK_ON_WINDOWS}\live", "live")
    watch = ("watch", *flags, "-type=key", "-key=live/a", PYTHON, "-m", "json.tool")
    with host.service("pyconsul", *sync), host.service("pyconsul", *watch) as log:
        eventually(lambda: '"MQ=="' in log.read_text())
        (WORK / "live/a").write_text("2")
        eventually(lambda: '"Mg=="' in log.read_text())


def test_envoy_is_not_started(host):
    flags = ("-proxy-id=web-proxy", f"-grpc-addr={host.env['CONSUL_HTTP_ADDR']}")
    proxy = {"Kind": "connect-proxy", "Proxy": {"DestinationServiceName": "web"}}
    host.api.put(
        "agent/service/register", json=proxy | {"Name": "web-proxy", "Port": 21000}
    ).raise_for_status()
    assert b"-bootstrap" in host.run("pyconsul", "connect", "envoy", *flags, status=1)


def test_the_agent_serves_https_and_dns(host):
    roots = host.get("connect/ca/roots")["Roots"]
    (WORK / "roots.pem").write_text("".join(root["RootCert"] for root in roots))
    address = f"-http-addr=https://127.0.0.1:{host.ports['https']}"
    flags = (address, "-ca-file=roots.pem")
    assert b"web" in host.run("pyconsul", "catalog", "services", *flags)
    question = dnslib.DNSRecord.question("web.service.consul", "SRV")
    reply = question.send("127.0.0.1", host.ports["dns"], timeout=30)
    assert [one.rdata.port for one in dnslib.DNSRecord.parse(reply).rr] == [8080]


def test_the_python_client_holds_a_lock(host):
    script = (
        "import anyio; from pyconsul_client import Client\n"
        "async def main():\n"
        "    async with Client() as client, client.lock('locks/client'):\n"
        "        await client.kv.put('client/a', b'1')\n"
        "anyio.run(main)"
    )
    host.run("python", "-c", script)
    assert host.api.get("kv/client/a?raw").content == b"1"
