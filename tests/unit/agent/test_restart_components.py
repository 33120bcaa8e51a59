"""Each component of a client agent is handed over in a restart, or is safe to lose."""

import asyncio
from unittest.mock import Mock

from certificates import server_files

from pyconsul.agent.components import Components, Shutdown
from pyconsul.agent.restart.messages import Offer, State
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags

HANDED_OVER = {
    "AgentTls AutoEncryptClient": "certificate",
    "AgentTokens": "tokens",
    "CheckTags ExposedChecks FullAgent._runners": "checks",
    "ClientCaller": "servers",
    "ClientDelegate._servers Segments": "members",
    "ConfiguredWatches": "watches",
    "DnsServer": "dns",
    "DrainWatch": "drains",
    "EventLog": "events",
    "FullAgent._inherited_ports": "sidecar_ports",
    "GossipPool": "member",
    "HttpServer": "http",
    "LeafCertCache": "leaves",
    "ListeningSockets": "listeners",
    "LocalState": "tags",
    "ProxySettings": "proxies",
    "RemoteExec": "jobs",
    "Restarter": "restart",
    # The servers refill these caches, or else the restart is refused.
    "QueryCache XdsServer": "leader_caches",
    "Authorization CachingAclResolver ViewReads ViewRegistry": "stale_caches",
}
"""The field of ``Offer`` or ``State`` for each component."""
SAFE_TO_LOSE = {
    "Their own components are listed.": (
        "ClientDelegate FullAgent HttpApp Listeners Pools Process"
    ),
    "They come from the configuration.": (
        "AgentConfig BootstrapEntries CertExpiryMonitor FullAgent._configured_checks "
        "FullAgent._configured_services FullAgent._definitions FullAgent._file_checks "
        "FullAgent._file_services FullAgent.more_stats FullAgent.xds_info HttpOptions "
        "Reloader Routes RunnerFactory WatchedFiles"
    ),
    "Their state is in data_dir.": (
        "DefaultTokenFollower FullAgent.forbidden_checks Persistence RejoinAge "
        "FullAgent._sidecars TokenOrigins"
    ),
    "The pause waits for their work, or the successor repeats it.": (
        "AdviceTasks AntiEntropy AuditLog FreezeWatch Pools._not_joined ProbeLimiter "
        "Recorder Shutdown Tasks"
    ),
    "They only have connections, which are opened again.": (
        "ClientSnapshots RpcPool Subscriber"
    ),
    "They only save work, or serve other datacenters.": "BoundedDict ResponseCache",
    "The guide says that metrics and diagnostics start empty.": (
        "Collectors Diagnostics Operation OperationGroup SelfTest Telemetry"
    ),
    "Only servers fill them.": "Pools._foreign_since Pools._warned",
}
"""The components whose loss no client notices, by the reason."""


def components_of(owner):
    """Name the objects that can have state: by class, or as ``Class.attribute``."""
    for name, value in vars(owner).items():
        if type(value) in (dict, set):
            yield f"{type(owner).__name__}.{name}"
        for one in value if type(value) is list else [value]:
            if type(one).__module__.startswith("pyconsul"):
                yield type(one).__name__


def test_each_component_is_handed_over_or_safe_to_lose(tmp_path):
    """If this fails, decide whether a client could notice that the state is lost."""
    [files] = server_files(tmp_path, "dc1")
    sink = f'type = "file" format = "json" path = "{tmp_path.as_posix()}/audit"'
    flags = ["-bind=127.0.0.1", f"-data-dir={tmp_path}", "-ui"]
    flags += [
        "-hcl=acl { enabled = true advice { enabled = true } }",
        f'-hcl=audit {{ enabled = true sink "a" {{ {sink} }} }}',
        f'-hcl=auto_encrypt {{ tls = true }} ca_file = "{files.ca_file}"',
    ]
    host = HostFacts("box", lambda: ["127.0.0.1"], list)
    config = build(parse_flags(flags, AGENT_FLAGS), host)

    async def main():
        root = Components(config, Mock(), Mock(), Mock(), Shutdown(), program=Mock())
        parts = root.restarter.parts
        owners = root, parts.agent, parts.client, parts.pools, parts.listeners
        found = {name for owner in owners for name in components_of(owner)}
        http = parts.listeners.http
        return {*found, *components_of(http.app), type(http.audit).__name__}

    listed = " ".join([*HANDED_OVER, *SAFE_TO_LOSE.values()]).split()
    assert asyncio.run(main()) - {*listed} == set()
    assert {*HANDED_OVER.values()} <= {
        *Offer.__struct_fields__,
        *State.__struct_fields__,
    }
