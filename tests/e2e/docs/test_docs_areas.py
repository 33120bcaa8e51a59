"""The guide to network areas, with a hub and two branches in another region."""

import json
import os
import re
import shutil
import subprocess
import sys

import over_link
import pytest
from lossy_link import LossyLink
from scale import scaled
from secure_site import SecureSite, page_blocks, until
from typed_docs import ROOT

from pyconsul_client.errors import ApiError

INSIDE = "PYCONSUL_TEST_OVER_LINK"
NETWORKS = {"shops": "10.1.0.1", "london": "10.2.0.1", "tokyo": "10.2.0.2"}
"""A machine has this address, followed by the last digit of the one in the guide."""
HUB, LONDON, TOKYO = (f"{start}0-{start}9" for start in NETWORKS.values())
UNBOUND = "8500, 8501, 8301, 8302"
"""The operator and a branch's own gossip streams connect from ``over_link.NEAR``."""
FIREWALL = f"""table ip firewall {{ chain input {{
    type filter hook input priority 0; policy drop
    ip saddr {HUB} ip daddr {HUB} accept
    ip saddr {LONDON} ip daddr {LONDON} accept
    ip saddr {TOKYO} ip daddr {TOKYO} accept
    ip saddr {HUB} ip daddr {{ {LONDON}, {TOKYO} }} tcp dport 8300 accept
    ip saddr {{ {LONDON}, {TOKYO} }} ip daddr {HUB} tcp dport 8300 accept
    ip saddr {HUB} ip daddr {{ {LONDON}, {TOKYO} }} tcp sport 8300 accept
    ip saddr {{ {LONDON}, {TOKYO} }} ip daddr {HUB} tcp sport 8300 accept
    ip saddr {over_link.NEAR} tcp dport {{ {UNBOUND} }} accept
    ip daddr {over_link.NEAR} tcp sport {{ {UNBOUND} }} accept
    ip daddr 127.0.0.0/8 accept
}}; }}"""
CUT_TOKYO = f"""table ip cut {{ chain input {{
    type filter hook input priority -1
    ip saddr {HUB} ip daddr {TOKYO} meta l4proto tcp reject with tcp reset
    ip saddr {TOKYO} ip daddr {HUB} tcp flags != rst reject with tcp reset
}}; }}"""


class Regions(SecureSite):
    def local(self, text):
        starts = list(NETWORKS.values())
        return re.sub(
            r"(?<![.\d])10\.([012])\.0\.(\d)\b",
            lambda m: starts[int(m[1])] + m[2],
            text,
        )


def nft(rules):
    subprocess.run(["nft", rules], check=True)


def can_isolate():
    if not (shutil.which("nft") and LossyLink.possible()):
        return False
    probe = [*over_link.ISOLATE, "nft", "add table ip probe"]
    return subprocess.run(probe, capture_output=True).returncode == 0


def keys(node, without=""):
    pools = node.request("GET", f"/v1/operator/keyring?without={without}")
    return {(one["Datacenter"], one["WAN"]): sorted(one["Keys"]) for one in pools}


@pytest.mark.timeout(400)
def test_a_hub_and_two_branches_with_only_the_documented_ports(request, tmp_path):
    if INSIDE in os.environ:
        nft(FIREWALL)
        with Regions(tmp_path) as site:
            follow_the_guide(site)
        return
    if not can_isolate():
        pytest.skip("needs a network namespace with nftables and /dev/net/tun")
    options = [f"--basetemp={tmp_path}", "-q", "--tb=short", "-pno:cacheprovider"]
    options += ["--thorough"] * request.config.getoption("thorough")
    command = [sys.executable, over_link.__file__, "regions", sys.executable, "-m"]
    done = subprocess.run(
        [*command, "pytest", __file__, *options],
        env=os.environ | {INSIDE: "1"},
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "1 passed" in done.stdout


def follow_the_guide(site):
    token, *_ = page_blocks("docs/how-to/secure/second-datacenter.md")
    generate, verify, _ = page_blocks("docs/how-to/operate/network-areas.md")
    prepare, *_, rotate, _ = page_blocks("docs/how-to/secure/rotate-secrets.md")
    numbers = range(1, 1 + scaled(1, 3, quick=1))
    if len(numbers) == 1:
        generate = re.sub(r" 10\.\d\.0\.[23]", "", generate)
    addresses = [f"10.0.0.{n}" for n in numbers]
    site.type("pyconsul secure-init -datacenter=shops " + " ".join(addresses))
    hubs = [site.start(address) for address in addresses]
    site.wait()
    site.type(token + generate)
    for n in numbers:
        site.start(f"10.1.0.{n}", "london-server-{}")
        tokyo = site.start(f"10.2.0.{n}", "tokyo-server-{}")
    client = site.start("10.1.0.9", "london-client")
    site.copy_files()
    for hub in hubs:
        hub.request("PUT", "/v1/agent/reload")
    assert f"{tokyo.name}.tokyo" in site.type(verify)
    site.wait()
    assert tokyo.request("GET", "/v1/kv/shop/greeting?raw") == "hello"
    assert [one["UseTLS"] for one in hub.request("GET", "/v1/operator/area")] == [
        True
    ] * 2
    with pytest.raises(ApiError, match="No path to datacenter"):
        client.request("GET", "/v1/kv/shop/greeting?dc=tokyo")
    assert len(hub.request("GET", "/v1/agent/members?wan=1")) == len(hubs)
    assert hub.request("GET", "/v1/snapshot?dc=london")
    usage = hub.request("GET", "/v1/operator/usage?global=true")
    assert usage["Usage"].keys() == NETWORKS.keys()

    # The rotation starts in one branch, which has no connection to the other.
    site.type(prepare + ". shops/keep/env-london.sh\n" + rotate + ". shops/keep/env.sh")
    new = json.loads((site.root / "shops/keep/cluster.json").read_text())["encrypt"]
    everywhere = {(name, wan): [new] for name in NETWORKS for wan in (True, False)}
    assert keys(client) == everywhere
    assert "\ntokyo (WAN):\n" in site.type("pyconsul keyring -list")

    spare = {"Key": site.type("pyconsul keygen").strip()}
    client.request("POST", "/v1/operator/keyring", spare)
    nft(CUT_TOKYO)
    with pytest.raises(ApiError, match=r"tokyo \(LAN\) error: .* was not removed"):
        client.request("DELETE", "/v1/operator/keyring", spare)
    assert spare["Key"] in keys(hub, without="tokyo")["london", False]
    nft("delete table ip cut")
    until(lambda: [client.request("DELETE", "/v1/operator/keyring", spare)])
    assert keys(tokyo) == everywhere
