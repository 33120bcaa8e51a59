"""The HTTP API reference is true: its examples run, and endpoints behave as it says.

The agent has the records that ``permission_agent`` seeds, such as the service
``orders``. ``VARIABLES`` supplies the shell variables of the examples.
"""

import base64
import http.client
import json
import os
import re
import select
import subprocess
import sys
from contextlib import closing, contextmanager
from string import Template
from urllib.parse import quote

import pytest
from consul_names import inventory
from permission_agent import JWT_CONFIG, ROOT, TIMEOUT_S, Variables, seeded_agent
from typed_docs import blocks

from generators import filters
from generators.endpoints import EVERYWHERE, endpoints, route_table, shared_parameters
from pyconsul.http.routing import Query
from pyconsul.testing import run_cluster
from pyconsul_support.filter.fields import Kind

ENDPOINTS = {str(endpoint): endpoint for endpoint in endpoints()}
CONSUL = inventory("requests", "endpoints")
IN_CLUSTER = (
    "PUT /v1/acl/bootstrap",
    "GET /v1/coordinate/round-trip",
    "POST /v1/operator/raft/transfer-leader",
    "PUT /v1/operator/raft/transfer-leader",
    "DELETE /v1/operator/raft/peer",
    "PUT /v1/agent/force-leave/{node}",
    "PUT /v1/agent/leave",
)
"""These examples need several servers, or change the cluster permanently."""
ON_ONE_AGENT = [name for name in ENDPOINTS if name not in IN_CLUSTER]
STREAMS = ("GET /v1/agent/monitor", "GET /v1/agent/metrics/stream")
READS = [
    name
    for name in ON_ONE_AGENT
    if name.startswith("GET /v1/")
    and name not in STREAMS
    and ENDPOINTS[name].status == 200
]
PARSED_EVERYWHERE = EVERYWHERE.union(
    ["filter"],
    *(
        shared_parameters()[group]
        for group in ("blocking", "cached", "consistency", "dc")
    ),
)
"""All reads parse these parameters. Separate tests check where they have an effect."""


def new_key():
    return base64.b64encode(os.urandom(32)).decode()


def installed_key(records):
    key = new_key()
    records.seeded.put("operator/keyring", {"Key": key}, "POST")
    return key


VARIABLES = {
    "ACCESSOR_ID": lambda records: records.advised,
    "AREA_ID": lambda records: records.area,
    "AUTH_METHOD": lambda records: records.bound_method,
    "CHECK_ID": lambda records: f"service:{records.service}",
    "CODE": lambda records: records.oidc_code,
    "DESTINATION": lambda records: records.destination,
    "GOSSIP_ADDRESS": lambda records: records.own_lan_address,
    "INSTALLED_KEY": installed_key,
    "INTENTION_ID": lambda records: records.intention,
    "JWT": lambda records: records.jwt,
    "LEGACY_SECRET": lambda records: records.legacy,
    "LOST_SERVER": lambda records: records.lost_server,
    "NEW_KEY": lambda records: new_key(),
    "NODE": lambda records: records.node,
    "OIDC_METHOD": lambda records: records.oidc_method,
    "OLD_KEY": installed_key,
    "PEER_ADDRESS": lambda records: "127.0.0.1:1",
    "POLICY_ID": lambda records: records.policy,
    "PROXY_ID": lambda records: records.local_proxy,
    "PUBLIC_KEY_JSON": lambda records: json.dumps(
        JWT_CONFIG["JWTValidationPubKeys"][0]
    ),
    "QUERY_ID": lambda records: records.query,
    "ROLE_ID": lambda records: records.role,
    "ROLE_NAME": lambda records: records.role and records.name,
    "RULE_ID": lambda records: records.rule,
    "SECRET_ID": lambda records: records.secret,
    "SERVER_ADDRESS": lambda records: records.seeded.agent.request(
        "GET", "/v1/status/leader"
    ),
    "SERVICE_ID": lambda records: records.service,
    "SERVICE_NAME": lambda records: records.service,
    "SESSION_ID": lambda records: records.session,
    "STATE": lambda records: records.oidc_state,
    "TRUST_DOMAIN": lambda records: records.trust_domain,
}


class Example(Variables):
    """An endpoint's example, with new records for its variables."""

    def __init__(self, seeded, name):
        super().__init__(seeded)
        self.seeded = seeded
        self.endpoint = ENDPOINTS[name]
        used = re.findall(r"\$([A-Z_]+)", self.endpoint.example)
        assert set(used) <= VARIABLES.keys(), "add the example's variable to VARIABLES"
        self.values = {variable: VARIABLES[variable](self) for variable in used}
        self.token = self.login if name == "POST /v1/acl/logout" else ROOT

    @contextmanager
    def sent(self, query):
        """Send the example with additional parameters, and yield the connection."""
        text = Template(self.endpoint.example).substitute(self.values)
        target, _, body = text.partition(" ")
        target += ("&" if "?" in target else "?") + query
        port = self.seeded.agent.ports["http"]
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as link:
            headers = {"X-Consul-Token": self.token}
            link.request(self.endpoint.method, target, body or None, headers)
            yield link

    def response(self, query):
        with self.sent(query) as link, link.getresponse() as response:
            response.text = response.read().decode(errors="replace")
            return response


def curl(command, agent, token, variables, directory=None, is_stream=False):
    """Run a curl command in a shell, and return the HTTP status and the output."""
    wrapper = f'curl() {{ exec curl -qsSN -m {TIMEOUT_S} -D /dev/stderr "$@"; }}\n'
    environment = {"CONSUL_HTTP_ADDR": agent.url, "CONSUL_HTTP_TOKEN": token}
    with subprocess.Popen(
        ["bash", "-uc", wrapper + command],
        env={"PATH": os.environ["PATH"], **environment, **variables},
        cwd=directory,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        output = process.stdout.readline() if is_stream else process.stdout.read()
        process.kill()
    statuses = re.findall(r"^HTTP/1.1 (\d+)", output, re.M)
    assert statuses, output
    return int(statuses[-1]), output


@pytest.fixture(scope="module")
def seeded(tmp_path_factory):
    with seeded_agent(tmp_path_factory.mktemp("agent")) as agent:
        # Without a local check, agent/checks does not validate its filter.
        assert Variables(agent).service
        yield agent


@pytest.fixture
def parameters_read(monkeypatch):
    """The set of the query parameters that the agent looks at."""
    names = set()

    def record(method):
        def lookup(query, name):
            if "/http/" in sys._getframe(1).f_code.co_filename:
                names.add(name)
            return method(query, name)

        return lookup

    for method in ("get", "all", "__contains__"):
        monkeypatch.setattr(Query, method, record(getattr(Query, method)))
    # Handlers skip their parameters if the request has none of them.
    monkeypatch.setattr(Query, "__bool__", lambda query: True, raising=False)
    monkeypatch.setattr("pyconsul.http.reads._has_options", lambda request: True)
    return names


def test_the_reference_covers_the_routes_of_a_running_agent(seeded):
    def methods(routes):
        return {
            (method, pattern)
            for pattern, route in routes.items()
            for method in route.handlers
            if pattern.startswith(("/v1/", "/debug/"))
        }

    assert methods(seeded.routes) == methods(route_table())


@pytest.mark.parametrize("name", READS)
def test_a_read_supports_exactly_the_documented_features(name, seeded):
    example = Example(seeded, name)
    endpoint = example.endpoint
    cached = example.response("cached")
    assert cached.status == 200, cached.text
    assert ("X-Cache" in cached.headers) == ("cached" in endpoint.shared), "cached"
    remote = example.response("dc=nowhere")
    assert (remote.status != 200) == ("dc" in endpoint.shared), "dc"
    invalid = example.response("filter=(")
    assert (invalid.status != 200) == bool(endpoint.filter), "filter"
    if "consistency" in endpoint.shared:
        assert example.response("stale&consistent").status == 400

    is_blocking = "blocking" in endpoint.shared
    index = cached.headers["X-Consul-Index"]
    if index is None:
        assert not is_blocking, "a blocking query needs an index"
        return
    # The index of the event list is a hash, which blocks only if it is current.
    with example.sent(
        f"index={index if '/event/' in name else 1 << 40}&wait=1m"
    ) as link:
        readable, _, _ = select.select([link.sock], [], [], 0.03 if is_blocking else 10)
        assert bool(readable) != is_blocking, "blocking"


def comparisons(path, field):
    if field.kind in (Kind.STRING, Kind.INT, Kind.BOOL):
        yield f"{path} == 1"
    elif field.kind is not Kind.OBJECT:
        yield f"{path} is empty"
    if field.inner is not None:
        yield from comparisons(f"{path}.KEY", field.inner)
    for name, member in field.fields.items():
        yield from comparisons(f"{path}.{name}", member)


@pytest.mark.parametrize("name", [name for name in READS if ENDPOINTS[name].filter])
def test_an_endpoint_accepts_the_documented_selectors(name, seeded):
    schema = filters.schema_of(ENDPOINTS[name].filter)
    expression = " or ".join(
        one for path, field in schema.items() for one in comparisons(path, field)
    )
    response = Example(seeded, name).response(f"filter={quote(expression)}")
    assert response.status == 200, response.text


def test_the_example_of_the_filter_page(seeded):
    [(_, command)] = blocks("docs/reference/filters.md")
    status, output = curl(command, seeded.agent, ROOT, {})
    assert status == 200
    assert "orders-instance" in output


@pytest.mark.parametrize("name", ON_ONE_AGENT)
def test_an_example_runs_and_its_parameters_are_documented(
    name, seeded, parameters_read, tmp_path
):
    example = Example(seeded, name)
    endpoint = example.endpoint
    if "@backup.snap" in endpoint.example:
        (tmp_path / "backup.snap").write_bytes(example.snapshot)
    if "dc" in endpoint.shared and endpoint.method != "GET":
        assert example.response("dc=nowhere").status >= 400
    parameters_read.clear()
    arguments = (seeded.agent, example.token, example.values, tmp_path)
    status, output = curl(endpoint.command(), *arguments, is_stream=name in STREAMS)
    assert status == endpoint.status, output
    assert not output.rstrip().endswith("\nfalse")
    assert parameters_read - PARSED_EVERYWHERE - endpoint.parameter_names() == set()
    consul = {one[1:] for one in CONSUL.get(name, ()) if one.startswith("?")}
    promised = (consul & endpoint.parameter_names()) - PARSED_EVERYWHERE
    if unread := promised - parameters_read:
        # Some parameters, such as ?separator, apply only together with another one.
        example.response("&".join(sorted(promised)))
        assert unread <= parameters_read


def test_the_examples_that_need_a_cluster():
    settings = {"acl": {"enabled": True}, "autopilot": {"cleanup_dead_servers": False}}
    with run_cluster(settings=settings) as cluster:
        pending = list(IN_CLUSTER)

        def run(agent, **variables):
            endpoint = ENDPOINTS[pending.pop(0)]
            status, output = curl(endpoint.command(), agent, "", variables)
            assert status == endpoint.status, output

        def wait_for(path, condition):
            cluster.leader.wait_for(path, condition, seconds=TIMEOUT_S)

        first, second, _ = cluster.servers
        run(first)
        first.wait_for(
            "/v1/coordinate/datacenters",
            lambda areas: len(areas[0]["Coordinates"]) == 3,
            seconds=TIMEOUT_S,
        )
        run(first, SERVER=first.name, OTHER_SERVER=second.name)
        for _ in range(2):
            wait_for("/v1/operator/autopilot/health", lambda health: health["Healthy"])
            run(cluster.leader)
        # The last example moves the leadership, so the leader is read only once.
        wait_for("/v1/operator/autopilot/health", lambda health: health["Healthy"])
        leader = cluster.leader
        failed, leaving = (server for server in cluster.servers if server is not leader)
        server_id = failed.request("GET", "/v1/agent/self")["Config"]["NodeID"]
        failed.kill()
        run(leader, SERVER_ID=server_id)
        run(leader, FAILED_NODE=failed.name)
        run(leaving)
        assert pending == []
