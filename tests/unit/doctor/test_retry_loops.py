"""Every retry loop of a long-running program reports to ``lib/operations``."""

import ast
import re
from pathlib import Path

import pytest
from syntax_trees import statements

SERVER = Path(__file__).parents[3] / "server" / "pyconsul"
OTHER_PROGRAMS = {"cli", "testing"}
"""Their loops wait for one result, and their caller gets the last error."""
REPORTS = {"failed", "attempt", "retry", "report_round"}
DELAYS = {"Backoff", "backoff_delay", "default_backoff", "next_delay", "retry_delay_s"}
WAITS = {"sleep", "wait_for_event", "wait"}
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
_INPUT = "It reads one connection; an error is about one message or an idle period."
_HELPER = "It only computes a delay for a loop that reports."
_REQUEST = "It retries within one request, whose caller gets the error."
_RECOVERY = "It ends with the election, and Raft reports an unreachable peer."
_ROUND = "It wakes the loop that reports a round of failures."
EXEMPT = {
    "agent/restart/restarter.py:_bridge": "The restart's status has the error.",
    "agent/restart/restarter.py:_hand_over": "The restart fails with the reason.",
    "agent/api/remote_exec.py:call": "It copies the output of one job.",
    "agent/cluster/auto_encrypt.py:verify_settings": _REQUEST,
    "agent/cluster/first_certificate.py:_request": _ROUND,
    "agent/cluster/first_certificate.py:_try": _ROUND,
    "agent/cluster/older_recovery.py:ask": _RECOVERY,
    "agent/cluster/older_recovery.py:match_peers": _RECOVERY,
    "agent/cluster/pools.py:retry_delay_s": _HELPER,
    "agent/dataplane/tokens.py:_call_as_group": _REQUEST,
    "agent/local/anti_entropy.py:_next_full": _HELPER,
    "backup/daemon.py:_release": "It only speeds up the expiry of a lost lock.",
    "endpoints/authmethod/aws.py:_send": _REQUEST,
    "backup/status.py:failed": _HELPER,
    "calls/query_cache.py:_wait": _REQUEST,
    "calls/watch.py:default_backoff": _HELPER,
    "dns/server.py:_tcp_session": _INPUT,
    "endpoints/peering/exchange.py:exchange_secret": _REQUEST,
    "endpoints/peering/peer.py:_keep_dialing": "It reports through PeerStatus.",
    "external/ping.py:run": "It resends within one probe, whose check reports it.",
    "http/wire/tls_listener.py:_first_byte": _INPUT,
    "net/gossip/packet_links.py:_pump": _INPUT,
    "net/raft/connections.py:reset": "Autopilot reports an unreachable Raft peer.",
    "net/raft/transport.py:_serve": _INPUT,
    "net/rpc/streaming/grpc_client.py:run": _INPUT,
    "net/rpc/streaming/subscription.py:end": _REQUEST,
    "proxy/tunnel.py:handshake": _INPUT,
}


def name_of(node):
    """Return the name of the function or method that a node calls, or ``""``."""
    if not isinstance(node, ast.Call):
        return ""
    return getattr(node.func, "attr", None) or getattr(node.func, "id", "")


def called(node):
    return set(map(name_of, ast.walk(node)))


def survives_errors(loop):
    return "suppress" in called(loop) or any(
        isinstance(node, ast.ExceptHandler)
        and not isinstance(node.body[-1], ast.Raise | ast.Return | ast.Break)
        for node in ast.walk(loop)
    )


def retries(function):
    """Return whether a function repeats something after an error."""
    for node in ast.walk(function):
        if name_of(node) in DELAYS and function.name != "__init__":
            return True
        if name_of(node) == "Watch":
            if any(keyword.arg == "on_error" for keyword in node.keywords):
                return True
        elif isinstance(node, ast.While | ast.For | ast.AsyncFor):
            awaits = any(isinstance(each, ast.Await) for each in ast.walk(node))
            repeats = called(node) & WAITS or (isinstance(node, ast.While) and awaits)
            if repeats and survives_errors(node):
                return True
    return False


def reports(function, siblings, depth=1):
    """Return whether a function, or one that it uses in its file, reports failures."""
    for node in ast.walk(function):
        if isinstance(node, ast.keyword) and node.arg == "operation":
            return True
        if isinstance(node, ast.Call) and getattr(node.func, "attr", "") in REPORTS:
            return True
    used = {getattr(node, "attr", "") for node in ast.walk(function)} | called(function)
    return depth > 0 and any(
        reports(other, siblings, depth - 1) for other in siblings if other.name in used
    )


def silent_loops(source):
    if not re.search("ackoff|_delay|on_error", source) and not (
        re.search("except |suppress", source) and re.search("sleep|wait", source)
    ):
        return []
    functions = [n for n in statements(ast.parse(source)) if isinstance(n, FUNCTIONS)]
    has_registry = re.search(r"\.operations\b|class Registry", source)
    return [
        function.name
        for function in functions
        if retries(function) and not (has_registry and reports(function, functions))
    ]


def test_every_retry_loop_reports_its_failures():
    silent = {
        f"{path.relative_to(SERVER)}:{name}"
        for path in SERVER.rglob("*.py")
        if path.relative_to(SERVER).parts[0] not in OTHER_PROGRAMS
        for name in silent_loops(path.read_text())
    }
    assert sorted(silent - EXEMPT.keys()) == [], "report each attempt to an Operation"
    assert sorted(EXEMPT.keys() - silent) == [], "remove these from EXEMPT"


LOOP = """
from pyconsul.lib.operations import Operation

async def run():
    {}:
        try:
            await work()
        except OSError as error:
            {}
        await asyncio.sleep(1)
"""


@pytest.mark.parametrize("head", ["while True", "for _ in count()"])
def test_a_loop_that_only_logs_is_found(head):
    assert silent_loops(LOOP.format(head, "log.warning(error)")) == ["run"]
    assert silent_loops(LOOP.format(head, "operation.failed(error)")) == []
    assert silent_loops(LOOP.format(head, "raise")) == []


@pytest.mark.parametrize(
    "body",
    ["Watch(caller, name, args, on_error=print)", "later(backoff.next_delay(), run)"],
)
def test_a_silent_watch_or_timer_is_found(body):
    assert silent_loops(f"def run(): {body}") == ["run"]
