"""The Python programs of the manual do what they say."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from typed_docs import blocks

LOCKS = [text for kind, text in blocks("docs/how-to/use/locks.md") if kind == "python"]
CALLS, VIEWS = (text for _, text in blocks("docs/reference/python-client.md"))


def output(agent: Any, program: str) -> list[str]:
    address = f"127.0.0.1:{agent.ports['http']}"
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | {"CONSUL_HTTP_ADDR": address},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return done.stdout.splitlines()


@pytest.mark.parametrize("program", LOCKS, ids=["lock", "semaphore", "election"])
def test_a_lock(agent: Any, program: str) -> None:
    lines = output(agent, program)
    if "semaphore" in program:
        assert sorted(lines) == [f"worker {number} renders" for number in range(4)]
    elif "lead(" in program:
        assert lines[0].startswith("leading as ")
        assert lines[1:] == ["round 0", "round 1", "round 2", "handed over", "None"]
    else:
        assert re.fullmatch(r"backup written, fence \d+", lines[0])
    assert agent.get("/v1/session/list") == []


def test_calls_and_views(agent: Any) -> None:
    agent.put("/v1/agent/service/register", {"Name": "web", "Port": 80, "Tags": ["v1"]})
    limit, web = output(agent, CALLS)
    assert re.fullmatch(r"10 \d+", limit)
    assert re.fullmatch(r"127\.0\.0\.1 80 passing", web)
    (seen,) = output(agent, VIEWS)
    assert seen.startswith("/v1/health/service/web [")


def test_programs_in_the_mesh(agent: Any, tmp_path: Path) -> None:
    pytest.importorskip("uvicorn")
    environment = os.environ | {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
    programs = [text for _, text in blocks("docs/how-to/mesh/native-apps.md")]
    db, api, web, ask = programs
    with contextlib.ExitStack() as stack:
        for server in (db, api):
            process = subprocess.Popen([sys.executable, "-c", server], env=environment)
            stack.callback(process.wait, 20)
            stack.callback(process.terminate)
        for name in ("db", "api"):
            agent.eventually(f"/v1/health/connect/{name}", bool)
        assert output(agent, web) == ["b'you said ping\\n'"]
        assert output(agent, until_there(ask)) == ["hello from api"]


def until_there(program: str) -> str:
    """Let a program begin once uvicorn listens, which is after it registers."""
    wait = (
        "import socket, time\nwhile socket.socket().connect_ex(('127.0.0.1', 9444)):\n"
    )
    return f"{wait}    time.sleep(0.05)\n{program}"
