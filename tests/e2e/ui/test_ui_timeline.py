"""The change history of a secured three-server cluster, through a client agent."""

import asyncio
import contextlib
import json
import os
import subprocess
import sys

import pytest
from cluster import Cluster
from polling import eventually

from pyconsul.testing import run_cluster
from pyconsul_client import ApiError, Client

PLAIN = {name: value for name, value in os.environ.items() if "CONSUL" not in name}
WEB = 'node_prefix "" { policy = "read" } service "web" { policy = "read" }'


def pyconsul(*words, **options):
    argv = [sys.executable, "-m", "pyconsul.cli.main", *words]
    return subprocess.run(
        argv,
        env=PLAIN,
        capture_output=True,
        text=True,
        timeout=100,
        check=True,
        **options,
    )


class Secured:
    """Three servers and a client agent with ACLs, mTLS and gossip encryption."""

    def __init__(self, folder):
        self.cluster = Cluster(folder, 3, 1)
        [self.client] = self.cluster.clients
        pyconsul("secure-init", *(s.address for s in self.cluster.servers), cwd=folder)
        for node in self.cluster.nodes:
            name = f"server-{node.address}" if node.server else "client"
            node.flags = [f"-config-dir={folder}/dc1/{name}", "-ui"]
            node.flags += ["-https-port=-1", "-grpc-port=-1", "-grpc-tls-port=-1"]
        script = (
            f". {folder}/dc1/keep/env.sh; cat ${{CONSUL_HTTP_TOKEN_FILE:-/dev/null}}"
        )
        self.root = subprocess.check_output(
            ["sh", "-c", script + '; echo "$CONSUL_HTTP_TOKEN"'], env=PLAIN, text=True
        ).strip()

    def put(self, path, body):
        return self.client.put(f"/v1/{path}?token={self.root}", body)

    def register(self, name, status, version):
        service = {"Service": name, "Meta": {"version": version}}
        check = {"CheckID": name, "ServiceID": name, "Status": status}
        node = {"Node": "app", "Address": "127.0.0.9"}
        self.put("catalog/register", node | {"Service": service, "Check": check})

    def leader(self, other_than=None):
        addresses = {
            f"{server.address}:8300": server
            for server in self.cluster.servers
            if server is not other_than
        }
        return addresses[self.client.eventually("/v1/status/leader", addresses.get)]

    def history(self, server, is_ready):
        """Return a server's own history, once ``is_ready`` accepts it."""
        path = f"/v1/internal/ui/timeline?stale&token={self.root}"
        return server.eventually(path, is_ready)

    def page(self, path, token=None, shows=""):
        url = f"/ui/dc1/{path}{'&' if '?' in path else '?'}token={token or self.root}"
        return self.client.eventually(url, lambda html: shows in html)

    def changes(self, token, *flags):
        address = f"-http-addr=unix://{self.client.socket}"
        return pyconsul("changes", address, f"-token={token}", "-since=1h", *flags)


def events(changes, *names):
    return [(c["Name"], c["State"]) for c in reversed(changes) if c["Name"] in names]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    secured = Secured(tmp_path_factory.mktemp("timeline"))
    with contextlib.closing(secured.cluster):
        for node in secured.cluster.nodes:
            node.start()
        secured.client.eventually(
            f"/v1/operator/raft/configuration?token={secured.root}",
            lambda raft: sum(server["Voter"] for server in raft["Servers"]) == 3,
        )
        secured.client.eventually(
            f"/v1/catalog/nodes?token={secured.root}", lambda nodes: len(nodes) == 4
        )
        secured.register("billing", "passing", "7")
        secured.register("web", "passing", "1.0")
        secured.put("kv/config/web", b"new")
        for status in ("critical", "passing", "critical"):
            secured.register("web", status, "1.1")
        secured.put("acl/policy", {"Name": "web", "Rules": WEB})
        secured.web = secured.put("acl/token", {"Policies": [{"Name": "web"}]})[
            "SecretID"
        ]
        yield secured


def test_the_history_survives_a_leader_change_and_a_crash(secured):
    old = secured.leader()
    old.kill()
    (old.folder / "data/raft/change-history").unlink(missing_ok=True)
    new = secured.leader(other_than=old)
    secured.register("billing", "warning", "7")
    changes = json.loads(secured.changes(secured.root, "-format=json").stdout)
    expected = [
        ("billing", "registered"),
        ("web", "registered"),
        ("config/web", "written"),
        ("web", "updated"),
        ("web", "critical"),
        ("web", "passing"),
        ("web", "critical"),
        ("billing", "warning"),
    ]
    assert events(changes, "billing", "web", "config/web") == expected
    assert new.name in [c["Node"] for c in changes if c["Kind"] == "leader"]

    old.start()
    copied = secured.history(
        old,
        lambda own: (
            events(own["Changes"], "billing", "web", "config/web") == expected
            and [gap["Reason"] for gap in own["Gaps"]] == ["start"]
        ),
    )
    assert new.name in [c["Node"] for c in copied["Changes"] if c["Kind"] == "leader"]


def test_the_command_and_the_client_are_filtered_by_the_token(secured):
    done = secured.changes(secured.web)
    assert "updated (1.0 -> 1.1)" in done.stdout
    assert "critical (flapping)" in done.stdout
    assert "billing" not in done.stdout
    assert "config/web" not in done.stdout
    assert "are missing: the servers were not yet recording" in done.stderr

    async def read():
        address = f"unix://{secured.client.socket}"
        async with Client(address, secured.web, environ={}) as client:
            with pytest.raises(ApiError, match=r"400.*Invalid since"):
                await client.changes.list("yesterday")
            with pytest.raises(ApiError, match=r"400.*Invalid category"):
                await client.changes.list(category="keys")
            return (
                await client.changes.list(3600, service="web", category="health")
            ).value

    history = asyncio.run(read())
    assert [(change.state, change.flapping) for change in history.changes] == [
        ("critical", True),
        ("passing", False),
        ("critical", False),
    ]
    assert history.gaps[0].reason == "start"


def test_the_pages_show_the_timeline_of_the_token(secured):
    for path in ("overview", "services/web", "changes"):
        html = secured.page(path, secured.web, "Health in the last")
        assert ">Flapping</b>" in html
        assert "The history began" in html
        assert "billing" not in html
        assert "config/web" not in html
    assert "1.0 → 1.1" in html
    assert "config/web" in secured.page("changes?category=kv")


def test_the_cluster_page_has_charts_of_all_servers_and_the_log(secured):
    def has_charts():
        secured.put("kv/load", b"x")
        html = secured.page("cluster")
        # The leader has three charts, and each follower has at least two.
        return html.count('class="line"') >= 7 and "Commit time <span" in html

    eventually(has_charts)
    assert "Synced node info" not in secured.page("cluster/log?level=error")
    secured.put("agent/service/register", {"Name": "<logged>"})
    html = secured.page("cluster/log?q=LOGGED", shows="service=&lt;logged&gt;")
    assert "Log of c1" in html
    status, _, _ = secured.client.request(
        "GET", f"/ui/dc1/cluster/log?token={secured.web}"
    )
    assert status == 403


def test_a_single_server_loads_its_history_after_a_restart():
    with run_cluster(1) as cluster:
        [server] = cluster.servers
        server.request("PUT", "/v1/kv/a", b"1")
        path = "/v1/internal/ui/timeline?category=kv"
        [written] = server.request("GET", path)["Changes"]
        server.kill()
        server.start()
        assert server.request("GET", path)["Changes"] == [written]
