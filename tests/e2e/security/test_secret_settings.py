"""Running programs show no secret part of a command or a URL, even if it fails."""

import json
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest
from polling import until
from running_agent import free_port

MARK = "plumjuice"


def url(port, path="a"):
    return f"http://me:{MARK}@127.0.0.1:{port}/{path}?key={MARK}"


def test_an_agent_names_a_failed_watch_or_check_without_its_secrets(agents, tmp_path):
    closed = free_port()
    request = {"header": {"X-Key": [MARK]}}
    handlers = [
        {"args": ["false", MARK]},
        {"args": ["false", MARK, "again"]},
        {"args": [f"missing -p {MARK}"]},
        {"handler": f"KEY={MARK} false {MARK}"},
        {
            "handler_type": "http",
            "http_handler_config": {"path": url(closed, MARK), **request},
        },
    ]
    probes = {
        "script": {"args": ["false", MARK]},
        "one-item": {"args": [f"missing -p {MARK}"]},
        "web": {"http": url(closed), "body": MARK, "method": "POST", **request},
        "api-key": {"http": f"http://{MARK}@127.0.0.1:{closed}/"},
    }
    config = {
        "enable_local_script_checks": True,
        "start_join": [f'provider=exec command="false {MARK}"'],
        "watches": [{"type": "nodes", **handler} for handler in handlers],
        "checks": [{"name": n, "interval": "1s", **one} for n, one in probes.items()],
    }
    (tmp_path / "a.json").write_text(json.dumps(config))
    join = f'-retry-join=provider=exec command="false {MARK}"'
    agent = agents("-dev", f"-config-file={tmp_path}/a.json", "-log-level=trace", join)
    names = ('"false ..."', '"false ..."', '"missing ..."', '"false ..."', "http")
    for at, name in enumerate(names):
        line = f'watch_handler={name} watch="watches[{at}] type=nodes" error='
        until(lambda line=line: line in agent.output(), line)
    until(lambda: "check=web" in agent.output(), "the failed check's name")
    checks = agent.eventually(
        "/v1/agent/checks",
        lambda all_: all(
            all_[name]["Output"] for name in ("one-item", "web", "api-key")
        ),
    )
    # The security model says that a check's output has the query of its URL.
    shown = f'"http://me:***@127.0.0.1:{closed}/a?key={MARK}"'
    assert shown in checks["web"]["Output"]
    checks["web"]["Output"] = checks["web"]["Output"].replace(shown, "")
    debug = agent.run("debug", "-capture=agent", f"-output={tmp_path}/archive")
    assert debug.returncode == 0, debug.stderr
    with tarfile.open(tmp_path / "archive.tar.gz") as archive:
        files = [archive.extractfile(one).read() for one in archive if one.isfile()]
    outputs = {
        "checks": checks,
        "self": agent.get("/v1/agent/self"),
        "archive": files,
        "log": agent.output(),
    }
    assert "Watches" in str(files)
    for name, output in outputs.items():
        assert MARK not in str(output), name


def template(port, closed):
    blocks = [
        {"contents": "a", "destination": "a", "command": f"false {MARK}"},
        {"contents": "b", "destination": "b", "command": f"true {MARK} && true"},
    ]
    config = {
        "consul": {"address": f"127.0.0.1:{port}", "token": MARK},
        "template": blocks,
        "log_level": "trace",
    }
    lines = ["command false ...: exit status 1 (for ", "ran true ... (for "]
    return ["pyconsul-template"], config, lines


def template_with_vault(port, closed):
    config = {
        "consul": {"address": f"127.0.0.1:{port}"},
        "vault": {"address": f"http://me:{MARK}@127.0.0.1:{closed}", "token": MARK},
        "template": [
            {"contents": "c", "destination": "c", "check": ["false", MARK]},
            {"contents": "{{ secret('kv/a') }}", "destination": "d"},
        ],
        "log_level": "trace",
    }
    return ["pyconsul-template"], config, ["check false ...: exit", "kv/a"]


def envconsul(port, closed):
    config = {
        "consul": {
            "address": f"127.0.0.1:{port}",
            "auth": {"username": "me", "password": MARK},
        },
        "exec": {"command": f"missing {MARK}", "env": {"custom": [f"KEY={MARK}"]}},
        "prefix": {"path": "a"},
        "log_level": "trace",
    }
    return ["envconsul"], config, ["missing"]


def snapshot_agent(port, closed):
    storage = {
        "s3_endpoint": f"http://127.0.0.1:{closed}",
        "s3_bucket": "backups",
        "s3_region": "local",
        "s3_force_path_style": True,
        "access_key_id": "id",
        "secret_access_key": MARK,
    }
    config = {
        "http_addr": f"127.0.0.1:{port}",
        "token": MARK,
        "aws_storage": storage,
        "log": {"level": "TRACE"},
    }
    return ["pyconsul", "snapshot", "agent"], {"snapshot_agent": config}, [str(closed)]


@pytest.mark.parametrize(
    "tool", [template, template_with_vault, envconsul, snapshot_agent]
)
def test_a_tool_logs_no_secret(agent, tmp_path, tool):
    (program, *words), config, lines = tool(agent.ports["http"], free_port())
    (tmp_path / "c.json").write_text(json.dumps(config))
    flag = "-config-file" if words else "-config"
    argv = [Path(sys.executable).with_name(program), *words, f"{flag}=c.json"]
    log = tmp_path / "tool.log"
    with (
        log.open("wb") as file,
        subprocess.Popen(argv, cwd=tmp_path, stdout=file, stderr=file) as process,
    ):
        try:
            until(
                lambda: all(line in log.read_text() for line in lines), str(lines), 15
            )
        finally:
            process.kill()
    assert MARK not in log.read_text()
