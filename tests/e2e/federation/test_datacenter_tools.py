"""Every tool, asked in one datacenter about the other; both are started once.

The tools ask a client agent: it asks its server, which asks the other datacenter.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import polling
import pytest
from cluster import Cluster, Node, running

BIN = Path(sys.executable).parent
DEADLINE_S = 60.0
pytestmark = pytest.mark.timeout(300)


@pytest.fixture(scope="module")
def clusters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Cluster]]:
    """``dc1`` and ``dc2``, each a server and a client agent."""
    found: list[Cluster] = []
    with contextlib.ExitStack() as stack:
        for name in ("dc1", "dc2"):
            settings: dict[str, Any] = {
                "datacenter": name,
                "disable_remote_exec": False,
                "retry_interval_wan": "1s",
                "retry_join_wan": [one.nodes[0].address for one in found],
            }
            folder = tmp_path_factory.mktemp(name)
            cluster = running(folder, 1, 1, settings=settings, tcp=True)
            found.append(stack.enter_context(cluster))
        for node in found[0].nodes + found[1].nodes:
            node.eventually("/v1/catalog/datacenters", lambda all_: len(all_) == 2)
        yield found


@pytest.fixture
def here(clusters: list[Cluster]) -> Node:
    """The client agent of ``dc1``."""
    return clusters[0].clients[0]


@pytest.fixture
def there(clusters: list[Cluster]) -> Node:
    """The client agent of ``dc2``, with keys and a service."""
    node = clusters[1].clients[0]
    node.request("DELETE", "/v1/kv/?recurse")
    node.put("/v1/kv/app/a", b"1")
    service = {"Name": "web", "Address": "10.2.0.1", "Port": 80}
    node.put("/v1/agent/service/register", service)
    node.eventually("/v1/health/service/web", bool)
    return node


def environ(node: Node) -> dict[str, str]:
    return os.environ | {"CONSUL_HTTP_ADDR": f"{node.address}:8500"}


def run(node: Node, program: str, *words: str) -> str:
    """Run a tool against an agent; return what it prints."""
    done = subprocess.run(
        [str(BIN / program), *words],
        env=environ(node),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert done.returncode == 0, (done.stdout, done.stderr)
    return done.stdout


@pytest.fixture
def begin(tmp_path: Path) -> Iterator[Callable[..., Path]]:
    """Start a tool that goes on; gives the file with what it prints."""
    processes: list[subprocess.Popen[bytes]] = []

    def start(node: Node, program: str, *words: str) -> Path:
        output = tmp_path / "output"
        with output.open("wb") as file:
            process = subprocess.Popen(
                [str(BIN / program), *words],
                env=environ(node),
                stdout=file,
                stderr=subprocess.STDOUT,
                cwd=tmp_path,
            )
        processes.append(process)
        return output

    yield start
    for process in processes:
        process.terminate()
        process.wait(20)


def until_in(text: str, path: Path) -> None:
    """Wait until a file has a text."""
    polling.until(
        lambda: path.exists() and text in path.read_text(),
        lambda: path.exists() and path.read_text(),
        DEADLINE_S,
    )


def test_keys_are_copied_in_both_directions(
    here: Node, there: Node, tmp_path: Path, begin: Callable[..., Path]
) -> None:
    run(here, "pyconsul-replicate", "-prefix=app@dc2:copy", "-once")
    assert here.get("/v1/kv/copy/a?raw") == "1"
    push = tmp_path / "push.hcl"
    push.write_text(
        'push = true\ndestination { datacenter = "dc2" }\n'
        'prefix {\n  source = "copy"\n  destination = "back"\n}\n'
    )
    run(here, "pyconsul-replicate", f"-config={push}", "-once")
    assert there.get("/v1/kv/back/a?raw") == "1"
    begin(here, "pyconsul-replicate", "-prefix=app@dc2:copy")
    there.put("/v1/kv/app/a", b"2")
    here.eventually("/v1/kv/copy/a?raw", lambda value: value == "2")


def test_a_template_shows_the_other_datacenter(
    here: Node, there: Node, tmp_path: Path, begin: Callable[..., Path]
) -> None:
    template, text = tmp_path / "web.ctmpl", tmp_path / "web.conf"
    template.write_text(
        '{{ key "app/a@dc2" }} {{ range service "web@dc2" }}{{ .Address }}{{ end }}'
        ' {{ with node "c1@dc2" }}{{ .Node.Address }}{{ end }}'
        " {{ range datacenters }}{{ . }},{{ end }}"
    )
    rest = f"10.2.0.1 {there.address} dc1,dc2,"
    begin(here, "pyconsul-template", f"-template={template}:{text}")
    until_in(f"1 {rest}", text)
    there.put("/v1/kv/app/a", b"2")
    until_in(f"2 {rest}", text)


def test_an_environment_follows_the_other_datacenter(
    here: Node, there: Node, begin: Callable[..., Path]
) -> None:
    words = ("-prefix=app@dc2", "-service-query=web@dc2")
    assert "web/address=10.2.0.1" in run(here, "envconsul", *words, "-once", "env")
    output = begin(here, "envconsul", *words, "sh", "-c", "echo =$a=; exec sleep 99")
    until_in("=1=", output)
    there.put("/v1/kv/app/a", b"2")
    until_in("=2=", output)


def test_a_watch_follows_the_other_datacenter(
    here: Node, there: Node, begin: Callable[..., Path]
) -> None:
    words = ("watch", "-datacenter=dc2", "-output=jsonl")
    output = begin(here, "pyconsul", *words, "-type=service", "-service=web")
    until_in('"10.2.0.1"', output)
    service = {"Name": "web", "Address": "10.2.0.9", "Port": 80}
    there.put("/v1/agent/service/register", service)
    until_in('"10.2.0.9"', output)


def test_a_watch_for_events_of_another_datacenter_says_where_they_are(
    here: Node, there: Node, begin: Callable[..., Path]
) -> None:
    words = ("watch", "-datacenter=dc2", "-output=jsonl", "-type=event")
    until_in("select an agent with -http-addr", begin(here, "pyconsul", *words))


def test_a_command_runs_on_the_agents_of_the_other_datacenter(
    here: Node, there: Node
) -> None:
    said = run(here, "pyconsul", "exec", "-datacenter=dc2", "echo hello")
    assert "c1: hello" in said
    assert "2 / 2 node(s) completed" in said
    there.eventually("/v1/session/list", lambda sessions: sessions == [])


def test_a_lock_of_the_other_datacenter_is_held(here: Node, there: Node) -> None:
    asked = f"{BIN}/pyconsul kv get -detailed -datacenter=dc2 job/.lock"
    said = run(here, "pyconsul", "lock", "-datacenter=dc2", "job", asked)
    [held] = [line.split() for line in said.splitlines() if "Session" in line]
    assert len(held) == 2, said
    assert there.get("/v1/session/list") == []
