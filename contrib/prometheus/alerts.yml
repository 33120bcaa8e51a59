# Prometheus alert rules for pyconsul agents that are scraped as the job "consul".
# docs/how-to/operate/monitoring.md has the scrape configuration.
# Each expression ends with its threshold. Timers are in milliseconds.
groups:
  - name: consul-availability
    rules:
      - alert: ConsulAgentDown
        expr: up{job="consul"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: Check that the agent is running and that the token has agent:read.
      - alert: ConsulNoLeader
        expr: consul_raft_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The server {{ $labels.instance }} has no leader."
          description: Start the stopped servers, and check the network to port 8300.
      - alert: ConsulNoFailureTolerance
        expr: (consul_autopilot_failure_tolerance and consul_server_isLeader == 1) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: One more server failure causes an outage.
          description: Restore or add servers. Run pyconsul doctor for details.
      - alert: ConsulServerUnhealthy
        expr: (consul_autopilot_healthy and consul_server_isLeader == 1) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Autopilot reports an unhealthy server.
          description: Run pyconsul operator autopilot state.
      - alert: ConsulServerLost
        expr: max by (job) (consul_autopilot_lost_servers) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Servers that failed and were not replaced: {{ $value }}."
          description: Run pyconsul doctor for their names. Restart, replace or dismiss them.
      - alert: ConsulLeaderChanged
        expr: increase(consul_raft_state_leader[10m]) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} became the leader."
          description: This is expected only after a server was restarted or has failed.
      - alert: ConsulFrequentElections
        expr: increase(consul_raft_state_candidate[15m]) > 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} repeatedly starts elections."
          description: Check the network between the servers and their event loop lag.
      - alert: ConsulClientHasNoServers
        expr: consul_client_known_servers == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The client agent {{ $labels.instance }} knows no server."
          description: Check retry_join, the gossip key and the network to port 8301.
      - alert: ConsulAgentTokenInvalid
        expr: consul_agent_self_test_failures{test="token"} > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "An ACL token of {{ $labels.instance }} is invalid or lacks a permission."
          description: Run pyconsul doctor to see which token, and replace it.
      - alert: ConsulSelfTestFailing
        expr: consul_agent_self_test_failures{test!="token"} > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.test }} self-test of {{ $labels.instance }} fails."
          description: Run pyconsul doctor for the cause and the fix.

  - name: consul-storage
    rules:
      - alert: ConsulRaftLogStalled
        expr: consul_raft_log_stalled == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write its Raft log."
          description: Free disk space or file descriptors. The server resumes automatically.
      - alert: ConsulDiskNearlyFull
        expr: consul_limits_used{limit="raft_disk_bytes"} / consul_limits_max > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is {{ $value | humanizePercentage }} full."
          description: Free disk space, or enlarge the file system of data_dir.
      - alert: ConsulRaftLogTooShort
        expr: consul_raft_leader_oldestLogAge / consul_raft_fsm_lastRestoreDuration < 2
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: A restarted server might never catch up with the leader.
          description: Restoring a snapshot takes nearly as long as the log is kept. Reduce the write rate or raise raft_trailing_logs.

  - name: consul-performance
    rules:
      - alert: ConsulSlowFollowers
        expr: consul_raft_leader_lastContact{quantile="0.9"} > 200
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Followers take {{ $value | humanize }} ms to respond to the leader."
          description: Check the network between the servers and their event loop lag.
      - alert: ConsulSlowCommits
        expr: rate(consul_raft_commitTime_sum[5m]) / rate(consul_raft_commitTime_count[5m]) > 100
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes take {{ $value | humanize }} ms to commit."
          description: If raft.leader.dispatchLog is also high, the disk is slow.
      - alert: ConsulEventLoopLag
        expr: consul_runtime_loop_lag{quantile="0.9"} > 100
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Timers on {{ $labels.instance }} run {{ $value | humanize }} ms late."
          description: The agent lacks CPU time, which delays Raft heartbeats and gossip.
      - alert: ConsulServerSaturated
        expr: consul_raft_thread_main_saturation{quantile="0.5"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The event loop of {{ $labels.instance }} is {{ $value | humanizePercentage }} busy."
          description: Use stale or cached reads, or set limits.request_limits.
      - alert: ConsulClientRPCFailures
        expr: rate(consul_client_rpc_failed[5m]) / rate(consul_client_rpc[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the RPC calls from {{ $labels.instance }} fail."
          description: Read the agent's log for ACL denials, rate limits and connection errors.
      - alert: ConsulGossipDegraded
        expr: consul_memberlist_health_score > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} misses gossip responses."
          description: Check the agent's CPU time, and UDP on the gossip port.
      - alert: ConsulLimitNearlyReached
        expr: consul_limits_used{limit!~"raft_disk_bytes|http_kept_answer_bytes"} / (consul_limits_max > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of {{ $labels.limit }}."
          description: See the limits reference.
      # A series appears when its limit is first reached, which increase() cannot see.
      - alert: ConsulLimitReached
        expr: ((consul_limits_reached{limit!~".*_cache_bytes"} unless consul_limits_reached offset 5m) or increase(consul_limits_reached{limit!~".*_cache_bytes"}[5m])) > 0
        labels: {severity: info}
        annotations:
          summary: "{{ $labels.instance }} reached the limit {{ $labels.limit }}."
          description: The limits reference describes the effect.
      - alert: ConsulOperationFailing
        expr: '{__name__=~"(consul_agent|pyconsul_.+)_operations_failures"} > 0'
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The operation {{ $labels.operation }} keeps failing on {{ $labels.instance }}."
          description: Run pyconsul doctor, or read the log of that program.

  - name: consul-certificates
    rules:
      - alert: ConsulCertificateExpiring
        expr: consul_agent_tls_cert_expiry / 86400 < 30
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value | humanize }} days."
          description: Run pyconsul info on the node to see which file, and replace it.
      - alert: ConsulMeshRootExpiring
        expr: consul_mesh_active_root_ca_expiry / 86400 < 30
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The mesh CA root expires in {{ $value | humanize }} days."
          description: Rotate the root with pyconsul connect ca set-config.
      - alert: ConsulMeshSigningCertificateExpiring
        expr: consul_mesh_active_signing_ca_expiry / 86400 < 7
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "The mesh CA's signing certificate expires in {{ $value | humanize }} days."
          description: Automatic renewal has failed. Read the leader's log.

  # These need the snapshot agents' status_addr, scraped as the job "consul-snapshot".
  - name: consul-backups
    rules:
      # A standby can have other destinations, so only recent leaders are considered.
      - alert: ConsulBackupMissing
        expr: >-
          (time() - max by (job, destination) (pyconsul_snapshot_last_success_timestamp_seconds
          and on (job, instance) max_over_time(pyconsul_snapshot_leader[10m]) == 1))
          / on (job) group_left max by (job) (pyconsul_snapshot_interval_seconds) > 2
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.destination }} has no backup from the last two intervals."
          description: Read the snapshot agent's log, or its /status page.
      - alert: ConsulBackupsStopped
        expr: (max by (job) (pyconsul_snapshot_leader) or 0 * max by (job) (up{job="consul-snapshot"})) == 0
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: No snapshot agent is taking backups.
          description: Start a snapshot agent, and check that it can acquire its lock.

  # These need the status_addr of envconsul or pyconsul-template, scraped as any job.
  - name: consul-rollouts
    rules:
      - alert: ConsulRolloutHalted
        expr: max by (prefix) (envconsul_rollout_halted or pyconsul_template_rollout_halted) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The rollout {{ $labels.prefix }} has halted."
          description: "Run 'pyconsul rollout status {{ $labels.prefix }}', then fix or revert the change."
      - alert: ConsulRolloutHostsCannotStart
        expr: sum by (prefix) (envconsul_rollout_waiting_to_start or pyconsul_template_rollout_waiting_to_start) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "Hosts of the rollout {{ $labels.prefix }} have no version that they can start with."
          description: Finish or revert the rollout. With a cache or KV history, hosts start with the released keys.

  - name: consul-audit
    rules:
      # The first term finds events that were dropped before the first scrape.
      - alert: ConsulAuditEventsDropped
        expr: ((consul_audit_dropped unless consul_audit_dropped offset 10m) or increase(consul_audit_dropped[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "The audit sink {{ $labels.sink }} of {{ $labels.instance }} has dropped events."
          description: Check the sink's disk. Enforced delivery rejects requests instead of losing their events.
      - alert: ConsulAuditSinkFailing
        expr: consul_audit_failing == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The audit sink {{ $labels.sink }} of {{ $labels.instance }} cannot write."
          description: Free disk space, or fix the permissions of the sink's path.
