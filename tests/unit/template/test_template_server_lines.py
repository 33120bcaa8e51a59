"""The names, weights and warnings of the load balancer functions."""

import asyncio
import json
import re
import socket
from types import SimpleNamespace

import pytest

from pyconsul_client.queries import Query
from pyconsul_template.data.from_file import parse_data
from pyconsul_template.data.source import Source
from pyconsul_template.errors import TemplateError
from pyconsul_template.functions import host_addresses
from pyconsul_template.languages import open_template
from pyconsul_template.settings.plans import TemplateSource


def template(text, syntax="jinja2", **services):
    data = parse_data(json.dumps({"services": services}), "data")
    return open_template(TemplateSource(contents=text, syntax=syntax), Source(data))


def render(expression, *instances):
    web = [{"port": 80, **instance} for instance in instances]
    return template(f"{{{{ {expression} }}}}", web=web).render().content.decode()


def test_a_name_depends_only_on_its_instance():
    names = "service('web') | map('server_name') | join(' ')"
    assert render(names, {"node": "a"}, {"node": "b"}) == "web_a_dc1 web_b_dc1"
    assert render(names, {"node": "b", "port": 81}) == "web_b_dc1"
    assert render(names, {"node": "b c"}).startswith("web_b-c_")


def test_an_instance_from_two_lookups_is_listed_once():
    both = "(service('web') + service('web|any')) | haproxy_servers"
    assert render(both, {}) == "server web_node_dc1 127.0.0.1:80 weight 1"


@pytest.mark.parametrize(
    ("passing", "warning", "expected"),
    [(10, 2, "10 2"), (1000, 500, "256 128"), (9999, 1, "256 1"), (999, 0, "256 0")],
)
def test_weights_keep_their_proportions(passing, warning, expected):
    own = {"weights": {"Passing": passing, "Warning": warning}}
    text = render(
        "service('web|any') | haproxy_servers", own, own | {"status": "warning"}
    )
    assert re.findall(r"weight (\d+)", text) == expected.split()


@pytest.mark.parametrize(
    ("syntax", "text"),
    [
        ("go", "{{ range services }}{{ service .Name | haproxyServers }}{{ end }}"),
        ("go", '{{ range service "s0" }}{{ hostPort . }}{{ end }}'),
        ("jinja2", "{% for s in service('s0') %}{{ s | host_port }}{% endfor %}"),
        (
            "jinja2",
            "{% for s in services() %}{{ service(s.name)|nginx_servers }}{% endfor %}",
        ),
    ],
)
def test_a_cached_loop_repeats_its_warnings(syntax, text):
    compiled = template(text, syntax, **{f"s{n}": [{"port": n}] for n in range(100)})
    for _ in range(2):
        [warning] = compiled.render().outcome.skipped
        assert "its port 0" in warning


@pytest.mark.parametrize(
    ("expression", "message"),
    [
        ("'web' | haproxy_servers", "expected a list"),
        ("services() | nginx_servers", "expected an instance"),
        ("service('web') | haproxy_servers('a\\nb')", "one line"),
    ],
)
def test_a_wrong_argument_is_an_error(expression, message):
    with pytest.raises(TemplateError, match=message):
        render(expression)


def test_a_host_keeps_its_addresses_during_a_dns_outage(monkeypatch):
    replies = [socket.EAI_AGAIN, "127.0.0.1", socket.EAI_AGAIN, "127.0.0.2"]

    def getaddrinfo(*args, **kwargs):
        reply = replies.pop(0) if replies else socket.EAI_NONAME
        if isinstance(reply, int):
            raise socket.gaierror(reply, "")
        return [(0, 0, 0, "", (reply, 0))]

    async def results():
        seen = asyncio.Queue()
        listener = SimpleNamespace(changed=lambda _: seen.put_nowait(view.data))
        provider = host_addresses.HostProvider(None, listener)
        view = provider.get(Query("host:host localhost"))
        found = [await seen.get() for _ in range(4)]
        await provider.aclose()
        return found

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    monkeypatch.setattr(host_addresses, "INTERVAL_S", 0.001)
    assert asyncio.run(results()) == [[], ["127.0.0.1"], ["127.0.0.2"], []]


def test_the_filters_hide_no_variable():
    assert render("server_name | default('x')") == "x"
