"""``pyconsul wait -drainable`` protects the last serving instance."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from pyconsul.cli.agent_client import AgentResponse
from pyconsul.cli.drainable import Drainable
from pyconsul.cli.errors import CommandError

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


def drainable(bodies, headers=None):
    def get(path, *_, failing):
        if (body := bodies.get(path.removeprefix("/v1/"), [])) == 404:
            error = CommandError(failing)
            error.status = 404
            raise error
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


def test_hidden_instances_cause_one_warning(capsys):
    hidden = {"x-consul-results-filtered-by-acls": "true"}
    check = drainable({SERVICE: entries("passing critical")}, hidden).check
    check("web")
    check("web")
    assert capsys.readouterr().err.count("node:read") == 1


def test_the_flag_requires_a_node(run):
    assert run("wait", "-drainable") == (1, "", "-drainable requires -node\n")
