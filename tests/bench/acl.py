"""What access control costs: the same requests with ACLs on and off, in turns.

make bench-acl

The default is ``deny``, and the token has 20 policies of 50 rules each. Wants wrk.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

from harness import Agent, agent, wait_for, wrk
from run import PUT, ROUNDS, register, say

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
SETTINGS = {
    "acl": {
        "enabled": True,
        "default_policy": "deny",
        "tokens": {"initial_management": ROOT, "default": ROOT},
    }
}
CLIENT = {"acl": {"enabled": True, "default_policy": "deny"}}
TOKENS = 30
TOKEN = """
wrk.headers["X-Consul-Token"] = "%s"
"""


def limited_token(run: Agent, more_rules: str = "") -> str:
    """Make 20 policies of 50 rules, and a token with all of them."""
    names = [f"p{number}" for number in range(20)]
    for name in names:
        rules = [f'key_prefix "{name}/{i}/" {{ policy = "write" }}' for i in range(48)]
        rules += ['key_prefix "put/" { policy = "write" }']
        rules += ['service_prefix "" { policy = "read" }']
        if name == "p0":
            rules += ['node_prefix "" { policy = "read" } key "a" { policy = "read" }']
            rules.append(more_rules)
        run.http("PUT", "/v1/acl/policy", {"Name": name, "Rules": "\n".join(rules)})
    links = [{"Name": name} for name in names]
    made = json.loads(run.http("PUT", "/v1/acl/token", {"Policies": links}))
    return made["SecretID"]


def seed(run: Agent) -> None:
    """Write what is asked for."""
    # The default token is refused until the leader has created it.
    wait_for(run.http_port, "/v1/catalog/nodes")
    run.http("PUT", "/v1/kv/a", "v" * 32)
    for number in range(100):
        register(run, f"n{number}", "10.0.0.1", "web", number)


def main() -> int:
    """Print a row a kind of request."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "acl.json").write_text(json.dumps(SETTINGS))
        data = [str(folder / name) for name in ("off", "on")]
        off = stack.enter_context(agent(data_dir=data[0]))
        guarded = agent(f"-config-file={folder / 'acl.json'}", data_dir=data[1])
        on = stack.enter_context(guarded)
        for run in (off, on):
            seed(run)
        header = TOKEN % limited_token(on)
        say("| request | goal | of the rate without | rate |\n|---|---|---|---|")
        for name, goal, path, script in (
            ("KV GET", ">= 0.8", "/v1/kv/a", ""),
            ("health, 100 instances", ">= 0.8", "/v1/health/service/web", ""),
            ("durable PUT, 64", ">= 0.9", "/", PUT),
        ):
            plain: list[float] = []
            judged: list[float] = []
            for _ in range(ROUNDS):
                url = f"http://127.0.0.1:{off.http_port}{path}"
                plain.append(wrk(url, script=script))
                url = f"http://127.0.0.1:{on.http_port}{path}"
                judged.append(wrk(url, script=script + header))
            rate = statistics.median(judged)
            share = rate / statistics.median(plain)
            say(f"| {name} | {goal} | {share:.2f} | {rate:,.0f}/s |")
        data = str(folder / "client")
        config = f"-config-file={folder / 'client.json'}"
        (folder / "client.json").write_text(json.dumps(CLIENT))
        client = stack.enter_context(agent(config, data_dir=data, client_of=on))
        first_requests(on, client)
    return 0


def first_requests(server: Agent, client: Agent) -> None:
    """Print how much longer the first request with a new token takes."""
    say("\n| first request of a token at a client agent | goal | more than the next |")
    say("|---|---|---|")
    many = json.loads(server.http("GET", "/v1/acl/policies"))
    shared = [{"Name": one["Name"]} for one in many if one["Name"][0] == "p"]
    for path in ("/v1/agent/services", "/v1/kv/a"):
        for kind in ("20 policies in use", "a new policy"):
            more: list[float] = []
            for number in range(TOKENS):
                links = shared
                if kind == "a new policy":
                    name = f"new{path.count('k')}-{number}"
                    rules = f'key "a" {{ policy = "read" }} key "{name}" {{}}'
                    rules = rules.replace("{}", '{ policy = "write" }')
                    made = {"Name": name, "Rules": rules}
                    server.http("PUT", "/v1/acl/policy", made)
                    links = [{"Name": name}]
                made = {"Policies": links}
                token = json.loads(server.http("PUT", "/v1/acl/token", made))
                target = f"{path}?token={token['SecretID']}"
                times: list[float] = []
                for _ in range(6):
                    started = time.perf_counter()
                    client.http("GET", target)
                    times.append(time.perf_counter() - started)
                more.append(times[0] - statistics.median(times[1:]))
            took = f"{statistics.median(more) * 1e3:.1f} ms"
            say(f"| `{path}`, {kind} | < 5 ms | {took} |")


if __name__ == "__main__":
    sys.exit(main())
