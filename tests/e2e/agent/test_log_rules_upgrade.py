"""Logs of commit ``de10d50`` open with the state that it served."""

from __future__ import annotations

import http.client
import json
import signal
from pathlib import Path

import polling
import pytest
from stored_archives import extract

ARCHIVES = Path(__file__).parents[2] / "data" / "upgrade"
FAST = "-hcl=performance { raft_multiplier = 1 }"


@pytest.fixture
def open_archive(tmp_path, agents):
    def start(name, *extra_files):
        data = tmp_path / "old"
        extract(ARCHIVES / f"de10d50-{name}.tar.gz", data)
        for extra in extra_files:
            (data / extra).touch()
        return agents("-server", "-bootstrap", f"-data-dir={data}", FAST, node="a")

    return start


def ids(agent, node):
    return sorted(agent.get(f"/v1/catalog/node/{node}")["Services"])


def wait_for_log(agent, text):
    polling.until(lambda: text in agent.output(), lambda: agent.output(), 30)


def save_snapshot(agent):
    connection = http.client.HTTPConnection("127.0.0.1", agent.ports["http"])
    try:
        connection.request("GET", "/v1/snapshot")
        return connection.getresponse().read()
    finally:
        connection.close()


def test_rejected_entries_stay_rejected_on_old_and_new_servers(
    open_archive, agents, tmp_path
):
    """The log has a rejected splitter and resolver, which rules 2 would accept."""
    old = open_archive("rejected-entries")
    wait_for_log(old, "all servers now use newer log rules: version=2")
    old.put(
        "/v1/config", {"Kind": "service-defaults", "Name": "PAY", "Protocol": "grpc"}
    )
    join = f"-retry-join=127.0.0.1:{old.ports['serf_lan']}"
    new = agents("-server", f"-data-dir={tmp_path / 'new'}", join, FAST, node="b")
    # Until the new server has applied the log, it forwards even stale reads.
    rules = tmp_path / "new/raft/log-rules"
    polling.until(lambda: rules.read_text() == "1\n", rules.read_text, 30)

    path = "/v1/config/service-defaults?stale"
    defaults = old.get(path)
    assert [one["Name"] for one in defaults if one["Name"].lower() == "pay"] == ["PAY"]
    new.eventually(path, lambda found: found == defaults)
    for server in (old, new):
        assert server.get("/v1/config/service-splitter?stale") == []
        assert server.get("/v1/config/service-resolver?stale") == []


def test_ids_that_differ_by_case_are_kept_until_one_is_removed(open_archive):
    """Node ext had Shop-A renamed to shop-a, and node two has Shop-B and shop-b."""
    server = open_archive("ids-by-case")
    wait_for_log(server, 'service "Shop-B" and "shop-b" on node "two"')
    assert ids(server, "ext") == ["shop-a"]
    assert ids(server, "two") == ["Shop-B", "shop-b"]

    server.put("/v1/catalog/deregister", {"Node": "two", "ServiceID": "Shop-B"})
    server.stop(signal.SIGKILL)
    server.start()
    wait_for_log(server, "all servers now use newer log rules: version=2")
    assert (ids(server, "ext"), ids(server, "two")) == (["shop-a"], ["shop-b"])


def test_a_log_that_9a3411b_last_replayed_keeps_the_state_that_it_served(open_archive):
    server = open_archive("ids-by-case", "agent.lock")
    assert (ids(server, "ext"), ids(server, "two")) == ([], ["shop-b"])


def test_records_dropped_by_a_restore_can_be_written_again(
    open_archive, agents, tmp_path
):
    old = open_archive("ids-by-case")
    for name in ("Twin", "twin"):
        entry = {"Kind": "service-resolver", "Name": name, "ConnectTimeout": "3s"}
        old.put("/v1/config", entry)
        check = {
            "CheckID": name,
            "Definition": {"TCP": "127.0.0.1:1", "Interval": "9s"},
        }
        old.put(
            "/v1/catalog/register",
            {"Node": "ext", "Address": "127.0.0.9", "Check": check},
        )
    data = tmp_path / "new"
    new = agents("-server", "-bootstrap", f"-data-dir={data}", FAST, node="b")
    new.put("/v1/snapshot", save_snapshot(old))
    wait_for_log(new, 'service-resolver "Twin" and "twin", which differ only by case')
    wait_for_log(new, 'dropped "Shop-B"; saving a copy in')
    assert ids(new, "two") == ["shop-b"]

    # The copies are written after the warnings.
    expected = new.output().count("saving a copy in")

    def copies():
        return list(data.glob("dropped/*.json"))

    polling.until(lambda: len(copies()) >= expected, copies, 30)
    for path in copies():
        text = path.read_text().replace("Shop-B", "saved").replace("Twin", "saved")
        is_entry = "Kind" in json.loads(text)
        new.put("/v1/config" if is_entry else "/v1/catalog/register", text.encode())
    assert ids(new, "two") == ["saved", "shop-b"]
    assert new.get("/v1/config/service-resolver/saved")["ConnectTimeout"] == "3s"
    assert new.get("/v1/health/node/ext")[0]["Definition"]["Interval"] == "9s"


def test_an_agent_rejects_ids_that_the_catalog_would_merge(agent):
    path = "/v1/agent/service/register"
    ttl = {"CheckID": "Up", "TTL": "1h"}
    agent.put(path, {"ID": "Cache", "Name": "redis", "Check": ttl})
    lower = ttl | {"CheckID": "up"}
    for where, body, existing in (
        (path, {"ID": "cache", "Name": "varnish"}, "Cache"),
        (path, {"Name": "Consul"}, "consul"),
        (path, {"Name": "web", "Check": lower}, "Up"),
        (path, {"Name": "web", "Checks": [ttl | {"CheckID": c} for c in "xX"]}, "x"),
        ("/v1/agent/check/register", {"Name": "UP", "TTL": "1h"}, "Up"),
        ("/v1/agent/check/register", {"Name": "SerfHealth", "TTL": "1h"}, "serfHealth"),
    ):
        status, text = agent.request("PUT", where, body)
        assert status == 400
        assert f'the existing ID "{existing}" only by case' in text
    assert list(agent.get("/v1/agent/services")) == ["Cache"]

    body = {"ID": "Cache", "Name": "redis", "Check": lower}
    agent.put(f"{path}?replace-existing-checks", body)
    agent.put("/v1/agent/service/deregister/Cache")
    agent.put(path, {"ID": "cache", "Name": "varnish"})
    agent.eventually("/v1/catalog/services", lambda found: "varnish" in found)
