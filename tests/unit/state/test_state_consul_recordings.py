"""The cases of ``make differential`` give the answers that Consul gave."""

import json
import re
import time
from asyncio import Future
from datetime import datetime
from functools import cache

import pytest
from differential import answers, recordings
from differential.entries import key_pair
from differential.known import is_known
from differential.servers import ROOT
from differential.writes import sequence
from endpoints_fakes import Cluster, run, settle
from http_fakes import opened

from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.connect.api_gateway_status import APIGatewayStatus
from pyconsul.endpoints.context import AclOptions, ConnectOptions
from pyconsul.http.app import HttpApp
from pyconsul.http.options import HttpOptions
from pyconsul.http.routes.all import build_routes
from pyconsul.lib.system_clock import SystemClock
from pyconsul.serf.member import Member, MemberEvent, Status
from pyconsul.state.consul_commands import marked
from pyconsul.state.consul_limits import unacceptable_records
from pyconsul.state.tables.config_entries import encode_config_entry, entry_from_wire
from pyconsul.types.config_entries import ConfigEntryRequest
from pyconsul.types.errors import CommandError

CASES = recordings.cases()
TAGS = {"role": "consul", "port": "1", "vsn": "2", "raft_vsn": "3", "build": "1.20.0:a"}
CONSUL = Member(name="c", host="127.0.0.1", port=1, tags=TAGS, status=Status.ALIVE)


class Api(Cluster):
    def __init__(self, *, acl, clock=None):
        settings = AclOptions(
            enabled=acl, default_allow=not acl, initial_management=ROOT
        )
        super().__init__(clock, acl=settings, connect=ConnectOptions(enabled=True))
        options = HttpOptions(datacenter="dc1", acl_enabled=acl)
        self.app = HttpApp(self.server, build_routes(options), options)

    async def request(self, method, path, body=None):
        data = b"" if body is None else json.dumps(body).encode()
        headers = {b"x-consul-token": ROOT.encode()}
        response = self.app.handle(
            opened(self.app, f"{method} /v1/{path}", data, headers)
        )
        if isinstance(response, Future):
            try:
                response = await response
            except CommandError:
                return 500, None
        is_json = response.status in (200, 409) and response.body
        return response.status, json.loads(bytes(response.body)) if is_json else None

    async def differences(self, recorded):
        found = []
        for read, answer in recorded.items():
            own = await self.request("GET", read)
            pair = answers.comparable(*answer), answers.comparable(*own)
            found += [
                (read, *item)
                for item in answers.differences(*pair)
                if not is_known(read, item[0], lambda p: recorded.get(p, (0, []))[1])
                # A peering is active only while it has a stream.
                and not (read.startswith("peering") and item[0].endswith(".State"))
            ]
        return found


@cache
def replayed(leader, consul_rules_since=1, version="1.20"):
    """Apply a recorded log, and return the differences after each case."""
    log, results = recordings.load(leader, version)

    # The recorded tokens expire an hour after the recording.
    created = max(re.findall(r'"CreateTime": "([^"]+)"', json.dumps(results)))
    clock = SystemClock()
    clock.step(datetime.fromisoformat(created).timestamp() - time.time())

    async def main():
        api, found = Api(acl=True, clock=clock), {}
        api.state.consul_rules_since = consul_rules_since
        api.state.consul_entries_since = consul_rules_since
        api.state.session_check_rules.consul_log_end = int(leader == "consul")
        log.reverse()
        for name, result in results.items():
            while log and log[-1][0] <= result["index"]:
                api.state.apply(*log.pop())
            found[name] = await api.differences(result["answers"])
        api.server.stop()
        return found

    return run(main)


@pytest.mark.parametrize("leader", ["consul", "pyconsul"])
@pytest.mark.parametrize("version", ["1.20", "1.22"])
def test_a_recorded_log_gives_the_answers_of_consul(leader, version):
    found = replayed(leader, version=version)
    assert found.keys() > CASES.keys()
    assert {name: items for name, items in found.items() if items} == {}


def test_the_entries_that_an_earlier_release_applied_keep_their_effect():
    found = replayed("consul", consul_rules_since=1 << 62)
    read, _, in_consul, in_pyconsul = found["a role links to a missing policy"][0]
    assert (read, in_consul, in_pyconsul[0]["Name"]) == ("acl/roles", None, "one")


@pytest.mark.parametrize(
    "name", [name for name, case in CASES.items() if "@" not in json.dumps(case)]
)
def test_a_leader_confirms_the_writes_that_a_consul_follower_kept(name):
    recorded = recordings.load("pyconsul")[1][name]

    async def main():
        api = Api(acl=False)
        api.server.older_servers.on_members(MemberEvent(kind="join", members=[CONSUL]))
        statuses = [
            (await api.request(item["method"], item["path"], item.get("body")))[0]
            for item in CASES[name]
        ]
        api.server.stop()
        return statuses

    assert run(main) == recorded["statuses"]


def test_every_theme_generates_writes_from_the_declarations():
    paths = {item["path"][:7] for seed in range(10) for item in sequence(seed)}
    assert paths >= {"config", "txn", "catalog", "session", "acl/rol", "query"}


def test_a_leader_marks_its_commands_only_while_consul_is_a_member():
    async def main():
        api, entry = (
            Api(acl=False),
            {"Kind": "proxy-defaults", "Config": {"protocol": "http"}},
        )
        await api.request("PUT", "config", entry)
        api.server.older_servers.on_members(MemberEvent(kind="join", members=[CONSUL]))
        await api.request("PUT", "config", entry)
        api.server.stop()
        return [(item[0], b"Protocol\xa4http" in item) for item in api.log.commands]

    assert run(main) == [(22, False), (22 | 128, True)]


def test_a_leader_delays_a_gateway_status_that_a_consul_follower_would_reject():
    case = CASES["an intention's wrong protocol blocks gateways and routes"]
    http, intention, _, tcp, gateway = (item["body"] for item in case[:5])

    async def main():
        api = Api(acl=False)
        api.server.older_servers.on_members(MemberEvent(kind="join", members=[CONSUL]))
        for entry in (http, intention, gateway):
            assert (await api.request("PUT", "config", entry))[0] == 200
        # Only an earlier Consul leader would have accepted the TCP protocol.
        write = ConfigEntryRequest(entry=entry_from_wire(tcp["Kind"], tcp))
        await api.log.propose(marked(encode_config_entry(write)))
        for counts in ((2, 0), (0, 2)):
            before, read = len(api.log.commands), api.state.api_gateway_entries()
            rejections = await APIGatewayStatus(api.server)._reconcile(read.value)
            assert (len(rejections), len(api.log.commands) - before) == counts
            await api.request("DELETE", "config/service-intentions/Web")
        api.server.stop()

    run(main)


def test_an_unknown_verb_never_enters_the_log():
    async def main():
        api, write = Api(acl=False), {"KV": {"Verb": "set", "Key": "a"}}
        for kind in ("Node", "Service", "Check", "Session"):
            body = [{kind: {"Verb": "other"}}, write]
            assert (await api.request("PUT", "txn", body))[0] in (400, 409)
        api.server.stop()
        return api.log.commands

    assert run(main) == []


def test_an_auth_method_cannot_differ_only_by_case_while_consul_is_a_member():
    async def main():
        api = Api(acl=True)
        AclInitializer(api.server).start()
        await settle()

        async def write(name):
            config = {"JWTValidationPubKeys": [key_pair()[2]]}
            body = {"Name": name, "Type": "jwt", "Config": config}
            return (await api.request("PUT", "acl/auth-method", body))[0]

        assert [await write("ci"), await write("CI")] == [200, 200]
        api.server.older_servers.on_members(MemberEvent(kind="join", members=[CONSUL]))
        assert [await write("cd"), await write("cd"), await write("CD")] == [
            200,
            200,
            400,
        ]
        api.server.stop()

    run(main)


@pytest.mark.parametrize("check_node", ["n1", "missing"])
def test_a_transaction_has_the_same_response_while_consul_is_a_member(check_node):
    node = {"Node": "n1", "Address": "127.0.0.2"}
    body = [
        {"Node": {"Verb": "cas", "Node": node}},
        {"KV": {"Verb": "set", "Key": "a"}},
        {"Check": {"Verb": "cas", "Check": {"Node": check_node, "Name": "c"}}},
        {"Node": {"Verb": "get", "Node": node}},
    ]

    async def response(*members):
        api = Api(acl=False)
        api.server.older_servers.on_members(
            MemberEvent(kind="join", members=[*members])
        )
        found = await api.request("PUT", "txn", body), api.state.usage()
        api.server.stop()
        return found

    alone = run(response)
    assert alone[0][0] == (200 if check_node == "n1" else 409)
    assert run(lambda: response(CONSUL)) == alone


@pytest.mark.parametrize(("inner", "status"), [("Set", 200), ("Add", 400)])
@pytest.mark.parametrize("has_consul", [True, False])
def test_nested_splitters_cannot_have_headers_that_crash_consul(
    inner, status, has_consul
):
    """Without a Consul server, they are stored, and the rollback check names them."""

    def splitter(name, service, action):
        headers = {action: {"a": "b"}}
        split = {"Weight": 100, "Service": service, "ResponseHeaders": headers}
        return {"Kind": "service-splitter", "Name": name, "Splits": [split]}

    async def main():
        api = Api(acl=False)
        members = [CONSUL] * has_consul
        api.server.older_servers.on_members(MemberEvent(kind="join", members=members))
        shared = {"Kind": "proxy-defaults", "Config": {"protocol": "http"}}
        entries = shared, splitter("db", "web", "Set"), splitter("web", "", inner)
        statuses = [(await api.request("PUT", "config", one))[0] for one in entries]
        api.server.stop()
        return statuses, any(unacceptable_records(api.state, "dc1"))

    expected = [200, 200, status if has_consul else 200]
    assert run(main) == (expected, status == 400 and not has_consul)
