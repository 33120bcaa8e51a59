"""A lost datacenter holds back only its own keys, also after a restart."""

import json
import signal
import sys
from pathlib import Path

import polling
import pytest
from template_process import starter

ENVCONSUL = {
    "prefix": [{"path": "global@dc1"}, {"path": "site"}],
    "exec": {"command": ["sh", "-c", 'printf "$brand $db" > seen; exec sleep 120']},
    "cache": "cache",
}
TEMPLATE = {
    "template": {
        "contents": '{{ key "global/brand@dc1" }} {{ key "site/db" }}',
        "destination": "seen",
    },
    "cache": "cache",
}
ROLLOUT = {"rollout": {"lock": "rollouts/shop", "healthy": {"stable": "100ms"}}}


@pytest.fixture
def sites(agents):
    far = agents("-dev")
    join = f"-join-wan=127.0.0.1:{far.ports['serf_wan']}"
    hold = '-hcl=performance { rpc_hold_timeout = "200ms" }'
    near = agents("-dev", "-datacenter=dc2", join, hold, node="n2")
    far.put("/v1/kv/global/brand", b"shop")
    far.put("/v1/kv/global/db", b"default")
    near.put("/v1/kv/site/db", b"one")
    near.eventually("/v1/catalog/datacenters", lambda names: len(names) == 2)
    return far, near


@pytest.fixture
def start(tmp_path, sites):
    for begin in starter(tmp_path, sites[1].ports["http"]):

        def with_settings(name, settings, begin=begin):
            (tmp_path / "c.json").write_text(json.dumps(settings))
            program = str(Path(sys.executable).with_name(name))
            return begin("-config=c.json", "-log-level=info", program=(program,))

        yield with_settings


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("envconsul", ENVCONSUL),
        ("envconsul", ENVCONSUL | ROLLOUT),
        ("pyconsul-template", TEMPLATE | ROLLOUT),
    ],
    ids=["cache", "envconsul-rollout", "template-rollout"],
)
def test_local_keys_arrive_without_the_other_datacenter(sites, start, name, settings):
    far, near = sites

    def change(value):
        near.put("/v1/kv/site/db", value.encode())
        tool.wrote("seen", f"shop {value}")
        if "rollout" in settings:
            index = near.get("/v1/kv/site/db")[0]["ModifyIndex"]
            tool.said(f"version {index} is in effect")

    tool = start(name, settings)
    tool.wrote("seen", "shop one")
    polling.until((tool.folder / "cache").exists, tool.text)
    far.stop(signal.SIGKILL)
    change("two")
    for value in ("three", "four"):  # The second start reads a cache from the outage.
        tool.end(signal.SIGINT)
        tool = start(name, settings)
        change(value)
    tool.send(signal.SIGHUP)
    change("five")
    if settings is ENVCONSUL:
        near.request("DELETE", "/v1/kv/site/db")
        tool.wrote("seen", "shop default")


def test_a_start_without_a_cache_gets_the_local_keys(sites, start):
    far, near = sites
    far.stop(signal.SIGKILL)
    tool = start("envconsul", ENVCONSUL | {"start_without_consul": True})
    tool.wrote("seen", " one")
    far.start()
    far.put("/v1/kv/global/brand", b"back")
    far.put(f"/v1/agent/join/127.0.0.1:{near.ports['serf_wan']}?wan=1")
    tool.wrote("seen", "back one")
