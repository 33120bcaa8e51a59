"""The tools name the likely mistake when a source is empty or a request fails."""

import sys
from pathlib import Path

import pytest
from running_agent import free_port
from template_process import write

from pyconsul_template.engine import core

BIN = Path(sys.executable).parent


def on_terminal(program):
    code = "import pty, sys; sys.exit(pty.spawn(sys.argv[1:]))"
    return sys.executable, "-c", code, BIN / program


def log_of(process, status=0):
    assert process.process.wait(60) == status, process.text()
    return process.text()


@pytest.mark.parametrize(("name", "count"), [("consul", 0), ("conusl", 1)])
def test_a_template_names_an_empty_service(name, count, start, tmp_path):
    template = {"contents": f"{{{{ service('{name}') }}}}", "destination": "out"}
    config = write(tmp_path, template)
    assert log_of(start("-once", config)) == ""
    log = log_of(start("-once", config, program=on_terminal("pyconsul-template")))
    assert log.count(f"no instance matches service {name}") == count


def test_once_names_its_timeout(start, tmp_path):
    template = {"contents": "{{ service('db', min=2) }}", "destination": "out"}
    code = (
        f"import {core.__name__} as core; core.BLOCKED_REPORT_AFTER_S = 0.5\n"
        "from pyconsul_template.cli import main; main()"
    )
    tool = start(
        "-once", write(tmp_path, template), program=(sys.executable, "-c", code)
    )
    tool.said("waits for service db (passing)")
    tool.said("; set -once-timeout")


def test_a_refused_connection_names_the_address(start, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    config = write(tmp_path, {"contents": "{{ key('a') }}", "destination": "out"})
    tool = start("-once", "-consul-retry=false", config, CONSUL_HTTP_ADDR=address)
    assert f"connection refused ({address}); check" in log_of(tool, 14)


@pytest.mark.parametrize(
    ("flags", "hint"),
    [
        (["-prefix=apq"], "no data at /v1/kv/apq/"),
        (["-prefix=app"], "named 'db/host'; -sanitize"),
        (["-prefix=app", "-prefix=overrides", "-sanitize"], ""),
    ],
)
def test_envconsul_names_a_mistake(flags, hint, agent, start):
    agent.put("/v1/kv/app/db/host", b"a")
    log = log_of(start("-once", *flags, "true", program=on_terminal("envconsul")))
    assert hint in log if hint else log == ""


def test_a_watch_suggests_a_type(start):
    watch = start("watch", "-type=node", program=(BIN / "pyconsul",))
    assert log_of(watch, 1) == "Unsupported watch type: node\nDid you mean nodes?\n"
