"""Follow the guides that set up a secured cluster and rename its datacenter."""

import shutil
from base64 import b64encode

import pytest
from cluster import Namespaces
from scale import soak_only
from typed_docs import blocks, script, typed

pytestmark = pytest.mark.skipif(
    not Namespaces.possible(), reason="may not make network namespaces"
)


@pytest.mark.skipif(not shutil.which("haproxy"), reason="haproxy is not installed")
def test_the_first_cluster_runs_every_tool(tmp_path):
    *steps, stop = script(blocks("docs/getting-started/first-cluster.md"))
    [remote] = script(
        blocks("docs/how-to/tools/replicate.md", "Replicate from a secured cluster")
    )
    text = f"""{"".join(steps)}
        curl -s 127.0.0.1:8500/ui/dc1/overview | grep "Log in" > /dev/null
        until_ok grep {b64encode(b"bonjour").decode()} changes.json
        {remote.replace("10.0.0.1", "127.0.0.11")}
        cp dc1/keep/tls/{{ca,cert,key}}.pem .
        admin kv put app/greeting hola
        pyconsul-replicate -once -config replicate.hcl -consul-addr 127.0.0.21:8500
        dc=dc2 admin kv get app/greeting
        {stop}
        curl -s 127.0.0.1:8000 || curl -s 127.0.0.1:8080 || echo stopped
        """
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert done.stdout.count(" alive ") == 4
    assert "\nhello\n" in done.stdout
    assert "web-1: Linux\n" in done.stdout
    assert done.stdout.count("\nbonjour\n") == 2
    assert done.stdout.endswith("\nhola\nstopped\n")
    assert "WARN" not in done.stderr


@soak_only()
def test_a_host_moves_to_the_renamed_datacenter(tmp_path):
    generate, copy, _ = script(blocks("docs/how-to/operate/rename-datacenter.md"))
    text = f"""
        start() {{
            pyconsul agent -config-dir=host -data-dir=data -bind=127.0.0.1 >> host.log &
        }}
        pyconsul secure-init 127.0.0.2
        {generate.replace("10.0.1.1 10.0.1.2 10.0.1.3", "127.0.0.3")}
        pyconsul agent -config-dir=dc1/server-127.0.0.2 -data-dir=old > old.log &
        pyconsul agent -config-dir=paris/server-127.0.0.3 -data-dir=new > new.log &
        cp -r dc1/client host
        echo 'service {{ name = "web" }}' > host/web.hcl
        start
        (. dc1/keep/env.sh; pyconsul wait -service=web; pyconsul kv put app/a kept)
        {copy}
        secret=$(cat dc1/keep/management.token)
        pyconsul leave -token=$secret && wait $!
        mv data data.old
        cp -r paris/client/. host
        start
        (
            . paris/keep/env.sh
            pyconsul acl token create -secret=$secret -policy-name=global-management
            pyconsul wait -service=web
        )
        pyconsul kv get -token=$secret app/a
        dig +short @127.0.0.1 -p 8600 web.service.paris.consul
        """
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert done.stdout.endswith("\nkept\n127.0.0.1\n")
