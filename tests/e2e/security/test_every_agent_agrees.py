"""A leader, a follower and a client agent return the same pages and responses.

The requests are the ``GET`` cases of the permission test, which fails if a route or
page has none. ``DIFFERENT`` and ``MASKS`` list the intended differences.
The cluster uses ACLs, gossip encryption, mutual TLS for RPC and HTTPS, federation and
peering.
"""

import difflib
import itertools
import json
import re
import ssl
from collections.abc import Callable
from contextlib import ExitStack, closing
from fnmatch import fnmatchcase
from http.client import HTTPSConnection
from typing import NamedTuple

import polling
import pytest
from certificates import server_files
from permission_agent import GOSSIP_KEY, ROOT, SeededAgent, Variables
from permission_cases_http import HTTP_CASES
from permission_cases_ui import UI_CASES
from permission_interfaces import split
from running_agent import free_ports
from scale import is_thorough

from pyconsul.testing import KINDS, Agent, Cluster, run_agent, run_cluster
from pyconsul.ui.diagnoses import REFRESH_S

WAIT_S = 2 * REFRESH_S + 10
"""The overview keeps a diagnosis that lacks a late report until its next refresh."""
OVERVIEW = "/ui/dc1/overview"
DIFFERENT = (
    # These describe the agent itself, or its own services and checks.
    "/debug/pprof/*",
    *(f"/v1/agent/{name}*" for name in ("checks", "health/", "host", "metrics")),
    *(f"/v1/agent/{name}*" for name in ("monitor", "proxy-", "self", "service")),
    "/v1/operator/diagnostics*",
    "/ui/dc1/cluster/log",
    # These are created for each request or agent.
    "/v1/agent/connect/ca/leaf/*",
    "/v1/snapshot*",
)
"""The paths whose responses are not compared."""
MASKS = {
    # A stale response reports its age.
    "/v1/*stale": [r'"LastContact": \d+'],
    # Only the leader tracks the progress of the others.
    "/v1/operator/raft/configuration?stale": [r'"LastIndex": \d+'],
    # The comparison's own requests are counted.
    "/v1/acl/advice*": [r'"Uses": \d+'],
    "/ui/dc1/acls/advice": [r'data-as="uses">[\d,]+'],
    # Each agent measures its own round-trip times.
    "/v1/coordinate/datacenters*": [r'"Coord": \{.*?\}'],
    "/v1/coordinate/round-trip*": [r'"Estimate": [-+.e\d]+'],
    "/v1/operator/area/*": [r'"RTT": \d+'],
    "/ui/dc1/nodes": [
        r"RTT measured from.*?</a>",
        r'<td class="num">.*?</tr>',
        r'<section class="beside".*?</section>',
    ],
    # A new coordinate does not refresh a cached page.
    "/ui/dc1/nodes/*": [r'<section aria-labelledby="near">.*?</section>'],
    "/ui/dc*": [r'data-as="RTT">[^<]*'],
    "/ui/dc1/cluster/datacenters": [r'<h2 id="map">.*?</section>'],
    # Each server records the time at which it applied a change.
    "/v1/internal/ui/*": [r'Time": "[^"]*"'],
    "/ui/*": [
        r"<time .*?</time>",
        r'<svg class="track".*?</svg>',
        r"(?<=[?;]at=)\d+",
        # A chart's period ends at the time at which the page was cached.
        r'data-since="\d+"',
        # The CSRF token is random, and the index is a hash of the unmasked page.
        r'name="form" value="[^"]*"',
        r'data-index="\w*"',
    ],
    OVERVIEW: [
        # A server's time in its state grows between the requests.
        r'<td class="num soft">\d+ (s|min)\b',
        # A client agent omits the checks that would download the catalog.
        r'<details id="more-findings">.*?</details>',
    ],
    "/ui/dc1/cluster*": [r'"healthy for">[^<]*'],
    # The log is the agent's own, and the last contact changes all the time.
    "/ui/dc1/cluster": [r'<h2 id="log">.*?</section>', r'"last contact">[^<]*'],
}
"""The parts of responses that are not compared, by path."""
UNORDERED = ("/v1/agent/members*", "/ui/dc1/nodes")
"""The lists in the order in which the agent met the nodes, or by distance from it."""
MESH = {"connect": {"enabled": True}}


class World(NamedTuple):
    cluster: Cluster
    seeded: SeededAgent
    connect: Callable[[Agent], HTTPSConnection]


def grpc_tls():
    return {"grpc_tls": free_ports(1)[0]}


def tls_settings(files):
    paths = {
        name: getattr(files, name) for name in ("ca_file", "cert_file", "key_file")
    }
    checks = ("verify_incoming", "verify_outgoing", "verify_server_hostname")
    return {
        "tls": {
            "defaults": paths,
            "internal_rpc": dict.fromkeys(checks, True),
            "https": {"verify_incoming": True},
        }
    }


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    files, dc2_files = server_files(tmp_path_factory.mktemp("tls"), "dc1", "dc2")
    context = ssl.create_default_context(cafile=files.ca_file)
    context.load_cert_chain(files.cert_file, files.key_file)
    settings = (
        MESH
        | tls_settings(files)
        | {
            "encrypt": GOSSIP_KEY,
            "acl": {"advice": {"enabled": True}},
            "ui_config": {"enabled": True},
            "autopilot": {"cleanup_dead_servers": False},
            # On a loaded machine, the short timeouts would report false failures.
            "gossip_lan": {
                "probe_timeout": "2s",
                "probe_interval": "3s",
                "gossip_interval": "200ms",  # It determines the timeout of a query.
            },
            "gossip_wan": {"probe_timeout": "2s", "probe_interval": "3s"},
        }
    )
    with ExitStack() as stack:
        cluster = stack.enter_context(
            run_cluster(3, 1, settings=settings, token=ROOT, election_timeout=1.0)
        )
        https = {}
        for agent in cluster.agents:
            [https[agent.name]] = free_ports(1)
            ports = {"https": https[agent.name]} | (grpc_tls() if agent.server else {})
            agent.restart(settings={"ports": ports})

        def connect(agent):
            port = https[agent.name]
            return HTTPSConnection("127.0.0.1", port, timeout=60, context=context)

        west = stack.enter_context(
            run_agent("-datacenter=west", settings=MESH | {"ports": grpc_tls()})
        )
        leader = cluster.leader
        for agent in leader, west:
            agent.wait_for("/v1/connect/ca/roots", lambda r: r["Roots"], 60)
        secondary = {"encrypt": GOSSIP_KEY, "primary_datacenter": "dc1"}
        secondary |= tls_settings(dc2_files) | {
            "acl": {"tokens": {"initial_management": "", "replication": ROOT}}
        }
        joins = [
            f"-retry-join-wan=127.0.0.1:{s.ports['serf_wan']}" for s in cluster.servers
        ]
        stack.enter_context(
            run_agent(
                "-datacenter=dc2", *joins, settings=settings | secondary, token=ROOT
            )
        )
        seeded = SeededAgent(leader, None, 0, context)
        west.request("PUT", "/v1/agent/service/register", {"Name": "imported"})
        export = {"Name": "imported", "Consumers": [{"Peer": "dc1"}]}
        entry = {"Kind": "exported-services", "Name": "default", "Services": [export]}
        west.request("PUT", "/v1/config", entry)
        token = west.request("POST", "/v1/peering/token", {"PeerName": "dc1"})
        seeded.put("peering/establish", token | {"PeerName": "west"}, "POST")
        leader.wait_for("/v1/health/service/imported?peer=west", seconds=60)
        seeded.put("kv/app/expiring?ttl=1h", b"1")
        yield World(cluster, seeded, connect)


def paths(seeded, cases, base):
    """Return the paths of the cases, and create the records that they show."""
    found = {}
    for case in cases:
        if case.request.startswith("GET "):
            variables = Variables(seeded)
            request, _ = variables.expand([case.request, case.shows])
            path = split(request, base)[1].replace("node-1", seeded.agent.name)
            found[path] = None
    return [*found]


def matches(path, patterns):
    return any(fnmatchcase(path, pattern) for pattern in patterns)


def response(world, agent, path):
    """Return the lines of a response without its intended differences."""
    with closing(world.connect(agent)) as connection:
        connection.request("GET", path, headers={"X-Consul-Token": ROOT})
        reply = connection.getresponse()
        text = reply.read().decode(errors="replace")
    if "json" in reply.getheader("Content-Type", "") and text:
        text = json.dumps(json.loads(text), indent=0)
    text = f"{reply.status} {reply.getheader('Location', '')}\n{text}"
    for pattern, masks in MASKS.items():
        for mask in masks if matches(path, [pattern]) else ():
            text = re.sub(mask, "*", text, flags=re.DOTALL)
    lines = [line.rstrip(",") for line in text.replace("<td", "\n<td").splitlines()]
    return sorted(lines) if matches(path, UNORDERED) else lines


def difference(world, agents, path):
    lines = {kind: response(world, agent, path) for kind, agent in agents.items()}
    diffs = [
        [*difflib.unified_diff(lines["leader"], lines[kind], path, kind, n=0)]
        for kind in KINDS[1:]
    ]
    return "\n".join(line.rstrip()[:400] for diff in diffs for line in diff[:14])


def assert_same(world, all_paths):
    """Fail for the differences that outlast replication and the pages' refresh."""
    found = {path: "" for path in all_paths if not matches(path, DIFFERENT)}
    # One comparison can take longer than WAIT_S, so three are not timed.
    for _ in itertools.chain(range(3), polling.attempts(WAIT_S, 0.3)):
        agents = {kind: world.cluster.agent(kind) for kind in KINDS}
        found = {
            path: text for path in found if (text := difference(world, agents, path))
        }
        if not found:
            return
    pytest.fail("\n".join(found.values()), pytrace=False)


def test_read_routes(world):
    found = paths(world.seeded, HTTP_CASES, "/v1/")
    found += ["/v1/peering/west", "/v1/health/service/imported?peer=west"]
    found += ["/v1/catalog/nodes?dc=dc2", "/v1/acl/replication?dc=dc2"]
    assert len(found) > 100
    stale = found if is_thorough() else found[::5]
    found += [path + ("&" if "?" in path else "?") + "stale" for path in stale]
    client = world.cluster.agent("client")
    assert response(world, client, "/v1/catalog/nodes?dc=dc2")[0] == "200 "
    assert_same(world, found)


def give_coordinates(cluster):
    """Pages show RTTs only on an agent with a coordinate, which it sends at random."""
    names = {agent.name for agent in cluster.agents}
    coord = {"Vec": [0.001] * 8, "Error": 1.5, "Adjustment": 0, "Height": 1e-5}
    for name in names:
        body = {"Node": name, "Coord": coord}
        cluster.leader.request("PUT", "/v1/coordinate/update", body)
    cluster.leader.wait_for(
        "/v1/coordinate/nodes", lambda rows: names <= {r["Node"] for r in rows}, 60
    )


def wait_for_diagnoses(world):
    """The first overview of each agent only says that the checks are running."""
    agents = [world.cluster.agent(kind) for kind in KINDS]

    def have_all_finished():
        pages = ["".join(response(world, agent, OVERVIEW)) for agent in agents]
        return all("Cluster checks" in p and "are running" not in p for p in pages)

    polling.until(have_all_finished, "the overview's checks", WAIT_S)


@pytest.mark.timeout(300)  # A comparison can wait for two refreshes of the checks.
def test_ui_pages(world):
    cluster, seeded, _ = world
    give_coordinates(cluster)
    found = [
        *paths(seeded, UI_CASES, "/ui/dc1/"),
        "/ui/dc1/peers/west",
        "/ui/dc2/services",
    ]
    assert len(found) > 50
    wait_for_diagnoses(world)
    assert_same(world, found)
    assert "Active" in "".join(
        response(world, cluster.agent("follower"), "/ui/dc1/peers")
    )
