"""HashiCorp's ``consul-dataplane`` with a real Envoy; all listeners are on loopback."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import threading

import psutil
from running_agent import free_port

from mesh_proxies.real_envoy import ENVOY, fetch

DATAPLANE = os.environ.get("CONSUL_DATAPLANE", "")
MISSING = "CONSUL_DATAPLANE is not set to the path of consul-dataplane"


@contextlib.contextmanager
def dataplane(directory, proxy_id, bearer, address, port, ca_file, *flags):
    """Run a dataplane that logs in with the auth method ``m``; yield its process."""
    bearer_file, log_file = (directory / f"{proxy_id}.{end}" for end in ("jwt", "log"))
    bearer_file.write_text(bearer)
    argv = [
        *(DATAPLANE, f"-addresses={address}", f"-grpc-port={port}"),
        *(f"-ca-certs={ca_file}", "-tls-server-name=server.dc1.consul"),
        *("-service-node-name=pods", f"-proxy-service-id={proxy_id}"),
        *("-credential-type=login", "-login-auth-method=m"),
        f"-login-bearer-token-path={bearer_file}",
        f"-envoy-admin-bind-port={free_port()}",
        f"-graceful-port={free_port()}",
        *("-envoy-concurrency=1", "-envoy-drain-time-seconds=1", *flags),
    ]
    environment = {"PATH": f"{ENVOY.parent}{os.pathsep}{os.defpath}"}
    with log_file.open("wb") as log:
        process = subprocess.Popen(
            argv, stdout=log, stderr=log, env=environment, start_new_session=True
        )
    try:
        yield process
    except BaseException as error:
        error.add_note(f"{proxy_id}: {log_file.read_text(errors='replace')[-3000:]}")
        raise
    finally:
        _kill_with_children(process)


def _kill_with_children(process):
    # The dataplane starts Envoy in another process group.
    children = []
    if process.poll() is None:
        children = psutil.Process(process.pid).children(recursive=True)
    for running in (process, *children):
        with contextlib.suppress(psutil.NoSuchProcess):
            running.send_signal(signal.SIGKILL)
    process.wait()


@contextlib.contextmanager
def traffic(port):
    """Send requests until the block ends, and yield the list of their results."""
    results, stop = [], threading.Event()

    def send():
        while not stop.wait(0.02):
            results.append(fetch(port, "/"))

    thread = threading.Thread(target=send)
    thread.start()
    try:
        yield results
    finally:
        stop.set()
        thread.join()
