"""Run the shell examples of the README and the manual in order."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import readme_examples
from cluster import Namespaces
from secure_site import page_blocks
from typed_docs import ROOT, blocks, script, typed

pytestmark = pytest.mark.skipif(
    not Namespaces.possible(), reason="may not make network namespaces"
)


def test_the_readme_works_in_one_shell_and_cleans_up(tmp_path: Path) -> None:
    checkout, temporary = tmp_path / "checkout", tmp_path / "tmp"
    checkout.mkdir()
    temporary.mkdir()
    text = f"""export TMPDIR={temporary}\n{readme_examples.commands()}
        echo "left over: [$(jobs -pr)$(env | grep CONSUL)] in $PWD"
        """
    done = typed(checkout, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    readme_examples.check_output(done.stdout)
    assert f"left over: [] in {checkout}\n" in done.stdout
    assert [*checkout.iterdir(), *temporary.iterdir()] == []


def test_a_secure_cluster_can_be_extended(tmp_path: Path) -> None:
    start, use, _stop = readme_examples.secure_cluster()
    _change_directory, generate, run = start.split("\n", 2)
    web = "dc1/server-127.0.0.3/web.hcl"
    [_, later, tokens] = blocks(
        "docs/how-to/secure/secure-cluster.md", "Secure a new cluster"
    )
    text = f"""
        {generate}
        echo 'service {{ name = "web" }}' > {web}
        {run}
        until_ok sh -c '. dc1/keep/env.sh; pyconsul health web'
        {use}
        echo
        dig +short @127.0.0.2 -p 8600 web.service.consul
        find dc1 -type f -perm /077 ! -name web.hcl
        {later[1].replace("shops", "dc1").replace("10.0.0.4", "127.0.0.4")}
        pyconsul agent -config-dir=dc1/server-127.0.0.4 -data-dir=data/4 > 4.log &
        {tokens[1].replace("shops", "dc1")}
        cp web-1.hcl dc1/client/tokens.hcl
        pyconsul agent -config-dir=dc1/client -data-dir=data/c -node=web-1 \
          -bind=127.0.0.5 -client=127.0.0.5 > c.log &
        until_ok sh -c '[ $(pyconsul catalog nodes | grep -c 127.0.0) = 5 ]'
        until_ok grep -q 'Synced node info' 4.log
        until_ok grep -q 'Synced node info' c.log
        """
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    members, _, rest = done.stdout.partition("Success! Data written to: app/limit\n")
    assert members.count("alive") == 3
    denial, _, rest = rest.partition("\n")
    assert denial.startswith("Permission denied: anonymous token lacks permission")
    assert rest.startswith("127.0.0.3\n")


def test_access_control(tmp_path: Path) -> None:
    text = "".join(script(blocks("docs/how-to/secure/acls.md")))
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert done.stdout.count("Success! Data written to: shop/colour\n") == 2
    assert "\ndenied\n" in done.stdout
    assert 'service "web-sidecar-proxy" {' in done.stdout
    assert "\nPolicy Name: shop\nPolicy Name: synthetic-policy-" in done.stdout
    assert "Permission denied" in done.stderr


def test_tls(tmp_path: Path) -> None:
    found = blocks("docs/how-to/secure/tls.md", "Enable mutual TLS (mTLS)")
    text = "".join(script(found))
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "\nrejected\n" in done.stdout
    assert done.stdout.endswith("Success! Data written to: colour\n")


def test_the_service_definitions(tmp_path: Path) -> None:
    text = "".join(script(blocks("docs/how-to/use/services.md")))
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    canary, heavy = "1 1 9002 ", "1 3 9001 "
    found = [
        line[:9] for line in done.stdout.splitlines() if line[:4] in ("1 1 ", "1 3 ")
    ]
    default, metrics = "1 1 8081 ", "1 1 9102 "
    assert sorted(found) == [default, canary, canary, canary, metrics, heavy]
    assert '"shop": [\n        "canary"\n    ]' in done.stdout
    assert '"Output": "7 jobs done"' in done.stdout
    assert "mail-1 is passing\n" in done.stdout
    assert done.stdout.endswith("Deregistered service: shop-2\n")


def test_exec_runs_on_a_development_agent(tmp_path: Path) -> None:
    (_, first), *_ = blocks("docs/how-to/use/exec.md")
    done = typed(
        tmp_path, first if shutil.which("uptime") else first.replace("uptime", "id")
    )
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "finished with exit code 0" in done.stdout


def test_the_routes_of_the_mesh(tmp_path: Path) -> None:
    text = "".join(script(blocks("docs/how-to/mesh/traffic-management.md")))
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    page = (ROOT / "docs/how-to/mesh/traffic-management.md").read_text("utf-8")
    [header] = [x for x in page.splitlines() if x.startswith("X-Consul-Config")]
    assert header in done.stdout
    assert 'Successfully set up intention for "edge" -> "web"' in done.stdout
    assert '"SNI": "billing.example"' in done.stdout


def test_the_api_gateway(tmp_path: Path) -> None:
    text = "".join(script(blocks("docs/how-to/mesh/api-gateway.md")))
    start = "pyconsul agent -dev > agent.log &\npyconsul wait\n"
    done = typed(tmp_path, start + text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert '"Name": "web-canary"' in done.stdout


def test_envoy_extensions(tmp_path: Path) -> None:
    text = "".join(script(blocks("docs/how-to/mesh/extensions.md")))
    start = "pyconsul agent -dev > agent.log &\npyconsul wait\n"
    done = typed(tmp_path, start + text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "service-defaults/orders" in done.stdout


def test_the_commands(tmp_path: Path) -> None:
    text = "".join(script(blocks("docs/reference/commands.md")))
    start = "export HOME=$PWD SHELL=/bin/bash\npyconsul agent -dev > agent.log &\n"
    done = typed(tmp_path, start + "pyconsul wait\n" + text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    page = (ROOT / "docs/reference/commands.md").read_text("utf-8")
    shown = page.partition("```\nshop/")[2].partition("```")[0]
    assert f"\nshop/{shown}" in done.stdout
    assert "completion.bash" in (tmp_path / ".bashrc").read_text()


def test_the_certificates_of_agents(tmp_path: Path) -> None:
    text = "".join(
        script(blocks("docs/how-to/secure/tls.md", "Create agent certificates"))
    )
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    made = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.glob("*.pem")}
    keys = {name for name in made if name.endswith("-key.pem")}
    assert {made[name] for name in keys} == {0o600}
    page = (ROOT / "docs/how-to/secure/tls.md").read_text("utf-8")
    assert {name for name in made if f"`{name}`" in page} == {
        "consul-agent-ca.pem",
        "consul-agent-ca-key.pem",
        "dc1-server-consul-0.pem",
        "dc1-client-consul-0.pem",
    }


def test_intentions(tmp_path: Path) -> None:
    done = typed(tmp_path, "".join(script(blocks("docs/how-to/mesh/intentions.md"))))
    assert done.returncode == 0, (done.stdout, done.stderr)
    order = "web => db (allow)\n* => db (deny)\nAllowed\nDenied\n"
    assert order in done.stdout
    assert "Config entry written: service-intentions/api\n" in done.stdout
    assert '"Authorized": true' in done.stdout
    assert "Matched L4 intention: default/web =" in done.stdout


def test_the_proxy(tmp_path: Path) -> None:
    text = "".join(script(blocks("docs/how-to/mesh/built-in-proxy.md")))
    asks = "until_ok curl -sf localhost:{}/v1/status/leader\n"
    shop = """
        pyconsul connect proxy -service=me -upstream=shop:9193 > caller.log &
        until_ok curl -sf localhost:9193/shop-sidecar.hcl
        kill %envconsul
        until_ok sh -c 'curl -s localhost:8500/v1/health/connect/shop | grep critical'
        """
    done = typed(tmp_path, text + asks.format(9191) + asks.format(9192) + shop)
    logs = [path.read_text() for path in tmp_path.glob("*.log")]
    assert done.returncode == 0, (done.stdout, done.stderr, *logs)


def test_the_tutorial(tmp_path: Path) -> None:
    done = typed(tmp_path, "".join(script(blocks("docs/getting-started/tutorial.md"))))
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "app/limit:10\n" in done.stdout
    assert "one at a time in the whole cluster\n" in done.stdout
    assert "reload haproxy here\n" in done.stdout
    assert " 127.0.0.1:8080 weight 1 check" in (tmp_path / "haproxy.cfg").read_text()
    assert "the limit is 10\n" in done.stdout
    assert "127.0.0.1 8080\n" in done.stdout
    assert "Saved and verified snapshot to index " in done.stdout
    assert "Graceful leave complete\n" in done.stdout
    assert "Configuration is valid!\n" in done.stdout


def test_two_datacenters_on_one_machine(tmp_path: Path) -> None:
    start, use, tools = blocks(
        "docs/how-to/operate/federation.md", "Two datacenters on one machine"
    )
    # Remote execution is disabled on these agents.
    others, _, _ = tools[1].partition("pyconsul exec ")
    [query] = blocks("docs/how-to/operate/federation.md", "Service failover")
    text = f"{start[1]}{use[1]}{others}{query[1]}"
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert done.stdout.startswith("amsterdam\nlondon\n")
    assert "Success! Data written to: shop/greeting\nhello\n" in done.stdout
    assert "hello 127.0.0.2" in done.stdout
    assert 'holding the lock\n{\n    "ID": "' in done.stdout
    assert '"Datacenter": "london"' in done.stdout
    assert "8300 l1.node.london.consul." in done.stdout


def test_a_network_area(tmp_path: Path) -> None:
    start, *_ = blocks(
        "docs/how-to/operate/federation.md", "Two datacenters on one machine"
    )
    [area] = blocks(
        "docs/how-to/operate/network-areas.md", "Create an area with commands"
    )
    alone = start[1].replace(" -retry-join-wan=127.0.0.1", "")
    assert alone != start[1]
    text = alone.replace("wait -datacenter=london", "wait -http-addr=127.0.0.2:8500")
    text += area[1]
    done = typed(tmp_path, text + "pyconsul members -wan\npyconsul catalog datacenters")
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert "127.0.0.2  true    (none)\n" in done.stdout
    assert " l1.london     127.0.0.2:8300  alive " in done.stdout
    assert done.stdout.count("l1.london") == 1
    assert done.stdout.endswith("amsterdam\nlondon\n")


def test_a_network_segment(tmp_path: Path) -> None:
    start, use = blocks("docs/how-to/operate/federation.md", "Network segments")[:2]
    text = f"{start[1]}{use[1]}"
    done = typed(tmp_path, text)
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert done.stdout.count("c1    127.0.0.2:8303  alive   client ") == 2
    assert done.stdout.count("s1    127.0.0.1:8303  alive   server ") == 1
    assert done.stdout.count("s1    127.0.0.1:8301  alive   server ") == 1
    assert done.stdout.endswith('[\n    "",\n    "shops"\n]\n')


def test_a_timeout_ends_the_background_programs(tmp_path: Path) -> None:
    with pytest.raises(subprocess.TimeoutExpired):
        typed(tmp_path, "flock held sleep 60 & wait", timeout_s=1)
    subprocess.run(["flock", "--wait", "20", tmp_path / "held", "true"], check=True)


def test_the_pipeline_releases_no_failed_or_older_version(tmp_path: Path) -> None:
    """A file decides the deployment's result. The host tests run the real one."""
    shown = page_blocks("docs/how-to/use/deployments.md", "sh shown")
    [step] = [block for block in shown if block.startswith("export VERSION=1.4.2\n")]
    step = step.replace("1.4.2", "$1")
    step = re.sub("pyconsul exec .*deploy-web", "test -e works", step)
    (tmp_path / "step").write_text(step)
    text = """
        pyconsul agent -dev > agent.log &
        until_ok pyconsul lock ready true
        deploy() {
            status=0
            sh step $1 >&2 || status=$?
            echo $status $(pyconsul kv get -recurse deploy/web/ | grep -v lock)
        }
        touch exec.token works
        deploy 1.10
        deploy 1.9
        rm works
        deploy 1.11
        """
    done = typed(tmp_path, text)
    assert done.stdout.replace("deploy/web/", "").splitlines()[-3:] == [
        "0 released:1.10 version:1.10",
        "2 released:1.10 version:1.10",
        "2 released:1.10 version:failed",
    ], done.stderr


def test_the_restore_drill_needs_the_token_and_spares_production(
    tmp_path: Path,
) -> None:
    [(_, drill)] = blocks("docs/how-to/operate/restore-drill.md", "Run the drill")
    (tmp_path / "drill").write_text(drill)
    text = """
        mkdir -p shops/keep
        export CONSUL_HTTP_TOKEN=5e1d2b0c-7f5e-4c58-9d0f-3b8b4b1c6a11
        pyconsul agent -dev -datacenter=shops > agent.log -hcl="acl {
            enabled = true, tokens { initial_management = \\"$CONSUL_HTTP_TOKEN\\" }
        }" &
        until_ok pyconsul kv put saved 1
        pyconsul snapshot save backup.snap >&2
        pyconsul kv put newer kept >&2
        echo $CONSUL_HTTP_TOKEN > shops/keep/management.token
        sh drill
        echo unknown > shops/keep/management.token
        sh drill || echo failed
        pyconsul kv get newer
        """
    done = typed(tmp_path, text)
    _, _, output = done.stdout.partition("Restored snapshot\n")
    assert output.startswith("saved\n"), (done.stdout, done.stderr)
    assert output.endswith("Restored snapshot\nfailed\nkept\n"), done.stderr
