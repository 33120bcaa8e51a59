"""The FastAPI and Flask guide runs with its policy, and passes both type checkers."""

import json
import os
import shutil
import signal
import subprocess
import sys
from urllib.request import ProxyHandler, build_opener

import pytest
from certificates import server_files
from client_agents import KINDS, default_deny, new_token
from foreign import eventually
from manual_policies import policy
from running_agent import free_port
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


@pytest.fixture(scope="module", params=KINDS)
def secured(request, tmp_path_factory):
    folder, port = tmp_path_factory.mktemp("guide"), free_port()
    [files] = server_files(folder, "dc1")
    names = {"ca_file": "ca.pem", "cert_file": "shop.pem", "key_file": "shop-key.pem"}
    tls = {
        key: str(shutil.copy(getattr(files, key), folder / name))
        for key, name in names.items()
    }
    with default_deny(
        request.param, folder, ports={"https": port}, verify_incoming_https=True, **tls
    ) as agent:
        token = new_token(agent, policy("docs/how-to/use/python.md"))
        (folder / "shop.token").write_text(token["SecretID"])
        for name, text in FILES.items():
            (folder / name).write_text(text.replace("8501", str(port)))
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


@pytest.mark.timeout(600)
@pytest.mark.parametrize("checker", ["mypy", "pyright"])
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
