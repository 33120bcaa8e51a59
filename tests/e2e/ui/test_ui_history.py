"""What changed and when: KV diffs, clocks, and the links that lead to the pages."""

import re
from contextlib import closing
from html import unescape
from http.client import HTTPConnection
from urllib.parse import urljoin
from uuid import uuid4

import pytest

from pyconsul.testing import run_agent, run_cluster
from pyconsul_client import ApiError

UI = {"ui_config": {"enabled": True}}


@pytest.fixture(scope="module")
def server():
    with run_agent(settings=UI, token=str(uuid4())) as agent:
        agent.request("PUT", "/v1/kv-history/prefix/app/?max-versions=40")
        yield agent


def diffs(html):
    rows = re.findall(r'<tr class="(minus|plus)">.*<td>(.*?)</tr>', html)
    return [(kind, unescape(re.sub("</?mark>", "", text))) for kind, text in rows]


def test_each_version_is_compared_with_the_previous_one_across_pages(server):
    for number in range(30):
        server.request("PUT", "/v1/kv/app/n/a", b"same\n<i>%d\n" % number)
    expected = []
    for number in range(29, 0, -1):
        expected += [("minus", f"<i>{number - 1}"), ("plus", f"<i>{number}")]
    for path in ("app/n/a/edit", "app/n/"):
        first = server.request("GET", f"/ui/dc1/kv/{path}?do=history")
        older = unescape(re.search(r'href="([^"]*)">Older', first)[1])
        html = first + server.request("GET", f"/ui/dc1/kv/{path}{older}")
        assert diffs(html) == [*expected, ("plus", "same"), ("plus", "<i>0")]
        assert "<i>" not in html


def test_a_long_diff_has_its_own_page(server):
    server.request("PUT", "/v1/kv/app/long", b"line\n" * 100)
    path = "/ui/dc1/kv/app/long/edit"
    html = server.request("GET", f"{path}?do=history")
    assert (len(diffs(html)), "84 more lines" in html) == (16, True)
    version = re.search(r"version=(\d+)", html)[1]
    page = f"{path}?do=history&version={version}"
    assert len(diffs(server.request("GET", page))) == 100
    with pytest.raises(ApiError, match="404"):
        server.request("GET", page + "0")


def test_only_a_reader_of_acls_sees_the_description_of_the_token(server):
    policy = {"Name": "w", "Rules": 'key_prefix "" { policy = "write" }'}
    server.request("PUT", "/v1/acl/policy", policy)
    token = {"Description": "<b>Pipeline", "Policies": [{"Name": "w"}]}
    writer = server.request("PUT", "/v1/acl/token", token)
    server.request("PUT", "/v1/kv/app/who", b"1", token=writer["SecretID"])
    page, short = "/ui/dc1/kv/app/who/edit?do=history", writer["AccessorID"][:8]
    rules = 'key_prefix "" { policy = "read" }'
    html = server.request("GET", page, token=server.create_token(rules))
    assert ("Pipeline" in html, f"<code>{short}</code>" in html) == (False, True)
    assert "ACL.TokenRead" not in server.log
    auditor = server.create_token(rules + ' acl = "read"')
    assert "&lt;b&gt;Pipeline" in server.request("GET", page, token=auditor)
    server.delete_token(writer["SecretID"])
    assert f"<code>{short}</code>" in server.request("GET", page)


@pytest.mark.parametrize(
    ("link", "target"),
    [
        ("dc1/overview/server-status", "dc1/cluster"),
        ("dc1/overview/catalog-health", "dc1/overview"),
        ("dc1/services/", "dc1/services"),
        ("dc1/services?status=passing&filter=con", "dc1/services?q=con&state=passing"),
        ("dc1/services/consul/upstreams", "dc1/services/consul"),
        ("dc1/routing-config/consul", "dc1/services/consul/routing"),
        ("dc1/nodes/{node}/round-trip-time", "dc1/nodes/{node}#near"),
        ("dc1/peers/east/exported-services", "dc1/peers/east#exported-services"),
        ("dc1/acls/auth-methods/ci/binding-rules", "dc1/acls/auth-methods/ci"),
        ("dc1/intentions/:default:a::default:b", "dc1/intentions/a/b"),
        ("dc1/intentions/default:a:default:b", "dc1/intentions/a/b"),
        ("settings", "colours.html"),
    ],
)
def test_a_link_of_consuls_ui_leads_to_its_page(server, link, target):
    connection = HTTPConnection(server.address)
    path = f"/ui/{link.format(node=server.name)}"
    with closing(connection):
        connection.request("GET", path)
        location = connection.getresponse().headers["Location"]
    assert urljoin(path, location) == f"/ui/{target.format(node=server.name)}"


def test_times_follow_the_servers_when_the_agents_clock_is_wrong():
    with run_cluster(1, 1, settings=UI, process=True) as cluster:
        [client] = cluster.clients
        client.request("PUT", "/v1/kv-history/prefix/a")
        client.request("PUT", "/v1/kv/a", b"1")
        client.step_clock(5 * 3600)
        for path in ("kv/a/edit?do=history", "kv/", "changes?range=1h"):
            html = client.request("GET", f"/ui/dc1/{path}")
            assert re.search(r">\d+ s</time>", html), path
            assert " h</time>" not in html, path


def test_an_agent_without_the_ui_says_how_to_open_it():
    with run_cluster(1) as cluster, pytest.raises(ApiError, match="404") as error:
        cluster.leader.request("GET", "/ui/")
    for step in ("ui_config { enabled = true }", "ssh -N -L", "management.token"):
        assert step in str(error.value)
