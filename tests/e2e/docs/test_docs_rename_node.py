"""Rename a client agent and a server of a secured cluster, as the manual says."""

import pytest
from cluster import Namespaces
from scale import soak_only
from typed_docs import blocks, script, typed

pytestmark = pytest.mark.skipif(
    not Namespaces.possible(), reason="needs network namespaces"
)


@pytest.mark.parametrize(
    "directory", ["client", pytest.param("server-127.0.0.3", marks=soak_only())]
)
def test_a_renamed_node_keeps_its_services_and_loses_its_old_name(tmp_path, directory):
    permit, restart, wait = script(
        blocks("docs/how-to/operate/deploy.md", "Rename a node")
    )
    servers = "127.0.0.2" if directory == "client" else "127.0.0.{2,3,4}"
    text = f"""
        systemctl() {{
            if [ $1 = stop ]; then wait $!; return; fi
            pyconsul agent -config-dir=host -data-dir=data/host -bind=127.0.0.3 \
              >> host.log &
        }}
        pyconsul secure-init -datacenter=shops {servers}
        mv shops/{directory} host
        for config in shops/server-*; do
            pyconsul agent -config-dir=$config -data-dir=data/$config >> servers.log &
        done
        . shops/keep/env.sh
        sed -i '/^node_name/d' host/pyconsul.hcl
        echo 'node_name = "web-1"' >> host/pyconsul.hcl
        echo 'service {{ name = "web" }}' > host/web.hcl
        accessor=11111111-1111-1111-1111-111111111111
        secret=22222222-2222-2222-2222-222222222222
        echo "acl {{ tokens {{ agent = \\"$secret\\"
          config_file_service_registration = \\"$secret\\" }} }}" > host/tokens2.hcl
        systemctl start
        pyconsul wait
        until_ok pyconsul acl token create -accessor=$accessor -secret=$secret \
          -node-identity=web-1:shops -service-identity=web
        pyconsul wait -node=web-1 -service=web -timeout=2m
        {permit}
        unset ${{!CONSUL_*}}
        {restart.replace("/etc/pyconsul", "host")}
        . shops/keep/env.sh
        {wait}
        pyconsul wait -voters={1 if directory == "client" else 3}
        echo nodes: $(pyconsul catalog nodes | grep -o '^web-.')
        """
    done = typed(tmp_path, text, timeout_s=200)
    logs = [path.read_text()[-3000:] for path in tmp_path.glob("*.log")]
    assert done.returncode == 0, (done.stdout, done.stderr, *logs)
    assert done.stdout.endswith("nodes: web-2\n")
