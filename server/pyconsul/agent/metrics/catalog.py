"""The declaration of every metric that an agent emits.

To add a metric, add a row here, record it with ``Metrics.gauge``, ``counter`` or
``samples``, and run ``make docs``. A package below ``agent`` records through
``pyconsul_support.meters``, or exposes a number that a collector in ``agent`` reads. A
test fails if the code emits a metric that is not declared.
"""

from __future__ import annotations

from typing import Literal, NamedTuple

Kind = Literal["Gauge", "Counter", "Timer", "Sample"]


class Declared(NamedTuple):
    """A metric's type, its description in Markdown, and its label names."""

    kind: Kind
    text: str
    labels: tuple[str, ...]


def _gauge(text: str, *labels: str) -> Declared:
    return Declared("Gauge", text, labels)


def _counter(text: str, *labels: str) -> Declared:
    return Declared("Counter", text, labels)


def _timer(text: str, *labels: str) -> Declared:
    return Declared("Timer", text, labels)


def _sample(text: str, *labels: str) -> Declared:
    return Declared("Sample", text, labels)


_REQUESTS = {
    "api.http": _timer(
        "Time from the first byte of an HTTP request to the response. Responses from "
        "the HTTP response cache are all counted, but the duration is measured for "
        "only one in 256 of them.",
        "method",
        "path",
    ),
    "http.connections": _gauge("Open HTTP connections."),
    "http.kept_answers": _gauge("Responses in the HTTP response cache."),
    "acl.advice.discarded": _gauge(
        "Permission uses that least-privilege advice did not record because "
        "`acl.advice.max_names` or the limit `advice_pending_names` was reached."
    ),
    "audit.dropped": _gauge(
        "Events that a sink of the [audit log](../how-to/secure/audit-log.md) "
        "has dropped since the "
        "agent started.",
        "sink",
    ),
    "audit.failing": _gauge("1 while an audit sink cannot write, otherwise 0.", "sink"),
    "audit.queued_bytes": _gauge("Size of an audit sink's unwritten events.", "sink"),
    "dns.domain_query": _timer(
        "Duration of a DNS query. If several queries are served from the cache in "
        "one burst, the duration of the whole burst is measured.",
        "node",
    ),
    "dns.ptr_query": _timer("Duration of a reverse DNS query.", "node"),
    "dns.kept_answers": _gauge("Responses in the DNS response cache."),
    "catalog.register": _timer("Duration of a catalog registration."),
    "catalog.deregister": _timer("Duration of a catalog deregistration."),
    "config_entry.apply": _timer("Duration of a config entry write."),
    "config_entry.delete": _timer("Duration of a config entry deletion."),
    "event.fire": _timer("Time to submit a user event."),
    "intention.apply": _timer("Duration of an intention write."),
    "kvs.apply": _timer("Duration of a KV write."),
    "prepared-query.apply": _timer("Duration of a prepared query write."),
    "prepared-query.execute": _timer("Duration of a prepared query execution."),
    "session.apply": _timer("Time to create or destroy a session."),
    "session.renew": _timer("Duration of a session renewal."),
    "txn.apply": _timer("Duration of a transaction that writes."),
    "txn.read": _timer("Duration of a read-only transaction."),
}
_ACLS = {
    "acl.ResolveToken": _timer(
        "Time to resolve a token to its permissions. Cache hits are counted with a "
        "duration of 0, and the quantiles mostly describe the misses. A cached HTTP "
        "or DNS response needs no resolution."
    ),
    "acl.token.cache_hit": _counter("Tokens that were found in the agent's cache."),
    "acl.token.cache_miss": _counter(
        "Tokens that were read from the state store or a server."
    ),
    "acl.apply": _timer("Duration of a call of the legacy RPC method `ACL.Apply`."),
    "acl.login": _timer("Duration of a login."),
    "acl.logout": _timer("Duration of a logout."),
    "acl.token.clone": _timer("Time to clone a token."),
    "acl.token.upsert": _timer("Time to create or update a token."),
    "acl.token.delete": _timer("Time to delete a token."),
    "acl.policy.upsert": _timer("Time to create or update a policy."),
    "acl.policy.delete": _timer("Time to delete a policy."),
    "acl.role.upsert": _timer("Time to create or update a role."),
    "acl.role.delete": _timer("Time to delete a role."),
    "acl.authmethod.upsert": _timer("Time to create or update an auth method."),
    "acl.authmethod.delete": _timer("Time to delete an auth method."),
    "acl.bindingrule.upsert": _timer("Time to create or update a binding rule."),
    "acl.bindingrule.delete": _timer("Time to delete a binding rule."),
}
_CLIENTS = {
    "client.rpc": _counter(
        "RPC calls sent to the servers. On a server, it equals `rpc.local`."
    ),
    "client.rpc.failed": _counter("RPC calls that failed, for any reason."),
    "client.rpc.exceeded": _counter("RPC calls rejected by `limits.rpc_rate`."),
    "client.known_servers": _gauge("Servers to which the agent can send RPC calls."),
    "client.views": _gauge("Open [service views](../how-to/use/streaming.md)."),
    "client.view_bytes": _gauge(
        "Estimated bytes of memory for the agent's streamed copies of service "
        "instances (service views)."
    ),
}
_RPC = {
    "rpc.request": _counter("Calls received on the RPC port."),
    "rpc.request.failed": _counter(
        "Failed calls on the RPC port. Only the methods that have a duration metric, "
        "such as KV writes (`kvs.apply`), are counted."
    ),
    "rpc.request_error": _counter(
        "Requests on the RPC port with an unknown method or an invalid body. As in "
        "Consul, other errors, such as ACL denials, are not counted."
    ),
    "rpc.accept_conn": _counter("Connections accepted on the RPC port."),
    "rpc.query": _counter(
        "Reads that this server served or forwarded, "
        "without cached HTTP and DNS responses. A "
        "blocking query counts once."
    ),
    "rpc.cross-dc": _counter("Calls sent to other datacenters."),
    "rpc.local": _counter("Calls from the server's own HTTP and DNS interfaces."),
    "rpc.local.failed": _counter(
        "Failed calls from the server's own HTTP and DNS interfaces. Only the "
        "methods that have a duration metric, such as KV writes (`kvs.apply`), are "
        "counted."
    ),
    "rpc.rate_limit.exceeded": _counter("Calls above `limits.request_limits`."),
    "rpc.connections": _gauge("Open connections to the RPC port."),
    "rpc.handshakes_waiting": _gauge("Connections that wait for a TLS handshake."),
    "rpc.calls_waiting": _gauge("Received calls that have no reply yet."),
    "rpc.queries_blocking": _gauge("Blocking queries that wait for a change."),
    "rpc.query_groups": _gauge("Blocking queries, with identical ones counted once."),
    "rpc.subscriptions": _gauge("Subscriptions of client agents on this server."),
    "rpc.subscription_feeds": _gauge(
        "Buffers of recent service changes (feeds). The subscriptions to a service "
        "share a feed."
    ),
    "area.connections.outgoing": _gauge("Connections to servers in network areas."),
}
_RAFT = {
    "server.isLeader": _gauge("1 if this server is the leader, otherwise 0."),
    "raft.has_leader": _gauge("1 if this server knows a leader, otherwise 0."),
    "raft.state.candidate": _counter("Elections started, including failed pre-votes."),
    "raft.state.leader": _counter("Times that this server became the leader."),
    "raft.state.follower": _counter("Times that this server lost leadership."),
    "raft.leader.lastContact": _timer(
        "Time from the leader's heartbeat to the follower's next response. It "
        "excludes the idle time between heartbeats."
    ),
    "raft.follower.lastContact": _timer(
        "Time since this follower's last contact with the leader. An idle leader "
        "sends a heartbeat every 150 ms times `performance.raft_multiplier`."
    ),
    "raft.commitTime": _timer(
        "Time from appending a batch of writes to the leader's log until the batch "
        "is applied."
    ),
    "raft.leader.dispatchLog": _timer("Time for the leader to write a batch to disk."),
    "raft.log.stalled": _gauge(
        "1 while the log cannot be written because disk space or file descriptors "
        "have run out, otherwise 0."
    ),
    "raft.apply": _counter(
        "Commands that this server appended to the log as the leader."
    ),
    "raft.fsm.apply": _timer(
        "Time to apply a log entry, averaged over each batch of entries."
    ),
    "raft.rpc.appendEntries": _timer(
        "Time for a follower to respond to new entries or a heartbeat, including the "
        "disk write."
    ),
    "raft.replication.appendEntries.rpc": _timer(
        "Time from sending entries to a follower until it responds.", "peer_id"
    ),
    "raft.replication.appendEntries.logs": _counter(
        "Entries sent to a follower, counted when it responds.", "peer_id"
    ),
    "raft.replication.heartbeat": _timer("Round-trip time of a heartbeat.", "peer_id"),
    "leader.reconcile": _timer(
        "Time to compare all gossip members with the catalog, without waiting for the "
        "resulting writes."
    ),
    "leader.reconcileMember": _timer("The same time for one member."),
    "raft.applied_index": _gauge("Index of the last applied log entry."),
    "raft.commit_index": _gauge("Index of the last committed log entry."),
    "raft.last_index": _gauge("Index of the last stored log entry."),
    "raft.last_log_index": _gauge("The same value as `raft.last_index`."),
    "raft.term": _gauge("The current term."),
    "raft.peers": _gauge(
        "Number of Raft peers, counting this server and the other voters."
    ),
    "raft.fsm.pending": _gauge("Committed entries that wait to be applied."),
    "raft.thread.main.saturation": _sample(
        "Fraction of time, from 0 to 1, in which the event loop used the CPU. The "
        "loop runs Raft and serves all requests."
    ),
    "raft.thread.fsm.saturation": _sample(
        "Fraction of time, from 0 to 1, spent applying log entries."
    ),
    "raft.leader.oldestLogAge": _gauge(
        "Age of the leader's oldest log entry in milliseconds. The value never "
        "exceeds the server's uptime. If restoring a snapshot takes a follower "
        "longer than this age, the follower cannot catch up."
    ),
    "raft.fsm.lastRestoreDuration": _gauge(
        "Duration of the last snapshot restore in milliseconds, if there was one."
    ),
    "raft.rpc.installSnapshot": _timer(
        "Time for a follower to receive and install the leader's snapshot."
    ),
    "autopilot.healthy": _gauge(
        "1 if all servers are healthy, otherwise 0. A follower reports the value that "
        "it reads from a pyconsul leader every 5 seconds, and none after 15 seconds "
        "without one."
    ),
    "autopilot.failure_tolerance": _gauge(
        "Servers that can fail without a loss of quorum. Followers report it in the "
        "same way as `autopilot.healthy`."
    ),
    "autopilot.lost_servers": _gauge(
        "Servers that failed, were removed, and have not been [replaced or dismissed]"
        "(../how-to/operate/doctor.md#lost-servers). Every server reports it."
    ),
}
_PEER = ("peer_id", "peer_name")
_STATE = {
    "state.nodes": _gauge("Nodes in the catalog.", "datacenter"),
    "state.services": _gauge("Distinct service names in the catalog.", "datacenter"),
    "state.service_instances": _gauge(
        "Service instances in the catalog.", "datacenter"
    ),
    "state.billable_service_instances": _gauge(
        "Service instances other than proxies, gateways and the `consul` service.",
        "datacenter",
    ),
    "state.kv_entries": _gauge("Keys in the KV store.", "datacenter"),
    "state.sessions": _gauge("Sessions.", "datacenter"),
    "state.prepared_queries": _gauge("Prepared queries.", "datacenter"),
    "state.config_entries": _gauge("Config entries.", "datacenter", "kind"),
    "state.peerings": _gauge("Cluster peerings.", "datacenter"),
    "peering.healthy": _gauge(
        "0 if a peering has had no stream for two minutes, otherwise 1. Only the "
        "leader reports the `peering` metrics, for `ACTIVE` and `FAILING` peerings.",
        *_PEER,
    ),
    "peering.data_age_seconds": _gauge(
        "Seconds since a peering's stream ended, or 0 while it is open.", *_PEER
    ),
    "peering.imported_services": _gauge("Services that a peer sends.", *_PEER),
    "peering.exported_services": _gauge("Services that are sent to a peer.", *_PEER),
    "peering.rejected_resources": _gauge(
        "Resources of a peering that either cluster has rejected.", *_PEER
    ),
    "session_ttl.active": _gauge("Sessions whose TTL the leader tracks."),
}
_GOSSIP = {
    "members.servers": _gauge("Servers that are alive.", "datacenter"),
    "members.clients": _gauge("Client agents that are alive.", "datacenter"),
    "serf.members": _gauge("Members of a gossip pool, in any state.", "network"),
    "serf.failed": _gauge("Members that have failed.", "network"),
    "serf.left": _gauge("Members that have left.", "network"),
    "serf.member.join": _counter("Members that joined the LAN pool."),
    "serf.member.left": _counter("Members that left the LAN pool."),
    "serf.member.failed": _counter("Members of the LAN pool that failed."),
    "serf.member.update": _counter(
        "Changes to the tags of members in the LAN gossip pool."
    ),
    "serf.member.reap": _counter("Members that were removed from the LAN pool."),
    "serf.events": _counter("User events received."),
    "serf.queue.Event": _sample("User events queued for broadcast.", "network"),
    "serf.queue.Intent": _sample("Joins and leaves queued for broadcast.", "network"),
    "serf.queue.Query": _sample("Queries queued for broadcast.", "network"),
    "serf.member.flap": _counter(
        "Members that returned within a minute of their failure.", "network"
    ),
    "serf.msgs.sent": _sample("Size of a broadcast Serf message in bytes.", "network"),
    "serf.msgs.received": _sample(
        "Size of a received Serf message in bytes.", "network"
    ),
    "serf.coordinate.adjustment-ms": _sample(
        "Distance in milliseconds by which a probe moved this agent's coordinate.",
        "network",
    ),
    "serf.snapshot.appendLine": _timer(
        "Time to buffer a line for the Serf snapshot file.", "network"
    ),
    "serf.snapshot.compact": _timer(
        "Time to compact the Serf snapshot file.", "network"
    ),
    "memberlist.gossip": _timer("Duration of a gossip round.", "network"),
    "memberlist.probeNode": _timer(
        "Duration of a probe, including failed probes.", "network"
    ),
    "memberlist.pushPullNode": _timer(
        "Duration of a full state exchange that this agent started.", "network"
    ),
    "memberlist.degraded.probe": _counter(
        "Probes started while `memberlist.health.score` was above 0.", "network"
    ),
    "memberlist.msg.alive": _counter(
        "Accepted announcements that another member is alive.", "network"
    ),
    "memberlist.msg.suspect": _counter(
        "Times that a member became suspect.", "network"
    ),
    "memberlist.msg.dead": _counter(
        "Times that a member was declared dead or left.", "network"
    ),
    "memberlist.queue.broadcasts": _sample(
        "Membership messages queued for broadcast.", "network"
    ),
    "memberlist.tcp.accept": _counter("Inbound TCP connections.", "network"),
    "memberlist.tcp.connect": _counter("Outbound TCP connections.", "network"),
    "memberlist.tcp.sent": _counter("Bytes sent over TCP.", "network"),
    "memberlist.udp.sent": _counter("Bytes sent over UDP.", "network"),
    "memberlist.udp.received": _counter("Bytes received over UDP.", "network"),
    "memberlist.health.score": _gauge(
        "A score that rises when this agent fails to process gossip messages in "
        "time. 0 is healthy.",
        "network",
    ),
}
_CERTIFICATES = {
    "agent.tls.cert.expiry": _gauge(
        "Seconds until the earliest expiry among the agent's certificate and CA "
        "files. `telemetry.certificate` sets when the agent logs it."
    ),
    "agent.tls.auto_cert.expiry": _gauge(
        "Seconds until the `auto_encrypt` certificate expires. The agent renews it "
        "automatically."
    ),
    "leaf-certs.cert_expiry": _gauge(
        "Seconds until the earliest expiry among the leaf certificates of the agent's "
        "services."
    ),
    "leaf-certs.cert_renewal.success": _counter("Renewals of those certificates."),
    "leaf-certs.cert_renewal.failed": _counter("Failed attempts to renew them."),
    "mesh.active-root-ca.expiry": _gauge(
        "Seconds until the active mesh CA root expires. Only the leader reports it."
    ),
    "mesh.active-signing-ca.expiry": _gauge(
        "Seconds until the CA certificate that signs leaf certificates expires. Only "
        "the leader reports it."
    ),
}
_AGENT = {
    "version": _gauge(
        "Always 1. The labels hold the Consul API version and pyconsul's version.",
        "version",
        "pre_release",
        "pyconsul",
    ),
    "agent.services": _gauge("Services registered with this agent."),
    "agent.checks": _gauge("Checks registered with this agent."),
    "agent.check_monitors": _gauge("Script checks registered with this agent."),
    "agent.check_ttls": _gauge("TTL checks registered with this agent."),
    "agent.self_test.failures": _gauge(
        "Failures in the latest run of the agent's "
        "[self-tests](../how-to/operate/doctor.md#self-tests). The label is `token`, "
        "`dns`, `rpc` or `registration`.",
        "test",
    ),
    "agent.operations.failing": _gauge(
        "Recurring operations that "
        "[keep failing](../how-to/operate/doctor.md#failing-operations)."
    ),
    "agent.operations.failures": _gauge(
        "Consecutive failures of an operation that keeps failing, or 0 after it has "
        "recovered.",
        "operation",
    ),
    "limits.used": _gauge(
        "Current usage of a [limit](limits.md), of the file descriptors "
        "(`open_files`), or of a server's disk (`raft_disk_bytes`).",
        "limit",
    ),
    "limits.max": _gauge("The maximum for `limits.used`; 0 is unlimited.", "limit"),
    "limits.reached": _counter("Times that a limit was reached.", "limit"),
    "runtime.loop_lag": _timer(
        "Delay of a timer on the event loop, measured ten times per second. Raft "
        "heartbeats and gossip probes are delayed by the same amount."
    ),
    "runtime.request_delay": _timer(
        "Time that an HTTP request, RPC request or RPC reply waited because the agent "
        "was [overloaded](../how-to/operate/tuning.md#overload). Requests that did "
        "not wait are not counted."
    ),
    "runtime.alloc_bytes": _gauge("Resident memory in bytes."),
    "runtime.sys_bytes": _gauge("Peak resident memory in bytes."),
    "runtime.cpu_seconds": _gauge("CPU time used since startup."),
    "runtime.num_goroutines": _gauge("Number of asyncio tasks."),
    "runtime.gc_pause_ns": _sample("A garbage collection pause in nanoseconds."),
    "runtime.total_gc_pause_ns": _gauge(
        "Total duration of garbage collection pauses since startup."
    ),
    "runtime.total_gc_runs": _gauge("Garbage collections since startup."),
}
_HOST = {
    "host.uptime": _gauge("Seconds since the host booted."),
    "host.memory.total": _gauge("Physical memory in bytes."),
    "host.memory.available": _gauge("Bytes that programs can allocate."),
    "host.memory.free": _gauge("Bytes that are not used, even for caches."),
    "host.memory.used": _gauge(
        "Bytes of memory in use: the total minus `host.memory.available`."
    ),
    "host.memory.used_percent": _gauge(
        "`host.memory.used` as a percentage of the total memory."
    ),
    "host.cpu.total": _gauge("Percentage of time that the CPU was busy.", "cpu"),
    "host.cpu.user": _gauge("Percentage of time in user mode.", "cpu"),
    "host.cpu.system": _gauge("Percentage of time in kernel mode.", "cpu"),
    "host.cpu.idle": _gauge("Percentage of idle time.", "cpu"),
    "host.cpu.iowait": _gauge("Percentage of time waiting for I/O.", "cpu"),
    "host.disk.size": _gauge("Size of the file system of `data_dir`.", "path"),
    "host.disk.available": _gauge("Available bytes.", "path"),
    "host.disk.used": _gauge("Used bytes.", "path"),
    "host.disk.used_percent": _gauge("Percentage of used bytes.", "path"),
    "host.disk.inodes_percent": _gauge("Percentage of used inodes.", "path"),
}

SECTIONS = {
    "Requests": _REQUESTS,
    "ACLs": _ACLS,
    "Client agents": _CLIENTS,
    "Server RPC": _RPC,
    "Raft and autopilot": _RAFT,
    "Stored data": _STATE,
    "Gossip": _GOSSIP,
    "Certificates": _CERTIFICATES,
    "Agent process": _AGENT,
    "Host (with `telemetry.enable_host_metrics`)": _HOST,
}
"""The declarations, by their heading in ``docs/reference/metrics.md``."""
METRICS = {name: row for rows in SECTIONS.values() for name, row in rows.items()}
