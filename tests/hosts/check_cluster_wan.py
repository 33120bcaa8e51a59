"""Other datacenters and peers are added, and the primary is lost, under traffic."""

import re

from .datacenter import CLIENTS
from .manual import adapted, code, maintenance
from .traffic import install_envoy

LONDON, PEER, PARIS = "s7", "s8", "s9"
BACKUP, LOST = "operate/backup-and-restore.md", "operate/lost-primary.md"
REBUILD = "Restore after losing all servers"
IN_LONDON, IN_PEER = ". shops/keep/env-london.sh\n", ". east/keep/env.sh\n"
BLOCK_CLIENTS = f"""nft 'table inet block {{ chain input {{
    type filter hook input priority -1
    ip saddr {{ {", ".join(CLIENTS.values())} }} tcp dport 8300 reject with tcp reset
}}; }}'
"""


def add_london(dc):
    if LONDON in dc.hosts:
        return
    page = "secure/second-datacenter.md"
    title = "3. Generate and install the files"
    with dc.procedure("secure/second-datacenter.md", title) as (generate,):
        dc.run(*code(page, "2. Create the replication token"))
        dc.run(adapted(generate, {"10.1.0.1 10.1.0.2 10.1.0.3": "10.0.0.7"}))
        dc.start(LONDON, "shops/london-server-10.0.0.7")
        dc.distribute()
        assert dc.run("".join(code(page, "4. Verify the federation"))).endswith(
            "hello\n"
        )


def add_peer(dc):
    """Make the shared cluster the dialer, whose copy could take over the peering."""
    if PEER in dc.hosts:
        return
    dc.run("pyconsul secure-init -datacenter=east -grpc-tls 10.0.0.8")
    dc.start(PEER, "east/server-10.0.0.8")
    dc.run(IN_PEER + "pyconsul wait")
    with dc.procedure("operate/peering.md", "Establish a peering") as (block,):
        generate, establish = block.splitlines()
        dc.run(f"({IN_PEER}eventually '{generate}\n')\n{establish}")
        dc.run("pyconsul services export -name=web -consumer-peers=east")
        dc.run(f"{IN_PEER}eventually '[ $({imported()}) = 2 ]'")


def imported():
    return """curl -s --cacert $CONSUL_CACERT --cert $CONSUL_CLIENT_CERT \
        --key $CONSUL_CLIENT_KEY -H "X-Consul-Token: $(cat $CONSUL_HTTP_TOKEN_FILE)" \
        "$CONSUL_HTTP_ADDR/v1/health/service/web?peer=west" | jq length"""


def lose_all_servers(dc):
    """Follow steps 1 to 3 of the restore, with the same addresses."""
    for name in dc.servers:
        dc.hosts[name].run(f"""{BLOCK_CLIENTS}
            systemctl stop pyconsul
            rm -rf /{{var/lib,srv}}/pyconsul/*
        """)
    dc.run(f"""{code(BACKUP, REBUILD)[0]}
        for host in $servers; do
            scp recovery.hcl root@$host:/etc/pyconsul/ && copy_config $host
            ssh root@$host systemctl start --no-block pyconsul
        done
    """)


def unblock_clients(dc):
    for name in dc.servers:
        dc.hosts[name].run("nft delete table inet block; rm /etc/pyconsul/recovery.hcl")


def test_add_a_second_datacenter(dc):
    add_london(dc)


def test_add_a_network_area(dc):
    add_london(dc)
    title = "Create an area with commands"
    with dc.procedure("operate/network-areas.md", title) as (block,):
        here, there, join, members = block.splitlines()
        there = adapted(there, {"amsterdam": "shops", "-http-addr=127.0.0.2:8500": ""})
        join = adapted(join, {"127.0.0.2": "10.0.0.7"})
        dc.run(f"{here}\n({IN_LONDON}{there})\neventually '{join}'")
        dc.run(f"eventually '{members} | grep {LONDON}'")
        dc.run(f"""
            pyconsul operator area delete -peer-datacenter=london
            {IN_LONDON}pyconsul operator area delete -peer-datacenter=shops
        """)


def test_establish_a_peering(dc):
    add_peer(dc)


def test_a_restore_drill_reaches_neither_production_nor_its_wan_nor_its_peer(dc):
    add_london(dc)
    add_peer(dc)
    dc.run("pyconsul snapshot save backup.snap; pyconsul kv put newer kept")
    with dc.procedure("operate/restore-drill.md", "Run the drill") as (drill,):
        # The drill lasts until its cluster has tried to use the restored peering.
        failed = (
            "until pyconsul peering read -name=east | grep -i unreach; do sleep 1; done"
        )
        output = dc.run(adapted(drill, {"-keys\n": f"-keys\n{failed}\n"}))
    assert "traffic/\n" in output
    assert "newer" not in output
    assert dc.run("pyconsul kv get newer") == "kept\n"
    assert "drill" not in dc.run("pyconsul members; pyconsul members -wan")
    dc.run(f"{IN_PEER}[ $({imported()}) = 2 ]")
    dc.run("pyconsul peering delete -name=east; rm -r east")
    dc.remove(PEER)


def test_restore_after_losing_all_servers_of_the_primary(dc):
    add_london(dc)
    dc.run("pyconsul kv put kept saved; pyconsul snapshot save backup.snap")
    harm = {"lost writes", "late change"}
    with (
        dc.procedure("operate/backup-and-restore.md", REBUILD, harm=harm) as (
            _,
            restore,
        ),
        dc.procedure(
            "operate/lost-primary.md", "With a snapshot of the primary", harm=harm
        ) as (prune,),
    ):
        dc.run(prune)
        lose_all_servers(dc)
        dc.run(restore)
        unblock_clients(dc)
    assert dc.run("pyconsul kv get kept") == "saved\n"
    dc.run("eventually 'pyconsul operator replication -datacenter=london'")


def test_rebuild_the_primary_without_a_snapshot(dc):
    add_london(dc)
    dc.run("pyconsul kv export web/ > keys.json")
    harm = {"failed requests", "lost writes", "late change"}
    with dc.procedure(LOST, "Without a snapshot", harm=harm) as steps:
        functions, tokens, entries, unlink, link = steps
        lose_all_servers(dc)
        dc.run("pyconsul wait")
        assert dc.run(f"set +e; trap - ERR\n{functions}{tokens}{entries}") == ""
        dc.run("pyconsul kv import @keys.json")
        unblock_clients(dc)
        dc.run(functions + unlink)
        status = "(pyconsul operator replication || true) | grep cluster_id"
        found = re.search(
            r"cluster_id to (\S+)", dc.run(f"{IN_LONDON}eventually '{status}'")
        )
        setting = f'connect {{ ca_config {{ cluster_id = "{found[1]}" }} }}'
        dc.hosts[LONDON].write("/etc/pyconsul/accept.hcl", setting)
        dc.hosts[LONDON].run("systemctl restart pyconsul")
        dc.run(f"{IN_LONDON}eventually 'pyconsul operator replication'")
        assert dc.run(functions + tokens.splitlines()[0] + "\n" + link) == ""


def add_node_names_to_certificates(dc, command):
    for name in (*dc.servers, LONDON):
        address = dc.hosts[name].address
        datacenter, prefix = ("london", "london-") if name == LONDON else ("shops", "")
        dc.run(f"""
            {adapted(command, {"dc2": datacenter, "b1": name}).strip()} \\
                -ca=shops/keep/tls/ca.pem -key=shops/keep/tls/ca-key.pem \\
                -additional-ipaddress={address}
            dir=shops/{prefix}server-{address}
            mv {datacenter}-server-consul-0.pem $dir/tls/cert.pem
            mv {datacenter}-server-consul-0-key.pem $dir/tls/key.pem
            sed -i /retry_join_wan/d $dir/pyconsul.hcl
        """)


def start_gateway(dc, host, command):
    host.write("/etc/gateway.token", dc.run("cat gateway.token"))
    examples = ("10.0.0.5:8443", "203.0.113.5:443")
    command = adapted(command, dict.fromkeys(examples, f"{host.address}:8443"))
    host.run(f"""systemd-run -u gateway -p Restart=always -p RestartSec=2 \\
        {command.strip()} -token-file=/etc/gateway.token \\
        -admin-bind=127.0.0.1:19001 -- --concurrency 1 -l error""")


def test_federate_through_mesh_gateways(dc):
    add_london(dc)
    london, title = dc.hosts[LONDON], "Configure the servers"
    (gateway,) = code("operate/wan-gateways.md", "Start the gateways")
    install_envoy(london)
    dc.run("""
        new_token gateway 'service "mesh-gateway" { policy = "write" }
            service_prefix "" { policy = "read" } node_prefix "" { policy = "read" }
            agent_prefix "" { policy = "read" }'
    """)
    with dc.procedure("operate/wan-gateways.md", title) as (certificate, settings):
        add_node_names_to_certificates(dc, certificate)
        dc.configure("gateways", settings.splitlines()[-1], "shops/server-*")
        dc.run("clients=\n" + "".join(maintenance("Distribute changed files")))
        start_gateway(dc, dc.hosts["c1"], gateway)
        names = {"dc2": "london", "gateway.dc1.example.com:443": "10.0.0.11:8443"}
        settings = adapted(settings, names | {'"dc1"': '"shops"'})
        dc.configure("gateways", settings + "ports { grpc = 8502 }", "shops/london-s*")
        dc.run("scp -r shops/london-server-10.0.0.7/* root@10.0.0.7:/etc/pyconsul/")
        london.run("""
            chown -R pyconsul: /etc/pyconsul
            nft insert rule inet filter input iif eth0 tcp dport 8300 drop
            systemctl restart --no-block pyconsul
        """)
        start_gateway(dc, london, gateway)
        dc.run("eventually 'pyconsul kv put -datacenter=london through gateways'")
    dc.hosts["c1"].run("""
        systemctl stop gateway
        pyconsul services deregister -id=mesh-gateway -token-file=/etc/gateway.token
    """)


def test_rename_the_datacenter(dc):
    page = "operate/rename-datacenter.md"
    dc.is_reusable = False
    (generate,), (copy,) = (
        code(page, t) for t in ("Start the new cluster", "Copy the data")
    )
    dc.run(adapted(generate, {"10.0.1.1 10.0.1.2 10.0.1.3": "10.0.0.9"}))
    dc.start(PARIS, "paris/server-10.0.0.9")
    harm = {"failed requests", "late change"}
    with dc.procedure("operate/rename-datacenter.md", "Move each host", harm=harm) as (
        move,
    ):
        for host in dc.clients:
            host.run("systemctl stop traffic@writer")
        dc.run(adapted(copy, {"dc1": "shops"}))
        dc.run("""
            for name in web haproxy writer sidecar; do
                rules=$(pyconsul acl policy read -name=$name -format=json |
                    jq -r .Rules)
                (. paris/keep/env.sh
                pyconsul acl policy create -name=$name -rules="$rules"
                pyconsul acl token create -policy-name=$name -secret=$(cat $name.token))
            done
            (. paris/keep/env.sh; pyconsul intention create -allow web web)
        """)
        for host in dc.clients:
            dc.run(adapted(move, {"10.0.0.11": host.address}))
            host.run("systemctl start traffic@writer")
        dc.run("cp paris/keep/env.sh shops/keep/")
