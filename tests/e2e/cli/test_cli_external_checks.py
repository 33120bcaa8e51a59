"""`pyconsul external-checks` with the documented policy, on pyconsul and Consul."""

import json
import socket
from urllib.request import urlopen

import pytest
from acl_agent import KINDS, AclAgent, example
from foreign import Site
from polling import eventually
from running_agent import free_port
from typed_docs import ROOT

from pyconsul.external.ping import may_ping

PAGE = ROOT / "docs/how-to/use/external-services.md"


@pytest.fixture(scope="module", params=KINDS)
def agent(request, tmp_path_factory):
    with AclAgent(request.param, tmp_path_factory.mktemp("agent"), PAGE) as running:
        yield running


def register(agent, node, definition, meta=None, address="127.0.0.1"):
    body = json.loads(example(PAGE, "json")) | {"Node": node, "Address": address}
    body["NodeMeta"] = meta or {"external-node": "true"}
    body["Check"] |= {"Definition": {"Interval": "1s"} | definition, "Notes": "mine"}
    body["Check"]["Type"] = "http" if "HTTP" in definition else ""
    assert agent.call("PUT", "catalog/register", body)


def checks(agent, prefix):
    every = agent.call("GET", "health/state/any")
    return [check for check in every if check["Node"].startswith(prefix)]


def wait_for(agent, prefix, statuses):
    eventually(lambda: [c["Status"] for c in checks(agent, prefix)], statuses.__eq__)


def test_processes_share_the_nodes_and_take_over(agent, tmp_path):
    address = f"127.0.0.1:{free_port()}"
    with (
        Site("ok").open() as site,
        agent.running("external-checks") as first,
        agent.running("external-checks", f"-status-addr={address}") as second,
    ):
        for process in (first, second):
            eventually(lambda process=process: "the nodes: 2" in process.log())
        url = f"http://127.0.0.1:{site.server_port}"
        register(agent, "ext-other", {"HTTP": url}, {"external-node": "false"})
        register(agent, "ext-script", {"ScriptArgs": ["touch", f"{tmp_path}/ran"]})
        for number in range(30):
            register(agent, f"ext-web{number}", {"HTTP": url})
        wait_for(agent, "ext-web", ["passing"] * 30)
        eventually(lambda: (first.log() + second.log()).count("now passing") == 30)
        assert 0 < first.log().count("now passing") < 30
        assert "need -enable-script-checks" in first.log() + second.log()
        first.terminate()
        assert first.wait(30) == 0
        site.status = 429
        wait_for(agent, "ext-web", ["warning"] * 30)
        register(agent, "ext-web0", {"HTTP": url})  # This resets the status.
        wait_for(agent, "ext-web0", ["warning"])
        with urlopen(f"http://{address}/metrics") as response:
            metrics = response.read().decode().replace("pyconsul_external_checks_", "")
        for line in (
            "active 1",
            "processes 1",
            "operations_failing 0",
            'checks{status="skipped"} 1',
        ):
            assert line in metrics.splitlines()
        assert 'checks{status="warning"} 30' in metrics
        second.terminate()
        assert second.wait(30) == 0
    assert not (tmp_path / "ran").exists()
    assert [check["Output"] for check in checks(agent, "ext-other")] == [""]
    own = checks(agent, ("ext-other", "ext-script", "ext-web"))
    assert [check["Notes"] for check in own] == ["mine"] * 32
    assert [check["Type"] for check in checks(agent, "ext-web")] == ["http"] * 30


def test_scripts_keep_their_definition_and_failures_deregister(agent):
    meta = {"group": "two"}
    flags = (
        "-node-meta=group=two",
        "-enable-script-checks",
        "-kv-prefix=service/external-checks/two",
    )
    thresholds = "-failures-before-critical=2", "-success-before-passing=2"
    with (
        socket.socket() as closed,
        agent.running("external-checks", *flags, *thresholds),
    ):
        closed.bind(("127.0.0.1", 0))
        tcp = {"TCP": f"127.0.0.1:{closed.getsockname()[1]}"}
        register(agent, "ext-2a", {"ScriptArgs": ["echo", "fine"]}, meta)
        register(agent, "ext-2b", tcp | {"DeregisterCriticalServiceAfter": "1ms"}, meta)
        wait_for(agent, "ext-2", ["passing"])
    [check] = checks(agent, "ext-2")
    assert check["Output"] == "fine\n"
    assert check["Definition"]["ScriptArgs"] == ["echo", "fine"]
    node = agent.call("GET", "catalog/node/ext-2b")
    assert (node["Node"]["Meta"], node["Services"]) == (meta, {})


@pytest.mark.skipif(not may_ping(), reason="may not send ICMP")
def test_nodes_are_pinged(agent):
    meta = {"group": "three", "external-probe": "true"}
    # The second name is invalid, so it fails without a DNS query.
    for node, address in (("ext-3a", "127.0.0.1"), ("ext-3b", "a..b")):
        body = {"Node": node, "Address": address, "NodeMeta": meta}
        assert agent.call("PUT", "catalog/register", body)
    flags = "-node-meta=group=three", "-ping-interval=1s", "-deregister-node-after=1ms"
    with agent.running("external-checks", *flags):
        eventually(lambda: not agent.call("GET", "catalog/node/ext-3b"))
        wait_for(agent, "ext-3", ["passing"])
    assert checks(agent, "ext-3")[0]["CheckID"] == "externalNodeHealth"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("-kv-prefix=elsewhere", 'needs key:write on "elsewhere/"'),
        ("-check-ca-file=/no/such/file", "TLS files"),
        ("-check-client-cert=a -check-client-key=", "need each other"),
    ],
)
def test_a_wrong_setup_ends_the_command(agent, flags, message):
    with agent.running("external-checks", *flags.split()) as process:
        assert process.wait(60) == 1
        assert message in process.log()
