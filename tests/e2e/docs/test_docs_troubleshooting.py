"""Run the commands of the doctor and troubleshooting pages."""

import pytest
from cluster import Namespaces
from typed_docs import blocks, script, typed


@pytest.mark.skipif(not Namespaces.possible(), reason="needs network namespaces")
def test_the_commands_run(tmp_path):
    doctor = blocks("docs/how-to/operate/doctor.md")
    commands = "".join(
        script(doctor + blocks("docs/how-to/operate/troubleshooting.md"))
    )
    text = f"""
        pyconsul agent -dev -node=n1 -log-file=$PWD/agent.log > /dev/null &
        until_ok sh -c 'pyconsul catalog nodes | grep n1'
        {commands.replace("timeout 1m", "timeout 1s")}
        tar tzf report.tar.gz
    """
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    for expected in (
        "[warning] acls\n    ACLs are disabled: n1.",
        "exit status 1",
        "Port 8500 (HTTP) on 127.0.0.1 is open",
        "metrics.json",
    ):
        assert expected in done.stdout
