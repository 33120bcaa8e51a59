"""Runs that only inspect templates: -record, -data, -explain and -once -dry."""

import socket

import pytest
from template_process import run


def test_secrets_are_recorded_only_on_request(tmp_path):
    (tmp_path / "in.yaml").write_text("secrets: {s: {p: hush}}")
    (tmp_path / "t.j2").write_text("{{ secret('s').data.p }}")
    for flags, wanted in (([], "REDACTED"), (["-record-secrets"], "hush")):
        done = run(tmp_path, "-data=in.yaml", "-template=t.j2", "-record=r", *flags)
        assert done.returncode == 0, done.stderr
        assert (tmp_path / "r").stat().st_mode & 0o777 == 0o600
        assert run(tmp_path, "-data=r", "-template=t.j2:out").returncode == 0
        assert (tmp_path / "out").read_text() == wanted


@pytest.mark.parametrize("flags", ["-record=r", "-data=d", "-explain", "-once -dry"])
def test_a_running_instance_keeps_its_pid_file_and_address(flags, tmp_path):
    (tmp_path / "d").write_text("kv: {}")
    (tmp_path / "pid").write_text("running")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        (tmp_path / "c.hcl").write_text(
            f'pid_file = "pid" status_addr = "127.0.0.1:{taken.getsockname()[1]}"\n'
            'template { contents = "x" destination = "out" }'
        )
        done = run(tmp_path, "-config=c.hcl", *flags.split())
    assert done.returncode == 0, done.stderr
    assert (tmp_path / "pid").read_text() == "running"
