"""The image's entrypoint, health check and Compose file, without a container engine."""

import json
import re
import shlex
import subprocess

import pytest
from cluster import Namespaces
from foreign import needs
from typed_docs import ROOT, typed

pytestmark = pytest.mark.skipif(
    not Namespaces.possible(), reason="may not make network namespaces"
)
DOCKER = ROOT / "contrib" / "docker"
ENTRYPOINT = DOCKER / "entrypoint.sh"
HEALTH = shlex.join(
    json.loads(re.search(r"    CMD (\[.*\])", (DOCKER / "Dockerfile").read_text())[1])
)
DIRECTORIES = "mkdir config; export TMPDIR=$PWD CONSUL_CONFIG_DIR=$PWD/config\n"


def test_the_conventions_of_the_official_image_configure_the_agent(tmp_path):
    local = {
        "server": True,
        "bootstrap": True,
        "datacenter": "from-variable",
        "acl": {"enabled": True, "default_policy": "deny"},
    }
    done = typed(
        tmp_path,
        f"""{DIRECTORIES}
        ip link add eth0 type veth peer name peer0
        ip address add 10.9.0.2/24 dev eth0
        ip link set eth0 up; ip link set peer0 up
        echo 'datacenter = "from-file" node_name = "from-file"' > config/agent.hcl
        if {HEALTH}; then echo "healthy without an agent"; fi
        CONSUL_BIND_INTERFACE=eth0 CONSUL_CLIENT_INTERFACE=eth0 \
        CONSUL_DATA_DIR=$PWD/data \
        CONSUL_LOCAL_CONFIG='{json.dumps(local)}' {ENTRYPOINT} consul agent > log &
        until_ok {HEALTH}
        {ENTRYPOINT} catalog datacenters -http-addr=10.9.0.2:8500
        tr '\\0' ' ' < /proc/$!/cmdline > visible; cat /proc/$!/environ >> visible
        """,
    )
    log = (tmp_path / "log").read_text()
    assert (done.returncode, done.stdout) == (0, "from-variable\n"), (done.stderr, log)
    assert "EventMemberJoin: from-file: 10.9.0.2" in log
    assert (tmp_path / "data" / "raft").is_dir()
    assert "from-variable" not in (tmp_path / "visible").read_text()


def test_a_configured_data_directory_wins_and_no_file_is_read_twice(tmp_path):
    done = typed(
        tmp_path,
        f"""{DIRECTORIES}
        echo "data_dir = \\"$PWD/own\\"" > config/agent.hcl
        echo text > config/notes.txt
        CONSUL_DATA_DIR=$PWD/default {ENTRYPOINT} agent -server -bootstrap \
            -bind=127.0.0.1 -config-dir $PWD/config > log 2>&1 &
        until_ok {HEALTH}
        {ENTRYPOINT} sh -c 'echo another program'
        """,
    )
    assert (done.returncode, done.stdout) == (0, "another program\n"), done.stderr
    assert (tmp_path / "own" / "raft").is_dir()
    assert not (tmp_path / "default").exists()
    assert (tmp_path / "log").read_text().count("skipping file") == 1


def test_the_agent_starts_without_a_writable_temporary_directory(tmp_path):
    done = typed(
        tmp_path,
        f"""{DIRECTORIES}
        TMPDIR=$PWD/missing {ENTRYPOINT} agent -server -bootstrap -bind=127.0.0.1 \
            -data-dir=$PWD/data > log 2>&1 &
        until_ok {HEALTH}
        rm -r "$(grep -zo '/dev/shm/tmp[^/]*' /proc/$!/cmdline | tr -d '\\0')"
        """,
    )
    assert done.returncode == 0, (done.stderr, (tmp_path / "log").read_text())


@pytest.mark.parametrize(
    ("variable", "error"),
    [
        ("CONSUL_BIND_INTERFACE=eth9", 'no network interface "eth9"'),
        ("CONSUL_LOCAL_CONFIG={", "CONSUL_LOCAL_CONFIG.json"),
    ],
)
def test_a_bad_variable_is_named(tmp_path, variable, error):
    done = typed(tmp_path, f"{DIRECTORIES}{variable} {ENTRYPOINT} agent -dev 2>&1")
    assert done.returncode == 1
    assert error in done.stdout
    assert variable.partition("=")[0] in done.stdout


@needs("docker-compose")
def test_the_compose_file_describes_three_servers_that_form_a_cluster(tmp_path):
    command = [
        "docker-compose",
        "-f",
        DOCKER / "compose.yaml",
        "config",
        "--format=json",
    ]
    services = json.loads(subprocess.check_output(command))["services"]
    text = DIRECTORIES
    # The hosts are addresses of one namespace, so names and interfaces are replaced.
    for number, (name, service) in enumerate(services.items(), 1):
        assert [one["target"] for one in service["volumes"]] == ["/consul/data"]
        config = service["environment"]["CONSUL_LOCAL_CONFIG"]
        text += f"""
        CONSUL_LOCAL_CONFIG='{config.replace("server-", "127.0.0.")}' \
        CONSUL_DATA_DIR=$PWD/{name} {ENTRYPOINT} {shlex.join(service["command"])} \
            -node={service["hostname"]} -bind=127.0.0.{number} \
            -client=127.0.0.{number} > {name}.log &
        """
    text += "until_ok pyconsul kv put a b\npyconsul operator raft list-peers"
    done = typed(tmp_path, text)
    assert done.returncode == 0, done.stderr
    assert sorted(re.findall(r"^server-\d", done.stdout, re.M)) == [*services]
