"""A cluster without any security gets TLS, gossip encryption and ACLs under traffic."""

import pytest

from .datacenter import SERVERS
from .manual import code, quoted, set_up
from .serving_cluster import ServingCluster

COMMON = 'retry_join = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]\n'
SERVER = 'server = true\nbootstrap_expect = 3\nclient_addr = "0.0.0.0"\n'
SERVER += "ports { http = 8501 }\n"  # The firewall opens only this port.


class OpenCluster(ServingCluster):
    """Has the directories of ``secure-init``, so that the guides' loops work."""

    def start_agents(self):
        self.admin.write("shops/client/pyconsul.hcl", COMMON)
        for name in self.servers:
            self.admin.write(
                f"shops/server-{SERVERS[name]}/pyconsul.hcl", COMMON + SERVER
            )
        self.admin.write("shops/keep/env.sh", "export CONSUL_HTTP_ADDR=10.0.0.1:8501\n")
        self.run(set_up("Start the agents").partition("\n")[2])
        self.shell += 'new_token() { : > $1.token; echo "$2" > $1.rules; }\n'


@pytest.fixture(scope="module")
def dc(boot, full_package):
    return OpenCluster(boot, full_package)


def test_enable_tls(dc):
    page, title = "secure/tls.md", "Enable TLS on a running cluster"
    dc.run(f"""{code(page, "Create agent certificates")[0]}
        for dir in shops/*/; do
            [[ $dir = *server* ]] && role=server || role=client
            install -D consul-agent-ca.pem $dir/tls/ca.pem
            cp dc1-$role-consul-0.pem $dir/tls/cert.pem
            cp dc1-$role-consul-0-key.pem $dir/tls/key.pem
        done
    """)
    settings = "".join(
        f'{name}_file = "/etc/pyconsul/tls/{name}.pem"\n'
        for name in ("ca", "cert", "key")
    )
    with dc.procedure("secure/tls.md", title):
        for name in ("", "outgoing", "server_hostname", "incoming"):
            settings += f"{quoted(page, title, f'verify_{name}')}\n" if name else ""
            dc.configure("tls", settings)
            dc.distribute()
            dc.traffic.settle()
    dc.hosts["c1"].run("printf '\\0\\0' > /dev/tcp/10.0.0.1/8300")
    dc.hosts["s1"].run("eventually 'journalctl -u pyconsul | grep Non-TLS'")


def install_tokens(dc):
    dc.run(f"""{set_up("Prepare the shell")}
        for name in web haproxy writer sidecar; do
            new_token $name "$(cat $name.rules)"
        done
        new_token agents 'node_prefix "" {{ policy = "write" }}
            service_prefix "" {{ policy = "write" }}'
    """)
    token = dc.run("cat agents.token").strip()
    kinds = ("agent", "config_file_service_registration", "dns")
    tokens = ", ".join(f'{kind} = "{token}"' for kind in kinds)
    dc.configure("tokens", f"acl {{ tokens {{ {tokens} }} }}")
    dc.distribute()
    dc.run("""
        for host in $clients; do
            write_file $host web /etc/envconsul/web.token < web.token
            for name in writer sidecar; do
                write_file $host root /etc/$name.token < $name.token
            done
            echo "CONSUL_HTTP_TOKEN=$(cat haproxy.token)" |
                write_file $host root /etc/default/pyconsul-template
            drain $host 1
            ssh root@$host systemctl restart envoy pyconsul-template traffic@writer
            ssh root@$host 'until curl -sf 127.0.0.1:9191; do sleep 1; done'
            resume $host
        done
    """)


def test_enable_gossip_encryption_and_acls(dc):
    """The two procedures share their rolling restarts, which take most of the time."""
    acls, title = "secure/acls.md", "Enable ACLs on a running cluster"
    gossip = "Enable gossip encryption on a running cluster"
    key = dc.run("pyconsul keygen").strip()

    def restart(name, settings):
        dc.configure(name, settings)
        dc.distribute()
        dc.restart_agents()

    with (
        dc.procedure("secure/acls.md", title),
        dc.procedure("secure/gossip-encryption.md", gossip) as (first, second, third),
    ):
        restart("step1", f'encrypt = "{key}"\n{first}{quoted(acls, title, "acl { en")}')
        dc.run(f"""
            {quoted(acls, title, "pyconsul acl")} -format=json > bootstrap.json
            token=$(jq -r .SecretID bootstrap.json)
            echo export CONSUL_HTTP_TOKEN=$token >> shops/keep/env.sh
        """)
        install_tokens(dc)
        restart("step2", second)
        restart("step3", third + quoted(acls, title, "acl { default"))
    assert f"{key} [5/5]" in dc.run("pyconsul keyring -list")
    dc.hosts["c1"].run("fails pyconsul kv put denied")
    dc.check_units()
