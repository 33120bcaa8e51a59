"""The agents against which the client library's tests run: pyconsul and Consul."""

import contextlib
import json
import shutil
from functools import partial

import polling
import pytest
from certificates import server_files
from differential.servers import is_consul_1_22
from polling import eventually
from real_consul import NewConsul, RealConsul, needs_consul, needs_new_consul
from running_agent import RunningAgent

ROOT_TOKEN = "0b9a7c3e-5d1f-4e6a-8c2b-7f4d9e1a3b5c"
KINDS = [
    pytest.param(RunningAgent, id="pyconsul"),
    pytest.param(RealConsul, id="consul", marks=needs_consul),
    pytest.param(NewConsul, id="new-consul", marks=needs_new_consul),
]


@contextlib.contextmanager
def default_deny(kind, folder, **settings):
    """Run a dev agent with ACLs and today's default connection limit."""
    tokens = {"master": ROOT_TOKEN, "agent": ROOT_TOKEN}
    settings["acl"] = {"enabled": True, "default_policy": "deny", "tokens": tokens}
    settings["limits"] = {"http_max_conns_per_client": 200}
    if kind is NewConsul and is_consul_1_22():
        settings["disable_kv_key_validation"] = True  # Some tests use unusual keys.
    agent = kind(folder, "-dev", "-log-level=warn", f"-hcl={json.dumps(settings)}")
    try:
        agent.management_token = ROOT_TOKEN
        agent.address = f"127.0.0.1:{agent.ports['http']}"
        wait_until_usable(agent)
        yield agent
    finally:
        agent.stop()


def mutual_tls(folder, port):
    """Write the certificates of the Python guide, and return the agent's settings."""
    [files] = server_files(folder, "dc1")
    names = {"ca_file": "ca.pem", "cert_file": "shop.pem", "key_file": "shop-key.pem"}
    paths = {
        key: str(shutil.copy(getattr(files, key), folder / name))
        for key, name in names.items()
    }
    return paths | {"ports": {"https": port}, "verify_incoming_https": True}


def wait_until_usable(agent):
    eventually(lambda: agent.request("GET", "/v1/acl/tokens")[0] == 200)
    eventually(lambda: agent.get("/v1/health/node/n1"))


def new_token(agent, rules):
    name = f"policy-{len(agent.get('/v1/acl/policies'))}"
    agent.put("/v1/acl/policy", {"Name": name, "Rules": rules})
    return agent.put("/v1/acl/token", {"Policies": [{"Name": name}]})


until = partial(polling.until_async, seconds=90, pause=0.01)
