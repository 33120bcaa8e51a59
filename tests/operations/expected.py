"""The known faults. A finding that matches an entry does not fail its seed.

Delete an entry together with its fault. A finding has the form
``RULE: SYMPTOM [ACTIONS IN PROGRESS]``.
"""

import re

KEEP_LEASES = False
"""Whether the servers get ``keep_leases = true``."""

NO_INSTANCE = r"^requests: (request failed: 503|DNS query failed: no instance)"
SERVER_STOP = r"\[.*restart_agents:(servers|all|leader)"

# Each name is that of a fault's script, unless a comment says otherwise.
EXPECTED_FAILURES = {
    # Restarts
    "blend-rolling-restart-fails-blocking-query": (
        r"^requests: (blocking query|lock) failed: 500 .*No cluster leader.*"
        + SERVER_STOP
    ),
    "stack-server-restart-fails-writes": (
        rf"^(requests: (write|lock|lease) failed|command: ).*500.*EOF.*{SERVER_STOP}"
    ),
    "stack-client-stop-ends-ttl-session": r"^data: the lease had two holders",
    "stack-returning-server-revives-dead-service": (
        r"^effect: \w+ again uses a host that is cut off .*(leader|follower):fails"
    ),
    # This fault has no script: the leader misses a join that closely follows a failure.
    "brief-failure-stays-critical": r"^requests: a healthy host stays failed after",
    # Deployments
    "batch-drains-last-instance": rf"{NO_INSTANCE} \[.*deploy",
    "batch-hangup-kills-command": r"^exec: a drain is left after a hangup",
    "batch-ignores-failed-earlier-batches": (
        r"^exec: (status 0 for fragile|fragile-\d+ reached every)"
    ),
    "batch-node-in-maintenance-blocks-run": (
        r"^exec: a \w+ run .*unhealthy .*(override maint:|maintenance).*\) \["
    ),
    "batch-rerun-after-fix-fails": r"^exec: a repeated run .*override exec:\S+ drains",
    # This fault has no script: two runs wait for each other's drains.
    "concurrent-runs-do-not-take-turns": (
        r"^exec: a concurrent run .*override exec:\S+ drains"
    ),
    "wave-exec-forgets-broken-host": (
        r"^exec: (status 0 for good.* runs broken|the guide's repair .*2: No node in)"
    ),
    # Overrides
    "shift-agent-health-ignores-drain": (
        r"^effect: agent_probe still uses a host that is drained"
    ),
    "shift-disable-fails-under-drain": (
        r"^command: `pyconsul maint -config-dir=\S+ -disable` exited with 1.*\[drain"
    ),
    "shift-drained-node-pages": (
        r"^alerts: false alert: node \w+ is critical .*power_off:\w+:drained"
    ),
    "shift-new-host-inherits-drain": r"^effect: a new host inherits a drain",
    "shift-rollout-drained-canary": (
        r"^rollout: errors-\d+ ran on .* exited with 0 \[(drain|maintenance)"
    ),
    "shift-switch-misses-check-tags": r"^effect: check_tags does not use",
    # Templates and rollouts
    # This fault has no script: while HAProxy rejects a key, its servers stay frozen.
    "rejected-key-freezes-servers": (
        r"^(effect: (haproxy|HAProxy lacks the w)|requests: request failed: 50[03])"
        r".*\[change_timeout:bad \+"
    ),
    "wave-membership-drains-all-hosts": rf"{NO_INSTANCE} \[.*add_cache",
    "wave-urgent-release-ships-failed-key": r"^rollout: `release -dry-run` does not",
}


def fault_of(finding):
    """Return the name of the known fault that a finding shows, if there is one."""
    matches = (n for n, text in EXPECTED_FAILURES.items() if re.search(text, finding))
    return next(matches, None)
