"""Ordinary mistakes end with a message that names the fix."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from template_process import run, write


def config(folder, contents="x", destination="out"):
    return write(
        folder, {"contents": contents, "destination": destination, "syntax": "go"}
    )


def test_a_flag_of_consul_suggests_the_prefixed_one(tmp_path):
    assert "Did you mean -consul-token-file?" in run(tmp_path, "-token-file=x").stderr


def test_services_with_a_name_suggests_service(tmp_path, agent):
    flags = f"-consul-addr=127.0.0.1:{agent.ports['http']}", "-consul-retry=false"
    done = run(tmp_path, "-once", config(tmp_path, '{{ services "web" }}'), *flags)
    assert "use service for the instances" in done.stderr


@pytest.mark.skipif(os.name == "nt", reason="Windows has no /dev/stdout")
def test_a_pipe_is_rejected_as_a_destination(tmp_path):
    done = run(tmp_path, "-once", config(tmp_path, destination="/dev/stdout"))
    assert done.returncode == 14
    assert "not a regular file; use -dry" in done.stderr


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="needs /dev/full")
@pytest.mark.parametrize("flags", [["-once"], ["-once", "-pid-file=pid"], []])
def test_a_dry_run_to_a_full_disk_fails(tmp_path, flags):
    program = Path(sys.executable).with_name("pyconsul-template")
    argv = [program, "-dry", config(tmp_path), *flags]
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            argv, cwd=tmp_path, stdout=full, stderr=subprocess.PIPE, timeout=60
        )
    assert done.returncode == 14
    assert done.stderr.endswith(b"standard output: No space left on device\n")
