"""An environment without cloud credentials, and helpers that run the commands."""

import json
import os
import subprocess
import sys

import pytest
from object_stores import Gcs, Recorder

PYCONSUL = [sys.executable, "-m", "pyconsul.cli.main"]


@pytest.fixture(autouse=True)
def metadata(monkeypatch, tmp_path):
    """Point every client of an instance metadata service at a stand-in."""
    for name in list(os.environ):
        is_cloud = name.startswith(("AWS_", "AZURE_", "GOOGLE_", "CONSUL_"))
        if is_cloud or name.upper().endswith("_PROXY"):
            monkeypatch.delenv(name)
    with Recorder() as server:
        monkeypatch.setenv("HOME", str(tmp_path))
        monkeypatch.setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", server.url)
        monkeypatch.setenv("AWS_METADATA_ENDPOINT", server.url)
        monkeypatch.setenv("AZURE_MSI_ENDPOINT", server.url)
        monkeypatch.setenv("IDENTITY_ENDPOINT", server.url)
        for name in ("GCE_METADATA_HOST", "GCE_METADATA_ROOT", "GCE_METADATA_IP"):
            monkeypatch.setenv(name, server.address)
        yield server


@pytest.fixture
def gcs(tmp_path):
    with Gcs(tmp_path) as server:
        yield server


@pytest.fixture
def cli(tmp_path):
    def run(*words, status=0):
        done = subprocess.run(
            [*PYCONSUL, *map(str, words)],
            capture_output=True,
            text=True,
            cwd=tmp_path,
            timeout=100,
        )
        assert done.returncode == status, done.stdout + done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout + done.stderr

    return run


@pytest.fixture
def config(tmp_path):
    """Write a configuration file, and return the flag that loads it."""

    def write(**snapshot_agent):
        path = tmp_path / "backup.json"
        path.write_text(json.dumps({"snapshot_agent": snapshot_agent}))
        return f"-config-file={path}"

    return write


@pytest.fixture
def daemon(tmp_path):
    """Start snapshot agents. The process's ``log`` is the path of its output."""
    started = []

    def start(*flags):
        log = tmp_path / f"daemon-{len(started)}.log"
        with log.open("wb") as out:
            words = [*PYCONSUL, "snapshot", "agent", *flags]
            process = subprocess.Popen(words, stdout=out, stderr=out, cwd=tmp_path)
        process.log = log
        started.append(process)
        return process

    yield start
    for process in started:
        process.kill()
        process.wait()
        print(process.log.read_text())
