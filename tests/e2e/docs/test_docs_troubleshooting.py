"""Run the commands of the doctor and troubleshooting pages."""

import pytest
from cluster import Namespaces
from typed_docs import blocks, script, typed

PAGE = "docs/how-to/operate/troubleshooting.md"

pytestmark = pytest.mark.skipif(
    not Namespaces.possible(), reason="needs network namespaces"
)


def steps(section):
    return "".join(script(blocks(PAGE, section)))


def test_the_commands_run(tmp_path):
    doctor = blocks("docs/how-to/operate/doctor.md")
    commands = "".join(script(doctor))
    commands += steps("Inspect an agent") + steps("Collect a debug archive")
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


def test_dns_needs_a_token_and_a_service_is_deregistered_at_its_source(tmp_path):
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/web.hcl").write_text('service { name = "web", token = "root" }')
    (tmp_path / "conf/acl.hcl").write_text(
        'acl { enabled = true, default_policy = "deny", enable_token_persistence = true'
        '\n tokens { initial_management = "root", agent = "root" } }'
    )
    text = f"""
        has_status() {{ dig @127.0.0.1 -p 8600 web.service.consul | grep -q $1; }}
        pyconsul agent -server -bootstrap -bind=127.0.0.1 -config-dir=conf \
          -data-dir=data > agent.log &
        export CONSUL_HTTP_TOKEN=root
        pyconsul wait -service=web
        has_status NXDOMAIN
        {steps("DNS fails after ACLs are enabled")}
        has_status NOERROR
        {steps("A service comes back after it is deregistered")}
        until_ok has_status NXDOMAIN
        pyconsul reload
        until_ok has_status NOERROR
        rm conf/web.hcl
        pyconsul reload
        until_ok has_status NXDOMAIN
    """
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "\n127.0.0.1\n" in done.stdout
