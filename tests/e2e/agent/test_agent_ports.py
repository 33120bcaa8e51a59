"""When an agent's ports open, and the options of their sockets."""

import contextlib
import signal
import socket
from pathlib import Path

import polling
import psutil
from system_features import needs_proc


def has_keepalive_timer(client):
    """Return whether the agent's end of a connection has that timer."""
    ends = [
        f"0100007F:{a[1]:04X}" for a in (client.getpeername(), client.getsockname())
    ]
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    (timer,) = {row[5][:2] for row in rows if row[1:3] == ends}
    return timer == "02"


@needs_proc
def test_accepted_sockets_have_keepalives_and_listeners_have_none(agents):
    agent = agents("-dev")
    process = psutil.Process(agent.process.pid)
    with contextlib.ExitStack() as stack:
        # Until a connection is accepted, it has only the options of its listener.
        process.send_signal(signal.SIGSTOP)
        try:
            polling.until(lambda: process.status() == psutil.STATUS_STOPPED)
            clients = {
                name: stack.enter_context(socket.create_connection(("127.0.0.1", port)))
                for name, port in agent.ports.items()
            }
            assert [name for name, c in clients.items() if has_keepalive_timer(c)] == []
        finally:
            process.send_signal(signal.SIGCONT)
        polling.until(lambda: all(map(has_keepalive_timer, clients.values())))


def test_a_server_logs_its_election_once_and_after_its_ports_are_open(agents, tmp_path):
    agent = agents("-server", "-bootstrap-expect=1", f"-data-dir={tmp_path / 'data'}")
    polling.until(lambda: "New leader elected" in agent.output())
    before, _ = agent.output().split("New leader elected: payload=n1")
    assert "Consul agent running!" in before
