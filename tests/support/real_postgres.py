"""PostgreSQL as a server on a free port."""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import signal
import subprocess
from pathlib import Path

import psycopg
import pytest
from foreign import showing
from polling import until
from running_agent import free_port

# PostgreSQL refuses to run as root. Unlike another user, a user namespace can still
# read the checkout and the temporary directory.
AS_USER = [] if os.geteuid() else ["unshare", "--map-user=65534", "--map-group=65534"]


@functools.cache
def can_leave_root():
    return subprocess.run([*AS_USER, "true"], capture_output=True).returncode == 0


@contextlib.contextmanager
def running_postgres(folder, password):
    """Yield the port of a server that has the user ``postgres``."""
    if not (shutil.which("postgres") and can_leave_root()):
        pytest.skip("needs postgres, and as root also user namespaces")
    programs, port = Path(shutil.which("postgres")).resolve().parent, free_port()
    (folder / "password").write_text(password)
    data, log = f"-D{folder / 'data'}", folder / "postgres.log"
    options = ["-Upostgres", "-Amd5", f"--pwfile={folder / 'password'}", "--no-sync"]
    initdb = [*AS_USER, programs / "initdb", data, *options]
    subprocess.run(initdb, check=True, capture_output=True)
    options = ["-F", "-h127.0.0.1", f"-p{port}", "--unix_socket_directories="]
    with log.open("wb") as output:
        server = subprocess.Popen(
            [*AS_USER, programs / "postgres", data, *options], stderr=output
        )
    try:
        url = f"postgresql://postgres:{password}@127.0.0.1:{port}"
        with showing(log):
            until(lambda: not psycopg.connect(url).close(), url, 60, psycopg.Error)
            yield port
    finally:
        server.send_signal(signal.SIGQUIT)
        server.wait()
