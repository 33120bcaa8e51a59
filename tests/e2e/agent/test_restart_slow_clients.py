"""A slow client delays a restart, but neither it nor the other clients fail."""

import contextlib
import http.client
import select
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import polling
import pytest
from restart_site import TOKEN, WAIT_S, Site, finish

pytestmark = pytest.mark.timeout(600)
HEADERS = f"HTTP/1.1\r\nHost: a\r\nX-Consul-Token: {TOKEN}\r\n"
RESTARTED = (0, "Agent restarted: 1.0.0 -> 1.0.0\n")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    site = Site(tmp_path_factory.mktemp("site"))
    with contextlib.closing(site.cluster):
        site.start()
        yield site


def connect(site, port=8500):
    return socket.create_connection((site.address, port), WAIT_S)


def status_of(connection):
    with contextlib.closing(http.client.HTTPResponse(connection)) as response:
        response.begin()
        response.read()
        return response.status


def test_a_slow_request_ends_no_blocking_query(site):
    index = site.client.request("GET", "/v1/kv/lock")[2]["x-consul-index"]
    with connect(site) as upload, connect(site) as watch:
        watch.sendall(f"GET /v1/kv/lock?index={index} {HEADERS}\r\n".encode())
        upload.sendall(f"PUT /v1/kv/slow {HEADERS}Content-Length: 2\r\n\r\na".encode())
        start = len(site.client.output())
        command = site.command("restart")
        site.await_log("Restart is waiting", start)
        assert site.client.get("/v1/agent/restart")["Status"] == "running"
        assert select.select([watch], [], [], 0)[0] == []
        upload.sendall(b"b")
        assert (status_of(upload), status_of(watch)) == (200, 200)
        assert finish(command) == RESTARTED


def test_a_client_whose_requests_are_all_slow_does_not_prevent_a_restart(site):
    def upload_until_restarted(command):
        with connect(site) as upload:
            while command.poll() is None:
                head = f"PUT /v1/kv/slow {HEADERS}Content-Length: 1\r\n\r\n"
                upload.sendall(head.encode())
                time.sleep(2.5)
                upload.sendall(b"a")
                assert status_of(upload) == 200

    command = site.command("restart")
    with ThreadPoolExecutor() as threads:
        uploading = threads.submit(upload_until_restarted, command)
        assert finish(command) == RESTARTED
        uploading.result()


def test_a_client_gets_time_for_its_first_request_after_a_handshake(site):
    """The main process becomes ready as soon as the handshake has finished."""
    gate = site.folder / "gate"
    site.install(
        "1.0.0",
        f"""
from pyconsul.agent.restart.successor import Successor
receive_state = Successor.receive_state
def later(self):
    while not (is_bridge or os.path.exists("{gate}")):
        open("{gate}.ready", "w").close()
        time.sleep(0.01)
    return receive_state(self)
Successor.receive_state = later
""",
    )
    command = site.command("restart")
    polling.until(gate.with_suffix(".ready").exists)
    tls = site.ca.client_context()
    tls.check_hostname = False
    with tls.wrap_socket(connect(site, 8501)) as connection:
        gate.touch()
        time.sleep(1.5)
        connection.sendall(f"GET /v1/kv/lock {HEADERS}\r\n".encode())
        assert status_of(connection) == 200
    assert finish(command) == RESTARTED
