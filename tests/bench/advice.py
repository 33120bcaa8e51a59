"""Measure least-privilege advice: its quality, its memory and its cost per request.

    make bench-advice [ARGS='quality memory cost']

The workloads of the quality table are synthetic. The last two and the seeds were not
used while the algorithm was tuned. For the cost table, a server with advice and one
without it share a core and are loaded at the same time. Two identical processes can
differ by 3 %, so each row is the median of 16 pairs of servers. That table needs wrk.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import sys
import tempfile
import tracemalloc
from pathlib import Path

from acl import ROOT, SETTINGS, TOKEN, limited_token, seed
from advice_workloads import WORKLOADS, Score, score
from harness import Agent, agent, wrk_together
from run import PUT, put_keys, register, say

from pyconsul.advice.recorder import Recorder
from pyconsul.advice.store import UseStore
from pyconsul.advice.uses import DAY_S, Subject
from pyconsul.lib.timeslice import run_to_end

SEEDS = (8001, 8002, 8003)
PAIRS, ROUNDS = 16, 2
KEYS = 10_000
UNCACHED = """
local n = os.time() * 100000  -- No run may repeat a URL of an earlier run.
request = function()
  n = n + 1
  return wrk.format("GET", string.format("/v1/kv/put/k%%d?n=%%.0f", n %% %d, n))
end
"""
# The second request for a URL adds its response to the cache. Each URL is sent exactly
# twice, so the mix of requests does not depend on how fast an earlier run was.
REPEATED = """
local sent = os.time() * 100000
request = function()
  sent = sent + 1
  local n = math.floor(sent / 2)
  return wrk.format("GET", string.format("/v1/kv/put/k%%d?twice=%%.0f", n %% %d, n))
end
"""
UNIQUE = """
local n = os.time() * 100000
request = function()
  n = n + 1
  return wrk.format("GET", string.format("%s?n=%%.0f", n))
end
"""
UNIQUE_LIST = (UNIQUE % "/v1/kv/put/k9999").replace("?n=", "?recurse&n=")
SETS = [{"KV": {"Verb": "set", "Key": f"put/{n}", "Value": "dg=="}} for n in range(8)]
TRANSACTION = f"wrk.method = 'PUT'\nwrk.body = '{json.dumps(SETS)}'"
RENEW = """
request = function() return wrk.format("PUT", "/v1/session/renew/" .. session) end
"""
RULES = 'service "one" { policy = "write" } session_prefix "" { policy = "write" }'
REQUESTS = (
    ("KV GET, cache hit", "/v1/kv/a", ""),
    ("health, cache hit", "/v1/health/service/web", ""),
    ("KV GET, 10,000 names, never cached", "/", UNCACHED % KEYS),
    ("KV GET, 10,000 names, filling the cache", "/", REPEATED % KEYS),
    ("durable PUT, 64 connections", "/", PUT),
    ("transaction, 8 keys", "/v1/txn", TRANSACTION),
    ("session renewal", "/", RENEW),
    ("TTL check update", "/v1/agent/check/pass/service:one", 'wrk.method = "PUT"'),
    ("health, 1 instance, never cached", "/", UNIQUE % "/v1/health/service/one"),
    ("catalog, 1 instance, never cached", "/", UNIQUE % "/v1/catalog/service/one"),
    ("KV list, 1 key, never cached", "/", UNIQUE_LIST),
    ("list of 1,000 services, never cached", "/", UNIQUE % "/v1/catalog/services"),
    ("config entry, never cached", "/", UNIQUE % "/v1/config/service-defaults/one"),
    ("the agent's services", "/v1/agent/services", ""),
)
WITHOUT_ACLS = (
    ("KV GET, never cached, ACLs off", "/", UNCACHED % KEYS),
    ("durable PUT, ACLs off", "/", PUT),
)


def quality() -> None:
    """Print precision and recall for each workload and watch time."""
    say("| workload | days | precision | recall | rules | tokens refused | strict |")
    say("|---|---|---|---|---|---|---|")
    for name, workload in WORKLOADS.items():
        for days in (14, 28):
            scores = [score(workload, one, days) for one in SEEDS]
            mean = Score(*map(statistics.fmean, zip(*scores, strict=True)))
            say(
                f"| {name} | {days} | {mean.precision:.3f} | {mean.recall:.3f} | "
                f"{mean.rules:.0f} | {mean.refused:.0%} | {mean.strict_precision:.3f} |"
            )


def memory() -> None:
    """Print the memory of 100,000 names that were each used on two distant days."""
    say("\n| 100,000 names | goal | memory |\n|---|---|---|")
    for tokens in (250, 10_000):
        tracemalloc.start()
        store, now = UseStore(10**6), [20_000 * DAY_S]
        recorder = Recorder(
            store,
            lambda secret, store=store: store.subject(secret, Subject(secret, secret)),
            clock=lambda now=now: now[0],
        )
        for _ in range(2):
            for number in range(100_000):
                name = f"apps/team-{number % tokens}/settings/{number}"
                needs = [("key:read", name)]
                recorder.record(f"{number % tokens:036}", needs, count=1000)
            now[0] += 60 * DAY_S
            run_to_end(recorder.flush())
        size, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        say(f"| of {tokens:,} tokens | <= 25 MiB | {size / 2**20:.1f} MiB |")


def cost() -> None:
    """Print the request rate with advice on, relative to advice off."""
    # Two identical processes can differ by 3 %, so several pairs are measured.
    pairs = [measure_pair(n, True) | measure_pair(n, False) for n in range(PAIRS)]
    say("\n| request | goal | relative rate | range of the pairs |\n|---|---|---|---|")
    for name in pairs[0]:
        shares = sorted(pair[name] for pair in pairs)
        spread = f"{shares[0]:.2f} to {shares[-1]:.2f}"
        say(f"| {name} | >= 0.95 | {statistics.median(shares):.3f} | {spread} |")


def prepare(run: Agent, has_acls: bool) -> str:
    """Create what the requests need, and return wrk code for the token and session."""
    for number in range(1000):
        register(run, f"n{number % 100}", "10.0.0.1", f"service-{number}", number)
    service = {"Name": "one", "Check": {"TTL": "1h", "Status": "passing"}}
    run.http("PUT", "/v1/agent/service/register", service)
    run.http("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "one"})
    session = json.loads(run.http("PUT", "/v1/session/create", {"TTL": "1h"}))["ID"]
    token = TOKEN % limited_token(run, RULES) if has_acls else ""
    return f'{token}\nsession = "{session}"\n'


def measure_pair(number: int, has_acls: bool) -> dict[str, float]:
    """Start a server with advice and one without, and return their relative rates.

    The servers share one core and are loaded at the same time, so changes of the
    machine's speed affect both equally.
    """
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        agents = {}
        for is_on in (False, True) if number % 2 else (True, False):
            path = folder / f"{is_on}.json"
            acl = (SETTINGS["acl"] if has_acls else {}) | {"advice": {"enabled": is_on}}
            path.write_text(json.dumps({"acl": acl}))
            started = agent(f"-config-file={path}", data_dir=str(folder / str(is_on)))
            run = stack.enter_context(started)
            seed(run)
            put_keys(run.http, [f"put/k{number}" for number in range(KEYS)])
            agents[is_on] = run, prepare(run, has_acls)

        def share(path: str, script: str) -> float:
            loads = [
                (f"http://127.0.0.1:{run.http_port}{path}", f"{script}\n{setup}")
                for run, setup in agents.values()
            ]
            rates = dict(zip(agents, wrk_together(*loads), strict=True))
            return rates[True] / rates[False]

        shares = {
            name: statistics.fmean(share(path, script) for _ in range(ROUNDS))
            for name, path, script in (REQUESTS if has_acls else WITHOUT_ACLS)
        }
        rows = json.loads(agents[True][0].http("GET", f"/v1/acl/advice?token={ROOT}"))
        assert max(row["Uses"] for row in rows) > KEYS, "the requests were not recorded"
        return shares


if __name__ == "__main__":
    for part in sys.argv[1:] or ("quality", "memory", "cost"):
        {"quality": quality, "memory": memory, "cost": cost}[part]()
