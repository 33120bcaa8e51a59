"""A server recovers from a lack of file descriptors, and exits after a disk error."""

from __future__ import annotations

import contextlib
import resource
import shutil
import sys
from pathlib import Path

import polling
import pytest
from cluster import Cluster

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
VALUE = b"x" * 400_000


def test_a_lack_of_descriptors_is_temporary_and_a_disk_error_is_fatal(
    tmp_path: Path,
) -> None:
    cluster = Cluster(tmp_path, 1)
    (server,) = cluster.servers
    with contextlib.closing(cluster):
        cluster.start()
        pid = server.process.pid
        with contextlib.closing(server.connection()) as connection:

            def put() -> str:
                connection.request("PUT", "/v1/kv/large", VALUE)
                return connection.getresponse().read().decode().strip()

            def first_error() -> str:
                """Write until the log needs a new segment file."""
                return next(text for _ in range(100) if (text := put()) != "true")

            assert put() == "true"
            limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
            assert "Too many open files" in first_error()
            resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
            polling.until(lambda: put() == "true", lambda: server.tail())

            (log,) = tmp_path.glob("**/raft/log")
            shutil.rmtree(log)
            assert "the log cannot be written" in first_error()
        assert server.process.wait(60) == 1
        assert "raft: stopped" in server.tail()
