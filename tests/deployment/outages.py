"""Operations that interrupt something. A fault lasts until the next ``settle``."""

import signal
import time

from deployment import datacenters, probes
from deployment.manual import printed, rule
from deployment.registry import operation, require
from deployment.world import CLIENTS, LOCKS, REPLICATORS, SHOPS, WATCHES, WEB

AGENTS = ("leader", "follower", *CLIENTS, "london")
ROLES = [
    f"{role}-{group}"
    for group in ("lock", "shop", "replicator")
    for role in ("active", "standby")
]
TOOLS = ("haproxy", "worker", *WEB, *WATCHES, *ROLES)
PROCESSES = (*AGENTS, *AGENTS, *TOOLS)


def resolve(d, target):
    """Return the name of the process that has a role, so that a replay finds it too."""
    if target in ("leader", "follower"):
        leader = d.leader
        others = [node for node in d.cluster.servers if node is not leader]
        return (leader if target == "leader" else others[0]).name
    if target not in ROLES:
        return target
    role, group = target.split("-")
    names = {"lock": LOCKS, "shop": SHOPS, "replicator": REPLICATORS}[group]

    def is_active(name):
        if group == "replicator":
            return (
                name not in d.faults
                and probes.replicator_metric(d, name, "leading") > 0
            )
        return name in probes.applications(d)

    return sorted(names, key=is_active)[role == "active"]


def wait_until_safe(d):
    """Wait until the cluster can lose a server, as the upgrade guide says."""
    require(not any(name.startswith(("server", "certificate")) for name in d.faults))
    for node in d.cluster.servers:
        d.admin(printed("pyconsul operator upgrade check"), node)


def _interrupt(d, target):
    name = resolve(d, target)
    require(name not in d.faults)
    if name.startswith("server"):
        wait_until_safe(d)
        if name == d.leader.name:
            d.period.disturbed.add("election")
    d.period.disturbed.add(name)
    return d.processes[name]


@operation(*PROCESSES, weight=6)
def restart(d, target):
    _interrupt(d, target).restart()


@operation(*PROCESSES, weight=6)
def kill(d, target):
    process = _interrupt(d, target)
    d.add_fault(process.name, process.start)
    process.stop(signal.SIGKILL)


@operation(*PROCESSES, weight=6)
def pause(d, target):
    process = _interrupt(d, target)
    d.add_fault(process.name, process.resume)
    process.pause()


@operation(
    *AGENTS, "haproxy", "worker", *WEB, "key-watch", "active-replicator", weight=3
)
def reload(d, target):
    name = resolve(d, target)
    # A process that is still starting has no handler for the signal.
    require(name not in d.period.disturbed and "release" not in d.period.disturbed)
    if name in ("worker", *WEB):  # envconsul restarts its child.
        d.period.disturbed.add(name)
    d.processes[name].reload()


@operation("2", "10", "40", weight=2)
def sleep(_, seconds):
    time.sleep(float(seconds))


@operation(weight=3)
def transfer_leadership(d):
    wait_until_safe(d)
    d.admin(printed("pyconsul operator raft transfer-leader"))


@operation(weight=2)
def lose_quorum(d):
    wait_until_safe(d)
    survivor = d.leader
    for node in d.cluster.servers:
        if node is not survivor:
            d.add_fault(node.name, node.process.start)
            node.process.stop(signal.SIGKILL)
    d.add_fault("quorum", lambda: None)
    path = "/v1/status/leader?stale"
    d.wait("the leader to step down", lambda: not survivor.request("GET", path))


@operation(weight=2)
def cut_link(d):
    d.add_fault("link", lambda: setattr(d.wan, "is_cut", False))
    d.wan.is_cut = True


@operation(*WEB, when_settled=True)
def fill_disk(d, name):
    """Make one host unhealthy, whichever version it runs."""
    d.add_fault(f"disk of {name}", (d.root / "unhealthy" / name).unlink)
    d.write(f"unhealthy/{name}", "")
    d.wait("the failure", lambda: len(probes.haproxy_servers(d, "web")) < len(WEB))


def _edit_policy(d, name, edit, fault=None):
    # The repair of a second edit would bring the first one back.
    require(name != "haproxy" or not {"canary", "token of haproxy"} & {*d.faults})
    policy = d.api("GET", f"acl/policy/name/{name}")
    path, body = f"acl/policy/{policy['ID']}", {"Name": name, "Rules": policy["Rules"]}
    d.add_fault(fault or f"token of {name}", lambda: d.api("PUT", path, body))
    d.api("PUT", path, body | {"Rules": edit(policy["Rules"])})


@operation(*TOOLS, weight=3)
def narrow_policy(d, target):
    """Overwrite a tool's policy with that of another application."""
    _edit_policy(d, resolve(d, target), lambda _: rule("key_prefix", "other/", "read"))


@operation(*TOOLS)
def revoke_token(d, target):
    """Delete a token that is still in use. The repair gives the tool a new one."""
    name = resolve(d, target)
    path = f"acl/token/{d.accessor(name)}"
    d.add_fault(f"token of {name}", lambda: d.issue_token(name))
    d.api("DELETE", path)
    d.snapshot = None  # It lacks the new token.


@operation(when_settled=True)
def hide_service_from_haproxy(d):
    """Deny a service that has no instances yet. It does not excuse the other ones."""
    require("canary-1" not in d.model.instances)
    denial = rule("service", "canary", "deny")
    _edit_policy(d, "haproxy", lambda rules: rules + denial, fault="canary")
    time.sleep(d.timing(5, 35))  # Client agents cache tokens for acl.token_ttl.


@operation("app/a", "app/c", when_settled=True)
def hide_from_replicators(d, key):
    for name in REPLICATORS:
        _edit_policy(d, name, lambda rules: rules + rule("key", key, "deny"))


@operation(when_settled=True, weight=0.5)
def install_wrong_certificate(d):
    node = d.nodes[resolve(d, "follower")]
    d.add_fault("certificate", lambda: datacenters.copy_certificate(d, node))
    datacenters.issue_certificate(d, node.name, "other")
