"""Servers are added, upgraded, replaced and lost under traffic."""

import json

from .datacenter import SERVERS
from .manual import adapted, code, maintenance, quoted

INVOCATION = "systemctl show -P InvocationID pyconsul"
UPGRADE = "operate/upgrade.md"
# The guide's practice cluster has one machine, so its functions must reach the hosts.
ON_HOSTS = """
start_server() {
    echo "node_meta { build = \\"$2\\" }" |
        write_file 10.0.0.$1 pyconsul /etc/pyconsul/build.hcl
    ssh root@10.0.0.$1 systemctl reload-or-restart pyconsul
}
stop_server() { ssh root@10.0.0.$1 systemctl stop pyconsul; }
wait_until_safe() {
    eventually "pyconsul operator upgrade check -http-addr=https://10.0.0.$1:8501"
}
"""


def generate(dc, *names):
    dc.run(f"pyconsul secure-init -dir=shops {' '.join(map(SERVERS.get, names))}")


def forget(dc, *names):
    for name in names:
        dc.run(f"""
            pyconsul secure-init -dir=shops -remove={SERVERS[name]}
            rm -r shops/server-{SERVERS[name]}
            pyconsul force-leave -prune {name} || true
        """)
    dc.remove(*names)


def test_add_a_server_move_the_leadership_and_remove_the_server(dc):
    page, title = "operate/deploy.md", "Add, replace or remove servers"
    with dc.procedure("operate/deploy.md", title):
        generate(dc, "s4")
        host = dc.start("s4")
        dc.wait_for_voters(4)
        dc.run(quoted(page, title, "pyconsul operator raft transfer-leader"))
        host.run(quoted(page, title, "pyconsul leave"))
        dc.wait_for_voters(3)
    forget(dc, "s4")


def test_a_zones_standby_takes_over_and_a_read_replica_never_votes(dc):
    page, title = "operate/zones-and-replicas.md", "Configure redundancy zones"
    setting = quoted(page, title, "node_meta {")
    peers = "pyconsul operator raft list-peers"
    with dc.procedure("operate/zones-and-replicas.md", title):
        for name in dc.servers:
            zone = adapted(setting, {"eu-west-1a": name})
            dc.hosts[name].write("/etc/pyconsul/zone.hcl", zone)
            dc.hosts[name].run("systemctl reload pyconsul")
        dc.run(quoted(page, title, "pyconsul operator autopilot set-config"))
        generate(dc, "s4", "s6")
        dc.start("s4", settings=zone)
        dc.start("s6", settings=quoted(page, "Add a read replica", "read_replica ="))
        dc.run(f"eventually '[ $({peers} | grep -c false) = 2 ]'")
        dc.hosts["s3"].run("systemctl stop pyconsul")
        dc.run(f"eventually '{peers} | grep ^s4.*true'; {peers} | grep ^s6.*false")
        dc.hosts["s3"].run("systemctl start pyconsul")
        dc.run("pyconsul operator autopilot set-config -redundancy-zone-tag=")
        dc.wait_for_voters(4)
        for name in ("s4", "s6"):
            dc.hosts[name].run("pyconsul leave -config-dir=/etc/pyconsul &")
        dc.run(f"eventually '[ $({peers} | grep -c 8300) = 3 ]'")
    forget(dc, "s4", "s6")


def test_upgrade_in_place_by_replacement_and_roll_back(dc):
    dc.run(f"""{ON_HOSTS}
        for n in 1 2 3; do start_server $n 1.0.0; done
        pyconsul operator autopilot set-config -upgrade-version-tag=build
        pyconsul kv put greeting hello
    """)
    with dc.procedure("operate/upgrade.md", "Upgrade in place") as (loop,):
        dc.run(ON_HOSTS + code(UPGRADE, "Before you upgrade")[0] + loop)
    new = ("s4", "s5", "s6")
    with dc.procedure(UPGRADE, "Upgrade by replacement") as (block,):
        generate(dc, *new)
        for name in new:
            dc.start(name, settings='node_meta { build = "2.0.0" }')
        dc.run(f"start_server() {{ :; }}\n{block}")
    with dc.procedure(UPGRADE, "Roll back") as (block,):
        block = adapted(block, {"127.0.0.1$n:8500": "https://10.0.0.$n:8501"})
        assert dc.run(ON_HOSTS + block).endswith("hello\n")
    dc.run("pyconsul operator autopilot set-config -upgrade-version-tag=")
    forget(dc, *new)


def test_a_server_is_replaced_and_the_others_keep_running(dc):
    old = dc.hosts["s1"]
    before = dc.on_each(INVOCATION)
    del before["s1"]
    dc.add("s5")
    token = dc.run("cat shops/keep/management.token").strip().encode()
    search = "grep -rlFf - /etc /root /var/lib /var/log"
    # After a rotation, only the data directory has the token.
    old.run(search, token)
    page = "operate/replace-hardware.md"
    with dc.procedure(page, "Replace a server") as (start, leave, _, finish):
        dc.run(start)
        output = dc.run(leave)
        dc.run(finish + maintenance("Distribute changed files")[0])
        dc.servers = ["s2", "s3", "s5"]
    assert "Graceful leave complete\n" in output
    assert "Node: s1 at" in output
    dc.node_ids()
    old.run("eventually 'systemctl is-active pyconsul | grep -x inactive'")
    assert before.items() < dc.on_each(INVOCATION).items()
    old.run(f"fails {search}", token)
    dc.remove("s1")


def test_a_failed_server_is_replaced(dc):
    dc.add("s1")
    old, new = {"10.0.0.1": SERVERS["s2"]}, {"10.0.0.5": SERVERS["s1"]}
    page, title = "operate/replace-hardware.md", "Replace a server"
    with dc.procedure(page, title, variant="failed") as (start, _, remove, finish):
        dc.remove("s2")
        dc.run(adapted(start, old | new))
        dc.run(adapted(remove + finish, old))
        dc.servers = ["s1", "s3", "s5"]
        dc.distribute()
    dc.run(f"[ ! -e shops/server-{SERVERS['s2']} ]")
    dc.node_ids()


def test_recover_from_a_lost_quorum(dc):
    *lost, survivor = dc.servers
    host, new = dc.hosts[survivor], ["s4", "s6"]
    title = "Recover from a lost quorum with peers.json"
    harm = {"lost writes"}
    with dc.procedure("operate/outage-recovery.md", title, harm=harm) as (peers, check):
        dc.remove(*lost)
        peer = json.loads(peers)[0] | {"address": f"{host.address}:8300"}
        peer["id"] = host.run(
            "systemctl stop pyconsul; cat /var/lib/pyconsul/node-id"
        ).strip()
        host.write("/var/lib/pyconsul/raft/peers.json", json.dumps([peer]))
        host.run("systemctl start --no-block pyconsul")
        names = {"10.1.0.3": SERVERS[lost[0]], "10.1.0.4": SERVERS[lost[1]]}
        dc.run(adapted(check, names | {"10.1.0.5": " ".join(map(SERVERS.get, new))}))
        dc.servers = [survivor, *new]
        for name in new:
            dc.start(name)
        dc.wait_for_voters()
    dc.run(f"rm -r shops/server-{{{','.join(map(SERVERS.get, lost))}}}")
    dc.distribute()
