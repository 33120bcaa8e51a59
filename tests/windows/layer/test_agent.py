"""The agent in Windows Python: `-dev`, checks, and the settings that it rejects."""

import json
import os
import re
import sys
import threading

import dnslib
import psutil
import pytest
import pywintypes
import win32file
import win32pipe
from windows_agent import Agent, free_ports, run, until

PIPE = rf"\\.\pipe\pyconsul-test-{os.getpid()}"


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    made = Agent(tmp_path_factory.mktemp("dev agent"), enable_script_checks=True)
    docker = "npipe://" + PIPE.replace("\\", "/")
    with made.running("-dev", env=os.environ | {"DOCKER_HOST": docker}):
        until(lambda: made.get("/v1/catalog/nodes"))
        yield made


def result(agent, **definition):
    """Register a check, and return its first status and output."""
    check = {"Name": "probe", "Interval": "1s", "Timeout": "20s"} | definition
    agent.put("/v1/agent/check/register", check)
    try:
        until(lambda: agent.get("/v1/agent/checks")["probe"]["Output"])
        found = agent.get("/v1/agent/checks")["probe"]
        return found["Status"], found["Output"]
    finally:
        agent.put("/v1/agent/check/deregister/probe")


@pytest.mark.parametrize("tcp", [False, True])
def test_a_registered_service_is_found_in_dns(agent, tcp):
    agent.put("/v1/agent/service/register", {"Name": "web", "Port": 8080})
    until(lambda: agent.get("/v1/catalog/service/web"))
    question = dnslib.DNSRecord.question("web.service.consul", "SRV")
    reply = question.send("127.0.0.1", agent.ports["dns"], tcp=tcp, timeout=30)
    assert [one.rdata.port for one in dnslib.DNSRecord.parse(reply).rr] == [8080]


def test_the_host_and_the_process_are_described(agent):
    host = agent.get("/v1/agent/host")
    assert host["Host"]["os"] == "windows"
    assert "Windows" in host["Host"]["platform"]
    assert len(host["Host"]["hostid"]) == 36
    assert 0 < host["Memory"]["available"] <= host["Memory"]["total"]
    assert host["Disk"]["total"] > 0
    assert host["CPU"]
    assert agent.get("/v1/agent/self")["Stats"]["runtime"]["os"] == "windows"
    gauges = until(lambda: agent.get("/v1/agent/metrics")["Gauges"])
    assert [one for one in gauges if one["Name"].endswith("runtime.sys_bytes")]


def test_network_checks_pass_and_fail(agent):
    closed = f"127.0.0.1:{free_ports(1)[0]}"
    assert result(agent, TCP=agent.address)[0] == "passing"
    assert (
        result(agent, HTTP=f"http://{agent.address}/v1/status/leader")[0] == "passing"
    )
    udp = f"127.0.0.1:{agent.ports['dns']}"
    assert result(agent, UDP=udp, Timeout="200ms")[0] == "passing"
    refused = ("critical", f"dial tcp {closed}: connect: connection refused")
    assert result(agent, TCP=closed) == refused
    assert result(agent, GRPC=closed)[0] == "critical"
    grpc = f"127.0.0.1:{agent.ports['grpc']}"
    assert result(agent, H2PING=grpc, H2PingUseTLS=False)[0] == "passing"


def test_an_alias_check_follows_a_ttl_check(agent):
    service = {"Name": "job", "Check": {"CheckID": "ttl", "TTL": "10m"}}
    agent.put("/v1/agent/service/register", service)
    agent.put("/v1/agent/check/register", {"Name": "alias", "AliasService": "job"})
    agent.put("/v1/agent/check/warn/ttl")
    until(lambda: agent.get("/v1/agent/checks")["alias"]["Status"] == "warning")


def test_a_script_check_reports_its_exit_status(agent):
    status, output = result(agent, Args=["cmd", "/C", "echo low disk& exit 1"])
    assert (status, output.strip()) == ("warning", "low disk")


def serve_docker(responses, requests):
    """Answer one HTTP request on each of several connections to a named pipe."""
    pipes = [
        win32pipe.CreateNamedPipe(
            PIPE, win32pipe.PIPE_ACCESS_DUPLEX, 0, 255, 4096, 4096, 0, None
        )
        for _ in responses
    ]

    def serve(pipe):
        with pytest.raises(pywintypes.error):  # The client closes the pipe.
            talk(pipe)
        pipe.Close()

    def talk(pipe):
        win32pipe.ConnectNamedPipe(pipe, None)
        target = win32file.ReadFile(pipe, 4096)[1].split()[1].decode()
        requests.append(target)
        status, body = responses[target]
        head = f"HTTP/1.1 {status} OK\r\nContent-Length: {len(body)}\r\n\r\n"
        win32file.WriteFile(pipe, (head + body).encode())
        win32file.ReadFile(pipe, 1)

    threads = [threading.Thread(target=serve, args=[p], daemon=True) for p in pipes]
    for thread in threads:
        thread.start()
    return threads


def test_a_docker_check_uses_a_named_pipe(agent):
    check = {"DockerContainerID": "app", "Args": ["probe"], "Interval": "3s"}
    status, output = result(agent, **check)
    assert status == "critical"
    assert "Cannot connect to the Docker daemon: dial npipe" in output
    responses = {
        "/containers/app/exec": (201, json.dumps({"Id": "7"})),
        "/exec/7/start": (200, "x" * 10_000 + "healthy"),
        "/exec/7/json": (200, json.dumps({"ExitCode": 0})),
    }
    threads = serve_docker(responses, requests := [])
    status, output = result(agent, **check)
    assert (status, output[-7:]) == ("passing", "healthy")
    assert requests == list(responses)
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()


def test_an_os_service_check_queries_the_service_control_manager(agent):
    healthy = ("passing", 'Service "Eventlog" is healthy')
    assert result(agent, OSService="Eventlog") == healthy
    stopped = ("critical", 'Service "MSIServer" is stopped')
    assert result(agent, OSService="MSIServer") == stopped
    status, output = result(agent, OSService="no such service")
    assert status == "warning"
    assert output.startswith('Cannot query service "no such service"')


def test_a_reload_starts_a_watch(agent):
    seen = agent.directory / "seen"
    copy = f"import sys; open({str(seen)!r}, 'w').write(sys.stdin.read())"
    watch = {"type": "key", "key": "a", "args": [sys.executable, "-c", copy]}
    agent.put("/v1/kv/a", 1)
    agent.configure(watches=[watch])
    agent.put("/v1/agent/reload")
    assert json.loads(until(seen.read_text))["Value"] == "MQ=="


@pytest.mark.long
def test_the_cli_writes_the_same_bytes_as_on_linux(agent):
    address = f"-http-addr={agent.address}"
    assert run("kv", "put", address, "ключ", "~ * %PATH% ☃").returncode == 0
    shown = run("kv", "get", address, "-recurse", "ключ").stdout
    assert shown == "ключ:~ * %PATH% ☃\n".encode()


@pytest.mark.long
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"server": True}, "run the servers on Linux"),
        ({"enable_syslog": True}, "use -log-file"),
        ({"addresses": {"http": "unix://C:/consul.sock"}}, "addresses.http: Unix"),
    ],
)
def test_a_setting_that_cannot_work_is_rejected(tmp_path, settings, message):
    rejected = Agent(tmp_path, data_dir=str(tmp_path / "data"), **settings)
    done = run(*rejected.arguments)
    assert done.returncode == 1
    assert message in done.stdout.decode()
    assert not (tmp_path / "data").exists()


@pytest.mark.long
def test_a_client_joins_keeps_its_registrations_and_leaves(agent, tmp_path):
    client = Agent(
        tmp_path,
        node_name="client",
        data_dir=str(tmp_path / "data dir"),
        retry_join=[f"127.0.0.1:{agent.ports['serf_lan']}"],
    )
    with client.running():
        client.put("/v1/agent/service/register", {"Name": "db"})
        until(lambda: agent.get("/v1/catalog/service/db"))
        second = Agent(tmp_path / "second", data_dir=client.settings["data_dir"])
        output = run(*second.arguments).stdout.decode()
        holder = int(re.search(r"used by another agent, process (\d+)", output)[1])
        # In a virtual environment, python.exe is a launcher.
        assert client.process.pid in (holder, psutil.Process(holder).ppid())
        second.configure(data_dir=str(tmp_path / "other"), ports=client.ports)
        assert "bind: address already in use" in run(*second.arguments).stdout.decode()
    with client.running():
        assert list(client.get("/v1/agent/services")) == ["db"]
        until(lambda: client.get("/v1/catalog/nodes"))
        client.put("/v1/agent/leave")
        assert client.process.wait(60) == 0
    until(lambda: not agent.get("/v1/catalog/service/db"))
