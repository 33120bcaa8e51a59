"""``/ready`` and the child wait while a rejected destination is absent."""

import signal

import pytest
from running_agent import free_port
from template_process import until, write

from pyconsul_client.oneshot import request
from pyconsul_client.options import resolve

CHECK = ["grep", "-rq", "good", "{{ path }}"]
FILE = {"contents": "{{ key('in/a') }}", "destination": "out/a", "check": CHECK}
SHAPES = {
    "file": ([FILE], {}),
    "for_each": (
        [FILE | {"for_each": "ls('in')", "destination": "out/{{ item.key }}"}],
        {},
    ),
    "atomic_dir": (
        [{"contents": FILE["contents"], "destination": "a", "atomic_dir": "d"}],
        {"atomic_dir": {"d": {"path": "out", "check": CHECK}}},
    ),
}
CHILD = {
    "command": ["sh", "-c", "cat out/a >seen; exec sleep 60"],
    "reload_signal": "SIGNULL",
}


@pytest.fixture
def address(agent):
    agent.put("/v1/kv/in/a", b"bad")
    return f"127.0.0.1:{free_port()}"


def ready(address):
    return request("GET", "/ready", options=resolve({}, address=address))[0] == 200


@pytest.mark.parametrize("shape", SHAPES)
def test_both_wait_for_the_first_accepted_file(agent, start, tmp_path, address, shape):
    blocks, more = SHAPES[shape]
    tool = start(write(tmp_path, *blocks, exec=CHILD, status_addr=address, **more))
    tool.said("was not updated: check", 2)
    assert not ready(address)
    assert not (tmp_path / "seen").exists()
    agent.put("/v1/kv/in/a", b"good")
    tool.wrote("seen", "good")
    assert ready(address)


def test_an_existing_file_and_skipped_empty_output_block_nothing(
    start, tmp_path, address
):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/a").write_text("earlier")
    empty = {"contents": " ", "destination": "optional", "on_empty": "keep"}
    tool = start(write(tmp_path, FILE, empty, exec=CHILD, status_addr=address))
    tool.wrote("seen", "earlier")
    assert ready(address)


def test_a_running_host_stays_ready_if_a_reload_adds_a_rejected_file(
    start, tmp_path, address
):
    plain = {"contents": "a", "destination": "plain"}
    tool = start(write(tmp_path, plain, status_addr=address))
    tool.wrote("plain", "a")
    until("the tool is ready", lambda: ready(address))
    write(tmp_path, plain, FILE, status_addr=address)
    tool.send(signal.SIGHUP)
    tool.said("was not updated: check")
    assert ready(address)
