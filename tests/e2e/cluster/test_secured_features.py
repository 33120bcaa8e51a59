"""Features that Consul lacks, on one secured cluster whose leader changes.

The cluster has three servers and a client agent, with the ACLs, TLS and gossip
encryption of ``secure-init``. No configuration file contains a secret.
"""

import asyncio
import contextlib
import http.client
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import polling
import pytest
from cluster import Loopback
from dnslib import RCODE, DNSRecord
from oidc_providers import (
    CLI_REDIRECT,
    CLIENT_ID,
    CLIENT_SECRET,
    REAL_PROVIDER,
    StubProvider,
    real_provider_command,
)
from ui_browser import browser as browser
from ui_browser import inspect, needs_chromium

from pyconsul_client import ApiError, Client, Read
from pyconsul_client.api.txn import kv_op

PYCONSUL = [sys.executable, "-m", "pyconsul.cli.main"]
UNBOUND = shutil.which("unbound", path=f"{os.environ['PATH']}:/usr/sbin")
SETTINGS = {
    "dns_config": {"enable_weights": True, "enable_qname_minimisation": True},
    "enable_local_script_checks": True,
    "performance": {"raft_multiplier": 3},
    "autopilot": {"server_stabilization_time": "100ms"},
    "retry_interval": "200ms",
    "ui_config": {"enabled": True},
}
DATABASE = """
service {
  name = "db"
  check {
    args = ["cat", "role"]
    interval = "1s"
    allowed_tags = ["primary", "replica"]
    allowed_weights = [1, 50]
  }
}
"""


wait_for = partial(
    polling.until, seconds=90, ignored=(OSError, http.client.HTTPException)
)


class SecuredCluster:
    def __init__(self, folder, stack):
        network = Loopback()
        addresses = [network.add(number)[0] for number in range(1, 6)]
        *self.servers, self.client, self.spare = addresses
        self.folder, self._stack = folder, stack
        init = [*PYCONSUL, "secure-init", f"-dir={folder}/dc1", *self.servers]
        subprocess.run(init, check=True, capture_output=True)
        self.token = (folder / "dc1/keep/management.token").read_text().strip()
        self.secrets = set()
        for address in self.servers:
            self._start_agent(address, folder / f"dc1/server-{address}")
        flags = [f"-bind={self.client}", f"-client={self.client}", "-node=app.example"]
        self._start_agent(self.client, folder / "dc1/client", *flags)

    def _start_agent(self, address, config, *flags):
        home = self.folder / address
        home.mkdir()
        environment = {"CREDENTIALS_DIRECTORY": str(home)}

        def move_out(setting):
            indent, name, secret = setting.groups()
            self.secrets.add(secret)
            if name == "agent":
                environment["AGENT_TOKEN"] = secret
                return f'{indent}agent = {{ from_env = "AGENT_TOKEN" }}'
            (home / name).write_text(secret + "\n")
            source = "from_credential" if name == "encrypt" else "from_file"
            return f'{indent}{name} = {{ {source} = "{name}" }}'

        names = "encrypt|agent|dns|initial_management|config_file_service_registration"
        for path in config.glob("*.hcl"):
            text = re.sub(rf'(?m)^( *)({names}) = "(.*)"', move_out, path.read_text())
            for number, secret in enumerate(re.findall(r'secret = "(.*?)"', text)):
                (home / f"first{number}").write_text(secret)
                text = text.replace(f'"{secret}"', f'{{ from_file = "first{number}" }}')
            assert not any(secret in text for secret in self.secrets)
            path.write_text(text)
        (config / "z.json").write_text(json.dumps(SETTINGS))
        (config / "db.hcl").write_text(DATABASE)
        (home / "role").write_text("set-tags=replica\n")
        argv = [*PYCONSUL, "agent", f"-config-dir={config}", f"-data-dir={home}/data"]
        self.start(address, [*argv, *flags], cwd=home, env=os.environ | environment)

    def start(self, name, argv, **options):
        """Start a program that runs until the cluster is closed."""
        with (self.folder / f"{name}.log").open("wb") as log:
            process = subprocess.Popen(argv, stdout=log, stderr=log, **options)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def request(self, method, path, body=None, *, agent=None, token=None):
        link = http.client.HTTPConnection(agent or self.client, 8500, timeout=30)
        headers = {"X-Consul-Token": self.token if token is None else token}
        with contextlib.closing(link):
            link.request(method, f"/v1/{path}", body and json.dumps(body), headers)
            response = link.getresponse()
            text = response.read().decode()
        is_json = "json" in response.getheader("Content-Type", "") and text
        return response.status, json.loads(text) if is_json else text

    def call(self, *arguments, **options):
        status, result = self.request(*arguments, **options)
        assert status == 200, result
        return result

    def count(self, path, test=bool):
        status, items = self.request("GET", path)
        if isinstance(items, dict):
            items = items["Servers"]
        return sum(map(test, items)) if status == 200 else 0

    def change_leader(self):
        old = wait_for(lambda: self.call("GET", "status/leader"))

        def has_changed():
            if self.request("GET", "status/leader")[1] == old:
                self.request("POST", "operator/raft/transfer-leader")
                return False
            return self.request("PUT", "kv/ready", 1)[0] == 200

        wait_for(has_changed)
        assert self.call("GET", "status/leader") != old

    def dig(self, name, qtype="A", *, server=None, port=8600):
        with socket.socket(type=socket.SOCK_DGRAM) as link:
            link.settimeout(10)
            link.connect((server or self.client, port))
            link.send(DNSRecord.question(name, qtype).pack())
            reply = DNSRecord.parse(link.recv(4096))
        return RCODE[reply.header.rcode], [str(record.rdata) for record in reply.rr]

    def register(self, name, address, **fields):
        body = {"ID": f"{name}-{address}", "Name": name, "Address": address, **fields}
        self.call("PUT", "agent/service/register", body)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    folder = tmp_path_factory.mktemp("secured")
    with contextlib.ExitStack() as stack:
        cluster = SecuredCluster(folder, stack)
        try:
            peers = "operator/raft/configuration"
            wait_for(lambda: cluster.count(peers, lambda peer: peer["Voter"]) == 3)
            wait_for(lambda: cluster.count("health/service/db?passing") == 4)
        except AssertionError:
            for log in folder.glob("*.log"):
                print(log.name, log.read_text()[-3000:])
            raise
        yield cluster


def use_dns_token(cluster, secret):
    """Give the client agent another DNS token through its file; return the old one."""
    path = Path(cluster.folder, cluster.client, "dns")
    old = path.read_text()
    path.write_text(secret)
    cluster.call("PUT", "agent/reload")
    return old


def test_a_reload_reads_the_secrets_again(cluster):
    cluster.register("ledger", "127.0.1.1")
    name = "ledger.service.consul"
    wait_for(lambda: cluster.dig(name) == ("NOERROR", ["127.0.1.1"]))
    old = use_dns_token(
        cluster, cluster.call("PUT", "acl/token", {"Description": "none"})["SecretID"]
    )
    cluster.change_leader()
    assert cluster.dig(name) == ("NXDOMAIN", [])
    path = Path(cluster.folder, cluster.client, "dns")
    path.write_text("")
    status, error = cluster.request("PUT", "agent/reload")
    assert (status, "'acl.tokens.dns': dns: the file is empty" in error) == (500, True)
    use_dns_token(cluster, old)
    wait_for(lambda: cluster.dig(name) == ("NOERROR", ["127.0.1.1"]))
    shown = json.dumps(cluster.call("GET", "agent/self"))
    shown += "".join(log.read_text() for log in cluster.folder.glob("*.log"))
    assert len(cluster.secrets) == 4
    assert not [secret for secret in cluster.secrets if secret in shown]


def test_a_name_follows_the_tag_that_a_check_sets(cluster):
    def set_role(address, output):
        Path(cluster.folder, address, "role").write_text(output)

    first, second = cluster.client, cluster.servers[0]
    name = "primary.db.service.consul"
    assert cluster.dig(name) == ("NXDOMAIN", [])
    set_role(first, "set-tags=primary")
    wait_for(lambda: cluster.dig(name) == ("NOERROR", [first]))
    set_role(first, "set-tags=replica")
    set_role(second, "set-tags=primary set-weights=50")
    cluster.change_leader()
    wait_for(lambda: cluster.dig(name) == ("NOERROR", [second]))
    assert cluster.dig(name, "SRV")[1][0].startswith("1 50 ")
    check = {"TTL": "1h", "CheckID": "queue", "AllowedTags": ["active"]}
    cluster.register("queue", "127.0.2.1", Check=check)
    cluster.call("PUT", "agent/check/pass/queue?note=set-tags%3Dactive")
    wait_for(lambda: cluster.dig("active.queue.service.consul")[1] == ["127.0.2.1"])


def test_a_canary_comes_first_in_its_share_of_the_responses(cluster):
    def canary_count(server):
        name = "shop.service.consul"
        firsts = [cluster.dig(name, server=server)[1][0] for _ in range(1000)]
        return firsts.count("127.0.3.1")

    cluster.register("shop", "127.0.3.1", Weights={"Passing": 5})
    for number in range(2, 7):  # A plain UDP response has three of the six records.
        cluster.register("shop", f"127.0.3.{number}", Weights={"Passing": 19})
    # The bounds are five standard deviations from 50. Equal weights would give 167.
    assert 15 <= canary_count(cluster.client) <= 85
    cluster.change_leader()
    assert 15 <= canary_count(cluster.servers[0]) <= 85


@pytest.mark.skipif(UNBOUND is None, reason="unbound is not installed")
def test_unbound_resolves_names_with_strict_qname_minimisation(cluster):
    # Unbound sends only from loopback, and even its root zone is the agent.
    (cluster.folder / "unbound.conf").write_text(f"""
        server:
            username: ""
            chroot: ""
            pidfile: ""
            use-syslog: no
            directory: "{cluster.folder}"
            interface: {cluster.spare}@5300
            outgoing-interface: {cluster.spare}
            do-ip6: no
            do-not-query-localhost: no
            module-config: "iterator"
            cache-max-negative-ttl: 0
            qname-minimisation: yes
            qname-minimisation-strict: yes
        stub-zone:
            name: "consul"
            stub-addr: {cluster.client}@8600
        stub-zone:
            name: "."
            stub-addr: {cluster.client}@8600
    """)
    cluster.start("unbound", [UNBOUND, "-d", "-c", f"{cluster.folder}/unbound.conf"])

    def resolve(name, qtype="A"):
        return cluster.dig(f"{name}.consul", qtype, server=cluster.spare, port=5300)

    cluster.register("web", "127.0.4.1", Port=80, Tags=["v1.2"])
    web = ("NOERROR", ["127.0.4.1"])
    wait_for(lambda: resolve("web.service") == web)
    cluster.change_leader()
    for name in "web.service.dc1", "v1.2.web.service.dc1.dc", "7f000401.addr.dc1":
        assert resolve(name) == web
    for name in "_web._tcp.service", "_web._tcp.dc1":
        assert resolve(name, "SRV")[1] == ["1 1 80 7f000401.addr.dc1.consul."]
    assert resolve("app.example.node") == ("NOERROR", [cluster.client])
    for name in "nobody.service", "3.web.service", "ample.node":
        assert resolve(name) == ("NXDOMAIN", [])

    # A name that the token cannot read looks like one that does not exist.
    token = cluster.call("PUT", "acl/token", {"Description": "none"})
    old = use_dns_token(cluster, token["SecretID"])
    for name in "2.web.service", "example.node":
        assert cluster.dig(f"{name}.consul") == ("NXDOMAIN", [])
    assert cluster.dig("service.consul") == ("NOERROR", [])
    use_dns_token(cluster, old)


def test_an_oidc_login_finishes_through_another_agent_and_leader(cluster):
    with StubProvider() as provider:
        method = {"Name": "balanced", "Type": "oidc", "Config": provider.config}
        cluster.call("PUT", "acl/auth-method", method)
        login = {"AuthMethod": "balanced"}
        rule = login | {"BindType": "service", "BindName": "web"}
        cluster.call("PUT", "acl/binding-rule", rule)
        login["ClientNonce"] = "mine"
        body = login | {"RedirectURI": CLI_REDIRECT}
        url = cluster.call("POST", "acl/oidc/auth-url", body, token="")["AuthURL"]
        cluster.change_leader()
        body = login | dict(zip(("State", "Code"), provider.approve(url), strict=True))
        options = {"agent": cluster.servers[1], "token": ""}
        forged = body | {"ClientNonce": "other"}
        assert cluster.request("POST", "acl/oidc/callback", forged, **options)[0] == 400
        token = cluster.call("POST", "acl/oidc/callback", body, **options)
    assert token["ServiceIdentities"] == [{"ServiceName": "web"}]


@pytest.fixture(scope="module")
def sso(cluster):
    """Start the real provider, and return the UI's URL and the CLI's address."""
    if not REAL_PROVIDER:
        pytest.skip("NODE_PATH lacks the npm package oidc-provider")
    issuer, listener = f"http://{cluster.spare}:9400", f"{cluster.spare}:8550"
    ui = f"http://{cluster.client}:8500/ui/"
    uris = [f"{ui}oidc/callback", f"http://{listener}/oidc/callback"]
    cluster.start("provider", real_provider_command(issuer, uris))
    config = {
        "OIDCDiscoveryURL": issuer,
        "OIDCClientID": CLIENT_ID,
        "OIDCClientSecret": CLIENT_SECRET,
        "OIDCScopes": ["groups"],
        "AllowedRedirectURIs": uris,
        "ListClaimMappings": {"groups": "groups"},
    }
    method = {"Name": "sso", "DisplayName": "Company SSO", "Type": "oidc"}
    method |= {"MaxTokenTTL": "1h", "Config": config}
    wait_for(lambda: cluster.request("PUT", "acl/auth-method", method)[0] == 200)
    rule = {"AuthMethod": "sso", "Selector": "ops in list.groups", "BindType": "policy"}
    cluster.call("PUT", "acl/binding-rule", rule | {"BindName": "global-management"})
    return ui, listener


def log_in_at_provider(page, user):
    page.fill("[name=login]", user)
    page.fill("[name=password]", "any")
    page.click("text=Sign-in >> nth=-1")
    page.click("button:has-text('Continue')")


@needs_chromium
def test_single_sign_on_in_the_ui(cluster, sso, browser):
    ui, _ = sso
    inspect(browser, f"{ui}log-in.html")
    with browser.new_context() as context:
        page = context.new_page()
        page.goto(f"{ui}dc1/acls/policies")
        page.click("text=Log in with Company SSO")
        page.wait_for_selector("[name=login]")
        cluster.change_leader()
        log_in_at_provider(page, "operator")
        page.wait_for_url(f"{ui}dc1/acls/policies")
        assert "global-management" in page.inner_text("main")
        assert cluster.count("acl/tokens?authmethod=sso") == 1
        page.click("text=Your token")
        page.click("button:has-text('Log out')")
        page.wait_for_url(f"{ui}dc1/acls/policies")
        assert "Log in with Company SSO" in page.inner_text("main")
        assert cluster.count("acl/tokens?authmethod=sso") == 0

        context.clear_cookies()
        page.click("text=Log in with Company SSO")
        log_in_at_provider(page, "guest")
        assert "no binding rule matches" in page.inner_text("[role=alert]")


@needs_chromium
def test_single_sign_on_with_the_login_command(cluster, sso, browser, tmp_path):
    _, listener = sso
    flags = [f"-http-addr={cluster.servers[0]}:8500", "-method=sso", "-type=oidc"]
    flags += [
        f"-oidc-callback-listen-addr={listener}",
        f"-token-sink-file={tmp_path}/t",
    ]
    flags += ["-meta=host=laptop"]
    cluster.start(
        "login", [*PYCONSUL, "login", *flags], env=os.environ | {"BROWSER": "true"}
    )
    log = cluster.folder / "login.log"
    url = wait_for(lambda: re.search(r"(http\S+)\n", log.read_text()))[1]
    cluster.change_leader()
    with browser.new_context() as context:
        page = context.new_page()
        assert (
            page.goto(f"http://{listener}/oidc/callback?code=a&state=b").status == 400
        )
        page.goto(url)
        log_in_at_provider(page, "operator")
        page.wait_for_selector("text=return to the terminal")
    secret = wait_for((tmp_path / "t").read_text)
    token = cluster.call("GET", "acl/token/self", token=secret)
    assert token["Description"] == 'token created via login: {"host":"laptop"}'
    assert [policy["Name"] for policy in token["Policies"]] == ["global-management"]
    cluster.call("POST", "acl/logout", token=secret)


def kv_command(cluster, *arguments, token=None, status=0):
    """Run ``pyconsul kv`` against the client agent, and return its output."""
    environment = os.environ | {
        "CONSUL_HTTP_ADDR": f"{cluster.client}:8500",
        "CONSUL_HTTP_TOKEN": token or cluster.token,
    }
    done = subprocess.run(
        [*PYCONSUL, "kv", *arguments], env=environment, capture_output=True, text=True
    )
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


def with_client(cluster, use, token=None):
    async def main():
        address = f"{cluster.client}:8500"
        async with Client(address=address, token=token or cluster.token) as client:
            return await use(client)

    # The module's browser keeps an event loop running in this thread.
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, main()).result()


def key_token(cluster, name, rules):
    cluster.call("PUT", "acl/policy", {"Name": name, "Rules": rules})
    return cluster.call("PUT", "acl/token", {"Policies": [{"Name": name}]})


def write_keys(cluster, keys, **fields):
    for start in range(0, len(keys), 128):
        batch = keys[start : start + 128]
        cluster.call("PUT", "txn", [kv_op("set", key, b"v", **fields) for key in batch])


def test_keys_expire_after_their_ttl_across_an_election_and_a_restore(cluster):
    began = time.monotonic()
    kv_command(cluster, "put", "-ttl=4s", "ttl/command", "v")
    write_keys(cluster, ["ttl/transaction"], TTL="4s")
    with_client(cluster, lambda client: client.kv.put("ttl/client", b"v", ttl=4))
    kv_command(cluster, "put", "-ttl=1h", "ttl/later", "v")
    cluster.change_leader()

    async def watch(client):
        keys = await client.kv.keys("ttl/")
        while keys.value != ["ttl/later"]:
            assert len(keys.value) == 4 or time.monotonic() - began >= 4
            keys = await client.kv.keys("ttl/", how=Read(index=keys.index, wait=60))
        assert time.monotonic() - began >= 4

        started = time.monotonic()
        await client.kv.put("ttl/restored", b"v", ttl=2)
        send = client.kv._caller.send
        snapshot = await send("GET", "/v1/snapshot")
        await client.kv.delete("ttl/", recurse=True)
        assert (await send("PUT", "/v1/snapshot", body=snapshot.body)).status == 200
        while (pair := await client.kv.get("ttl/restored")).value:
            await client.kv.get("ttl/restored", Read(index=pair.index, wait=60))
        assert time.monotonic() - started >= 2
        assert (await client.kv.get("ttl/later")).value.ttl == "1h0m0s"

    with_client(cluster, watch)
    error = kv_command(cluster, "put", "-ttl=1ms", "ttl/short", status=1)
    assert "400 (Invalid TTL" in error


def test_a_recursive_delete_is_rolled_back_after_an_election(cluster):
    kv_command(cluster, "history", "-enable", "-max-versions=5", "shop/")
    writer = key_token(cluster, "shop", 'key_prefix "shop/" { policy = "write" }')
    reader = key_token(cluster, "port", 'key "shop/port" { policy = "read" }')
    secret = writer["SecretID"]
    write_keys(cluster, [f"shop/item/{number}" for number in range(1100)])
    for port in "80", "8080":
        cluster.call("PUT", "kv/shop/port", int(port), token=secret)
    cluster.call("DELETE", "kv/shop/?recurse", token=secret)
    cluster.change_leader()

    listing = kv_command(cluster, "history", "-recurse", "-limit=3", "shop/")
    deletion, second, first = (row.split() for row in listing.splitlines()[1:])
    assert deletion[2:] == [
        writer["AccessorID"],
        "delete-tree",
        "shop/",
        "(1101",
        "keys)",
    ]
    assert kv_command(cluster, "get", f"-at={first[0]}", "shop/port") == "80\n"
    points = f"-from={first[0]}", f"-to={second[0]}"
    assert kv_command(cluster, "diff", *points, "shop/port").endswith("-80\n+8080\n")
    path = "kv-history/changes/shop/?recurse"
    visible = cluster.call("GET", path, token=reader["SecretID"])
    assert [change.get("Count") for change in visible] == [1, None, None]
    rollback = "rollback", f"-at={second[0]}", "-recurse", "shop/"
    assert "403" in kv_command(cluster, *rollback, token=reader["SecretID"], status=1)
    assert "1101 written, 0 deleted" in kv_command(cluster, *rollback, token=secret)
    assert cluster.call("GET", "kv/shop/port?raw") == "8080"

    async def use(client):
        history = client.kv.history
        earlier = [
            pair async for pair in history.entries("shop/", int(first[0]), recurse=True)
        ]
        assert len(earlier) == 1101
        oldest = [change async for change in history.changes("shop/port")][-1]
        [difference] = [
            d async for d in history.diff("shop/", oldest.time, recurse=True)
        ]
        assert (difference.old.value, difference.new.value) == (b"80", b"8080")
        assert (await history.rollback("shop/port", oldest.time)).written == 1
        assert await history.purge("shop/port") == 3
        with pytest.raises(ApiError, match="no longer has"):
            await history.rollback("shop/port", oldest.index)
        assert (await history.prefixes()).value[0].max_versions == 5
        await history.disable("shop/")
        assert (await history.enable("shop/", max_age=60)).max_age == "1m0s"

    with_client(cluster, use)


def test_paging_continues_after_an_election(cluster):
    keys = [f"page/{team}/ü {number:03}" for team in "abc" for number in range(120)]
    write_keys(cluster, keys)
    rules = (
        'key_prefix "page/" { policy = "read" } key_prefix "page/b" { policy = "deny" }'
    )
    token = key_token(cluster, "pages", rules)["SecretID"]
    first = with_client(cluster, lambda c: c.kv.list_page("page/", limit=119), token)
    assert ([pair.key for pair in first.items], first.next) == (keys[:119], keys[118])
    cluster.change_leader()
    page = "get", "-keys", "-separator=", "-limit=2", f"-after={first.next}", "page/"
    assert kv_command(cluster, *page, token=token).splitlines() == [
        keys[119],
        keys[240],
    ]

    async def use(client):
        folders = await client.kv.keys_page("page/", "/", limit=1, after="page/a/")
        assert (folders.items, folders.next) == (["page/c/"], "")
        return [pair.key async for pair in client.kv.iterate("page/", page_size=50)]

    assert with_client(cluster, use, token) == keys[:120] + keys[240:]
    assert cluster.request("GET", "kv/page/?keys&limit=10001")[0] == 400
