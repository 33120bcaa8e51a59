"""Every cache of the agent is bounded in bytes.

The test searches the source for tables that look like caches. A new one must use
``pyconsul_support/bounded.py`` or ``calls/cache.py``, or be listed here with what
bounds it.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from syntax_trees import statements

ROOT = Path(__file__).parents[3]
SERVER = ROOT / "server/pyconsul"
SHARED = ROOT / "client", ROOT / "support", ROOT / "tools/toolkit"

BOUNDED_OTHERWISE = """
# The code fixes the keys: types, routes, settings or constants.
acl/authorizer.py _unnamed
agent/metrics/host_gauges.py _earlier_times
entry_kinds/base.py definitions
filter/config_entries.py config_entry_schema
net/consul_store/checksums.py _algorithm
net/rpc/streaming/subscribe.py _logged_rejections
types/field_table.py fields_of
types/gomsgpack.py _readers
types/wire_fields.py wire_fields
pyconsul_support/formats/sockaddr_attributes.py rfc_networks
pyconsul_client/arguments.py warn_once
pyconsul_support/outbound.py _warn_once
pyconsul_client/queries.py _decoder
pyconsul_client/transport.py _contexts
pyconsul_toolkit/agent_link.py _logged_at
pyconsul_toolkit/rollout/driver.py _jobs

# A limit caps the number of failing operations, and their errors are shortened.
lib/operations/__init__.py _failed

# The running processes of a child give the keys, and each scan drops the others.
pyconsul_support/platform/watchdog.py _decisions

# A test's own connections give the keys, and closed ones are dropped.
testing/network.py _open

# The operator's configuration or the cluster's servers and datacenters give the keys.
agent/cert_expiry.py _read _warned_at
agent/checks/http_proxy.py _proxy_tls
agent/cluster/areas.py _logged
agent/mesh/leaf_certs.py _roots
agent/metrics/telemetry.py _logged
config/redaction.py _declared
mesh/certificates.py _issuer_key
pyconsul_client/blocking/overflow.py _indexes
pyconsul_support/outbound.py _lasting_file
pyconsul_support/platform/mounts.py _is_temporary
pyconsul_support/system/file_watcher.py _known
pyconsul_support/system/secret_sources.py _memory_file
pyconsul_toolkit/logins.py _active
pyconsul_toolkit/vault/credentials.py _removed_files

# Both the number of entries and the size of each entry are limited.
agent/xds/streams.py _logged
calls/repeats.py _hashes
pyconsul_toolkit/rollout/host/recovery.py _attempts
net/gateway_dialer.py _failed_at
calls/views/registry.py _retry_at _seen
gossip/probe.py tcp_only
http/bodies/json_stream.py _pieces
mesh/envoy/delta.py _unacknowledged
net/gossip/rejections.py _times
net/raft/pump.py _callers
serf/events.py _by_slot
serf/members.py _recent
state/memdb/journal.py _marks
timeline/change_log.py _named
timeline/history.py _keys _runs since
pyconsul_client/http/asyncio_connection.py _names
pyconsul_support/http2/messages.py _cached_pseudo_headers

# The owner counts the bytes against its own limit.
calls/acl_cache.py _cache
calls/views/view.py _selections
pyconsul_support/bounded.py cached
net/rpc/reply_decoder.py _newer
pyconsul_support/formats/goregex.py _cache

# The table lives only as long as one request, stream or computation.
endpoints/advice/cluster_names.py _sorted targets
state/tables/overrides.py _effects _of_any_id _sets
state/affected_instances.py _names chosen
state/tables/catalog_scans.py _saved_nodes
endpoints/central_config.py _resolved
http/wire/request_parser.py _headers
mesh/entries.py seen
mesh/envoy/delta.py _subscribed
mesh/protocols.py _redirects _service_protocols _splitters _target_protocols
net/rpc/streaming/subscribe.py _feeds
serf/keys.py _primary_keys
state/memdb/journal.py cells
state/rules/chains_v1.py _seen
state/rules/chains_v2.py _splitters _valid_targets
state/rules/consul/chains.py _resolved _splitters
state/rules/consul/entries.py _chains
state/snapshot.py _identity
state/snapshot_archive.py _digests
state/tables/chain_validation.py _known

# These are not caches, but data or work that waits to be done.
advice/hits.py caches counted
advice/uses.py names
endpoints/virtual_ip_allocator.py _proposed
lib/tasks.py _tasks
state/tables/catalog.py nodes
pyconsul_toolkit/signalling/process_group.py _stopping

# Programs fill these from the responses of the agent or Vault server that they trust.
pyconsul_client/advice.py _causes
pyconsul_toolkit/watches/change_filter.py _seen_ids
"""
"""Each line has a file and the names of its tables that need no byte limit."""

_FUNCTOOLS = re.compile(r"(functools\.)?(lru_)?cache\b")
_PLAIN_TABLE = re.compile(r"\{\}|(collections\.)?(dict|set|defaultdict|OrderedDict)\b")
_WORTH_PARSING = re.compile(r"cache|= (\{\}|[\w.]*(dict|set))", re.IGNORECASE)
_CACHE_NAME = re.compile(r"cache|memo(?!ry)", re.IGNORECASE)


def suspects(source: str) -> Iterator[str]:
    """Yield the names of the functions and tables that look like unbounded caches."""
    if not _WORTH_PARSING.search(source):
        return
    tree = ast.parse(source)
    for node in statements(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            if any(
                _FUNCTOOLS.match(ast.unparse(item)) for item in node.decorator_list
            ) and not takes_only_types(node):
                yield node.name
        elif isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(
            node.value, ast.Call | ast.Dict
        ):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            if not (isinstance(target, ast.Attribute) or node in tree.body):
                continue
            name, value = ast.unparse(target), ast.unparse(node.value)
            if _FUNCTOOLS.match(value) or (
                _PLAIN_TABLE.match(value) and is_cache(name, source)
            ):
                yield name.removeprefix("self.")


def takes_only_types(function: ast.FunctionDef | ast.AsyncFunctionDef) -> bool:
    """Return whether the code, and not a client, chooses all of the arguments."""
    return all(
        argument.annotation and re.match(r"type\b", ast.unparse(argument.annotation))
        for argument in ast.walk(function.args)
        if isinstance(argument, ast.arg)
    )


def is_cache(name: str, source: str) -> bool:
    """Return whether a table has a cache's name, evicts by count, or only grows."""

    def has(pattern: str) -> bool:
        # A pattern that starts with a literal is searched much faster.
        table = rf"{re.escape(name)}(?<![\w.]{re.escape(name)})"
        return bool(re.search(pattern.replace("TABLE", table), source))

    if _CACHE_NAME.search(name):
        return True
    if f"len({name})" in source and has(
        r"len\(TABLE\).*:\n\s+(TABLE\.(clear|pop)|del TABLE\[)"
    ):
        return True
    if has(r"del TABLE\[|TABLE\.(pop|popitem|clear|discard|remove)\("):
        return False
    # A lookup is followed by a store within a few lines.
    return has(r"(TABLE\.get\(| in TABLE\b)(.*\n){1,8}.*TABLE(\[.*\] = |\.add\()")


def test_every_cache_is_bounded_in_bytes():
    rows = [line.split() for line in BOUNDED_OTHERWISE.splitlines() if ".py " in line]
    listed = {(file, name) for file, *names in rows for name in names}
    files = {path.relative_to(SERVER): path for path in SERVER.rglob("*.py")}
    files |= {
        path.relative_to(top): path for top in SHARED for path in top.rglob("*.py")
    }
    found = {
        (file.as_posix(), name)
        for file, path in files.items()
        if file.parts[0] != "cli"  # A command exits.
        for name in suspects(path.read_text("utf-8"))
    }
    assert not found - listed, f"use bounded.py for {sorted(found - listed)}"


@pytest.mark.parametrize(
    "source",
    [
        "@lru_cache(maxsize=8)\ndef table(text): ...",
        "@functools.cache\ndef table(text): ...",
        "table = lru_cache(8)(parse)",
        "table = {}\ndef f(k):\n if k not in table:\n  table[k] = parse(k)",
        "self.table = {}\nif len(self.table) > 9:\n self.table.clear()",
    ],
)
def test_the_search_finds_the_usual_forms_of_a_cache(source):
    assert list(suspects(source)) == ["table"]
