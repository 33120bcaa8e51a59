"""``pyconsul wait -drainable`` protects the last serving instance."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from pyconsul.cli.agent_client import AgentResponse
from pyconsul.cli.drainable import Drainable
from pyconsul.cli.errors import CommandError
from pyconsul.cli.main import main
from pyconsul.testing import run_agent

FILTERED = "x-consul-results-filtered-by-acls"
SERVICE, PROXIES = "health/service/web", "health/connect/web"
DRAIN = [{"Name": "exec:b:1", "Service": "web", "Node": "b", "Drain": True}]
LIVE = [{"Name": "live", "Service": "web", "AddTags": ["Live"]}]
ALIVE = [{"CheckID": "serfHealth", "Status": "passing"}]


def entries(statuses, kind=""):
    """Return instances on the nodes a, b and c. The first two are live."""
    return [
        {
            "Node": {"Node": node},
            "Service": {"ID": "web", "Kind": kind, "Tags": ["live"] * (node != "c")},
            "Checks": [{"Status": status}],
        }
        for node, status in zip("abc", statuses.split(), strict=False)
    ]


def drainable(bodies, filtered=None):
    def get(path, *_, failing):
        if (body := bodies.get(path.removeprefix("/v1/"), [])) == 404:
            error = CommandError(failing)
            error.status = 404
            raise error
        headers = {FILTERED: "true"} if path == f"/v1/{filtered}" else {}
        return AgentResponse(200, json.dumps(body).encode(), failing, headers)

    return Drainable(SimpleNamespace(get=get), "A")


@pytest.mark.parametrize(
    ("statuses", "others", "is_last"),
    [
        ("passing", {}, False),
        ("passing passing", {}, False),
        ("passing warning", {}, True),
        ("passing critical", {"overrides": 404}, True),
        ("passing critical passing", {}, False),
        ("passing critical passing", {"overrides": LIVE}, True),
        ("passing", {"overrides": DRAIN}, False),
        ("passing", {"overrides": DRAIN, "health/node/b": ALIVE}, True),
        (
            "passing passing",
            {PROXIES: entries("passing critical", "connect-proxy")},
            True,
        ),
        (
            "passing passing",
            {PROXIES: entries("critical critical", "connect-proxy")},
            False,
        ),
    ],
)
def test_which_node_has_the_last_serving_instance(statuses, others, is_last):
    with (
        pytest.raises(CommandError, match="last serving") if is_last else nullcontext()
    ):
        drainable({SERVICE: entries(statuses)} | others).check("web")


def test_the_token_must_see_all_instances(capsys):
    with run_agent(token="root") as agent:
        for node, service in ("a", "web"), ("a", "db"), ("b", "web"):
            body = {"Node": node, "Address": "127.0.0.1"}
            body["Service"] = {"Service": service}
            agent.request("PUT", "/v1/catalog/register", body)

        def wait(nodes, services, *flags):
            token = agent.create_token(
                f'node_prefix "{nodes}" {{ policy = "read" }}\n'
                f'service_prefix "{services}" {{ policy = "read" }}'
            )
            flags += f"-http-addr={agent.address}", f"-token={token}", "-node=a"
            return main(["wait", "-drainable", *flags]), capsys.readouterr().err

        assert wait("", "web", "-service=web") == (0, "")
        status, error = wait("a", "", "-service=web", "-timeout=1s")
        assert (status, "ACLs hide instances of web" in error) == (1, True)
        status, error = wait("", "web", "-timeout=1s")
        assert (status, "ACLs hide services of the node a" in error) == (1, True)


@pytest.mark.parametrize("path", [SERVICE, PROXIES])
def test_a_filtered_result_is_an_error(path):
    with pytest.raises(CommandError, match="ACLs hide"):
        drainable({SERVICE: entries("passing passing")}, path).check("web")


def test_the_flag_requires_a_node(run):
    assert run("wait", "-drainable") == (1, "", "-drainable requires -node\n")
