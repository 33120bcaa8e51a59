"""Every key and flag of the ``rollout`` and ``register`` blocks, in both tools."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest
from envconsul_process import put
from rollouts.hosts import PREFIX, app, until_statuses
from running_agent import free_port
from template_process import Process, until

BIN = Path(sys.executable).parent


def as_flags(port):
    address = f"127.0.0.1:{port}"
    return [
        "-cache=cache",
        f"-rollout-lock={PREFIX}",
        "-rollout-host=first",
        "-rollout-limit=3",
        "-rollout-canary=1h",
        "-rollout-steps=1,50%",
        "-rollout-bake=1m",
        "-rollout-promote=manual",
        "-rollout-templates=false",
        "-rollout-probe-command=touch probed",
        "-rollout-probe-interval=1s",
        f"-rollout-probe-prometheus=http://{address}",
        "-rollout-probe-query=errors",
        "-rollout-probe-ca-file=",
        "-rollout-probe-token-file=",
        "-rollout-probe-max=0.5",
        "-rollout-healthy-check-interval=1h",
        "-rollout-max-delay=1s",
        "-rollout-on-halted-start=start",
        "-rollout-healthy-command=touch healthy",
        f"-rollout-healthy-http=http://{address}/",
        f"-rollout-healthy-tcp={address}",
        "-rollout-healthy-service=web",
        "-rollout-healthy-check=service:web-a",
        "-rollout-healthy-stable=2s",
        "-rollout-healthy-timeout=50s",
        "-register-name=web",
        "-register-id=web-a",
        "-register-address=127.0.0.1",
        f"-register-port={port}",
        "-register-tags=v1",
        "-register-drain=0s",
        "-register-interval=1s",
        "-register-ttl=20s",
        "-register-check-command=touch ready",
        f"-register-check-http=http://{address}/",
        f"-register-check-tcp={address}",
    ]


def as_keys(port):
    probes = {"http": f"http://127.0.0.1:{port}/", "tcp": f"127.0.0.1:{port}"}
    healthy = {"service": "web", "check": "service:web-a", "command": "touch healthy"}
    healthy |= {"check_interval": "1h"}
    return {
        "cache": "cache",
        "rollout": {
            "lock": PREFIX,
            "host": "first",
            "limit": 3,
            "canary": "1h",
            "steps": [1, "50%"],
            "bake": "1m",
            "promote": "manual",
            "templates": False,
            "probe": {
                "command": "touch probed",
                "interval": "1s",
                "prometheus": probes["http"],
                "query": "errors",
                "ca_file": "",
                "token_file": "",
                "max": 0.5,
            },
            "max_delay": "1s",
            "on_halted_start": "start",
            "healthy": {"stable": "2s", "timeout": "50s", **healthy, **probes},
        },
        "register": {
            "name": "web",
            "id": "web-a",
            "address": "127.0.0.1",
            "port": port,
            "tags": ["v1"],
            "meta": {},
            "drain": "0s",
            "interval": "1s",
            "ttl": "20s",
            "check": {"command": "touch ready", **probes},
        },
    }


@pytest.mark.parametrize("tool", ["envconsul", "pyconsul-template"])
@pytest.mark.parametrize("has_flags", [True, False], ids=["flags", "keys"])
def test_every_option_takes_effect(tmp_path, agent, tool, has_flags):
    port = free_port()
    put(agent, app__MODE="one")
    # The first version has failed elsewhere.
    version = agent.get("/v1/kv/app/MODE")[0]["ModifyIndex"]
    halted = {"Limit": 1, "Number": 1, "Version": version, "Halt": "failed"}
    agent.put(f"/v1/kv/{PREFIX}/.lock?flags=16210313421097356768", halted)
    settings = {} if has_flags else as_keys(port)
    if tool == "envconsul":
        settings |= {"prefix": {"path": "app"}, "exec": {"command": app(port)}}
    else:
        settings["template"] = {"contents": '{{ key "app/MODE" }}', "destination": "f"}
        settings["exec"] = {"command": app(port, "f")}
    (tmp_path / "c.json").write_text(json.dumps(settings))
    argv = (BIN / tool, "-config=c.json", *(as_flags(port) if has_flags else ()))
    environ = {"CONSUL_HTTP_ADDR": f"127.0.0.1:{agent.ports['http']}"}
    process = Process(tmp_path, argv, environ)
    try:
        process.said("has failed; starting with it anyway")
        (entry,) = agent.eventually("/v1/health/service/web?passing", bool)
        fields = [entry["Service"][name] for name in ("ID", "Address", "Port", "Tags")]
        assert fields == ["web-a", "127.0.0.1", port, ["v1"]]
        assert (tmp_path / "ready").exists()
        until_statuses(agent, "current")
        put(agent, app__MODE="two")
        state, hosts = until_statuses(agent, "canary")
        (slot,) = state["Slots"].values()
        assert (list(hosts), state["Limit"]) == (["first"], 3)
        assert slot["ReservedS"] == 57 + 3600 + 10  # With the wait for the check.
        until("the probe", (tmp_path / "healthy").exists)
        assert (tmp_path / "cache").exists()
        process.said("the query returned no instant vector or scalar")
        assert (tmp_path / "probed").exists()
        assert (
            json.loads(agent.get(f"/v1/kv/{PREFIX}/.ledger?raw"))["Trial"]["Steps"] == 2
        )
    finally:
        process.end()
