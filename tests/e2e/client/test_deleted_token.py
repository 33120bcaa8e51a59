"""A tool whose token is deleted keeps its child, and continues with a new token."""

import pytest
from acl_tenants import BIN, Tenant, running
from running_agent import RunningAgent
from template_process import Process

CHILD = 'trap "echo stopped; exit" TERM INT; echo "start $a"; sleep 120 & wait'


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    yield from running(RunningAgent, tmp_path_factory.mktemp("agent"))


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
def test_the_child_and_the_file_outlast_a_deleted_token(tmp_path, address, tool):
    tenant = Tenant(address, tmp_path / "token")
    tenant.allow("")
    key = f"{tenant.name}/a"
    tenant.api("PUT", f"kv/{key}", 1)
    if tool == "envconsul":
        flags = f"-prefix={tenant.name}", "sh", "-c", CHILD
    else:
        (tmp_path / "a.j2").write_text(f'{{{{ key("{key}") }}}}')
        (tmp_path / "child.sh").write_text(f"a=$(cat a); {CHILD}")
        flags = "-template=a.j2:a", "-exec=sh child.sh"
    environ = {"CONSUL_HTTP_ADDR": address, "CONSUL_HTTP_TOKEN_FILE": "token"}
    process = Process(tmp_path, (BIN / tool, *flags), environ)
    try:
        process.said("start 1")
        tenant.api("DELETE", f"acl/token/{tenant.accessor}")
        tenant.api("PUT", f"kv/{key}", 2)
        process.said("ACL not found")
        assert process.process.poll() is None
        if tool != "envconsul":
            assert (tmp_path / "a").read_text() == "1"
        tenant.accessor, before = "", process.text()
        tenant.rotate()
        process.said("start 2")
        assert "stopped\n" not in before
        assert process.text().count("stopped\n") == 1
    finally:
        process.end()
