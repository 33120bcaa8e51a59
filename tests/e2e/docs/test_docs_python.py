"""The FastAPI and Flask guide runs with its policy, and passes both type checkers."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from urllib.request import ProxyHandler, build_opener

import pytest
from client_agents import (
    KINDS,
    ROOT_TOKEN,
    default_deny,
    mutual_tls,
    new_token,
    wait_until_usable,
)
from manual_policies import policy
from polling import eventually
from running_agent import free_port
from scale import sampled, soak_only
from template_process import PROGRAM, Process
from typed_docs import blocks

BLOCKS = blocks("docs/how-to/use/python.md")
FILES = {text.split()[1]: text for kind, text in BLOCKS if kind == "python"}
COMMANDS = {text.split()[0]: text for kind, text in BLOCKS if kind == "sh"}
TYPES = """
from typing import assert_type
from pyconsul_client import ACLPolicy, Client, KVPair, SyncClient, Views

sync, client = SyncClient(), Client()
assert_type(sync.view(sync.queries.kv_key("a")).data, KVPair | None)
assert_type(Views(client).get(client.queries.kv_keys("a")).data, list[str] | None)
assert_type(sync.acl.policy.list().value, list[ACLPolicy])
assert_type(sync.kv.put("a", "10"), bool)
"""


@pytest.fixture(scope="module", params=sampled(KINDS, 0))
def secured(request, tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("guide"), free_port()
    with default_deny(request.param, folder, **mutual_tls(folder, port)) as agent:
        token = new_token(agent, policy("docs/how-to/use/python.md"))
        (folder / "shop.token").write_text(token["SecretID"])
        agent.https_port = port
        for name, text in FILES.items():
            (folder / name).write_text(
                text.replace("8501", str(port)).replace("drain=6", "drain=0")
            )
        agent.put("/v1/agent/service/register", {"Name": "db", "Port": 5432})
        yield agent, folder


@pytest.mark.parametrize("program", COMMANDS)
def test_an_application_of_the_guide(secured, program):
    (agent, folder), port = secured, free_port()
    opener = build_opener(ProxyHandler({}))

    def call(path, body=None):
        assert process.poll() is None
        try:
            with opener.open(f"http://127.0.0.1:{port}/{path}", body, 60) as response:
                return json.load(response)
        except OSError as error:
            return error

    words = COMMANDS[program].replace("8000", str(port)).split()
    environ = os.environ | {"HOME": str(folder)}
    with subprocess.Popen(
        [sys.executable, "-m", *words], cwd=folder, env=environ
    ) as process:
        try:
            eventually(lambda: call("databases") == ["127.0.0.1:5432"])
            eventually(lambda: agent.get("/v1/health/service/shop?passing"))
            # Discovery returns the node's address, which is rarely 127.0.0.1.
            socket.create_connection(("127.0.0.2", port), 60).close()
            agent.put("/v1/kv/shop/greeting", program.encode())
            eventually(
                lambda: all(call("greeting") == {"text": program} for _ in range(10))
            )
            assert call("report", b"")["fence"] < call("report", b"")["fence"]
            if program == "gunicorn":
                with (folder / "shop_gunicorn.py").open("a") as file:
                    file.write("open('reloaded', 'w').close()\n")
                process.send_signal(signal.SIGHUP)
                eventually((folder / "reloaded").exists)
                eventually(lambda: call("greeting") == {"text": program})
        finally:
            process.terminate()
    assert list(agent.get("/v1/agent/services")) == ["db"]


def start_instance(secured, command, port, drain=6):
    """Start an application of the guide with its own port and ID."""
    agent, shared = secured
    (folder := shared / str(port)).mkdir(exist_ok=True)
    for name in ("ca.pem", "shop.pem", "shop-key.pem", "shop.token"):
        shutil.copy(shared / name, folder)
    for name, text in FILES.items():
        text = text.replace(":8501", f":{agent.https_port}")
        text = text.replace(": 8000", f': {port}, "ID": "shop-{port}"')
        (folder / name).write_text(text.replace("drain=6", f"drain={drain}"))
    argv = sys.executable, "-m", *command.replace("8000", str(port)).split()
    environ = os.environ | {"HOME": str(folder)}
    return subprocess.Popen(argv, cwd=folder, env=environ, stdout=subprocess.DEVNULL)


def stop(process):
    process.terminate()
    process.wait(60)


def greeting(port):
    opener = build_opener(ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{port}/greeting", timeout=60) as response:
        return json.load(response)["text"]


@soak_only()
@pytest.mark.skipif(not shutil.which("haproxy"), reason="needs haproxy")
@pytest.mark.parametrize(
    "command",
    [*COMMANDS.values(), f"{COMMANDS['uvicorn']} --workers 2"],
    ids=[*COMMANDS, "uvicorn-workers"],
)
def test_a_rolling_restart_loses_no_request(secured, command, tmp_path):
    front, done = free_port(), threading.Event()
    text = next(t for k, t in blocks("docs/how-to/tools/template.md") if k == "jinja")
    # Without retries, HAProxy hides no refused connection.
    text = re.sub(r"(user|group) haproxy", "", text.replace("web", "shop"))
    text = text.replace("option redispatch", "retries 0")
    text = text.replace("bind :80", f"bind 127.0.0.1:{front}")
    (tmp_path / "in.j2").write_text(text.replace("/run/haproxy/admin.sock", "unix@s"))
    template = {"source": "in.j2", "destination": "cfg", "wait": "1s:5s"}
    template["notify"] = f"haproxy-socket:{tmp_path}/s"
    child = {"command": ["haproxy", "-W", "-f", "cfg"], "reload_signal": "SIGUSR2"}
    (tmp_path / "c.json").write_text(json.dumps({"template": template, "exec": child}))
    variables = {"CONSUL_HTTP_ADDR": secured[0].address}
    variables["CONSUL_HTTP_TOKEN"] = ROOT_TOKEN

    def start(port):
        stack.callback(stop, process := start_instance(secured, command, port))
        eventually(lambda: f":{port}" in (tmp_path / "cfg").read_text())
        return process

    def request_until_done():
        for count in range(20_000):
            greeting(front)
            if done.wait(0.02):
                return count

    with ThreadPoolExecutor(2) as pool, ExitStack() as stack:
        stack.callback(Process(tmp_path, (PROGRAM, "-config=c.json"), variables).end)
        stack.callback(done.set)
        instances = {port: start(port) for port in (free_port(), free_port())}
        eventually(lambda: greeting(front))
        clients = [pool.submit(request_until_done) for _ in range(2)]
        for port, process in instances.items():
            stop(process)
            start(port)
        done.set()
        assert min(client.result() for client in clients) > 20


def test_the_applications_start_without_their_agent(secured):
    (agent, folder), ports = secured, [free_port() for _ in COMMANDS]
    agent.stop()
    with ExitStack() as stack:
        for command, port in zip(COMMANDS.values(), ports, strict=True):
            stack.callback(stop, start_instance(secured, command, port, drain=0))
        eventually(lambda: {*map(greeting, ports)} == {"Hello"})
        agent.start()
        wait_until_usable(agent)
        agent.put("/v1/agent/service/register", {"Name": "db", "Port": 5432})
        token = new_token(agent, policy("docs/how-to/use/python.md"))["SecretID"]
        for path in folder.glob("**/shop.token"):
            path.write_text(token)
        agent.put("/v1/kv/shop/greeting", b"back")
        eventually(lambda: len(agent.get("/v1/health/service/shop?passing")) == 2)
        eventually(lambda: {*map(greeting, ports)} == {"back"})


@pytest.mark.timeout(600)
@pytest.mark.parametrize("checker", sampled(["mypy", "pyright"], 0))
def test_the_examples_pass_a_strict_type_check(tmp_path, checker):
    for name, text in (FILES | {"inferred.py": TYPES}).items():
        (tmp_path / name).write_text(text)
    (tmp_path / "pyrightconfig.json").write_text('{"typeCheckingMode": "strict"}')
    flags = ["--strict"] if checker == "mypy" else ["--pythonpath", sys.executable]
    environ = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # No version check.
    done = subprocess.run(
        [sys.executable, "-m", checker, *flags, "."],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
