"""The lists of commands that ``pyconsul`` shows without a command, or with ``-h``."""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

_SYNOPSES = {
    "acl": "Shows and changes who may do what",
    "acl auth-method": "Reads and writes auth methods",
    "acl auth-method create": "Makes an auth method",
    "acl auth-method delete": "Deletes an auth method",
    "acl auth-method list": "Lists the auth methods",
    "acl auth-method read": "Prints an auth method",
    "acl auth-method update": "Changes an auth method",
    "acl binding-rule": "Reads and writes binding rules",
    "acl binding-rule create": "Makes a binding rule",
    "acl binding-rule delete": "Deletes a binding rule",
    "acl binding-rule list": "Lists the binding rules",
    "acl binding-rule read": "Prints a binding rule",
    "acl binding-rule update": "Changes a binding rule",
    "acl bootstrap": "Makes the first token",
    "acl explain": "Tells why a token may do something, or not",
    "acl policy": "Reads and writes policies",
    "acl policy create": "Makes a policy",
    "acl policy delete": "Deletes a policy",
    "acl policy list": "Lists the policies",
    "acl policy read": "Prints a policy",
    "acl policy update": "Changes a policy",
    "acl role": "Reads and writes roles",
    "acl role create": "Makes a role",
    "acl role delete": "Deletes a role",
    "acl role list": "Lists the roles",
    "acl role read": "Prints a role",
    "acl role update": "Changes a role",
    "acl set-agent-token": "Gives the agent a token to use",
    "acl token": "Reads and writes tokens",
    "acl token clone": "Makes a token that may do the same",
    "acl token create": "Makes a token",
    "acl token delete": "Deletes a token",
    "acl token list": "Lists the tokens",
    "acl token read": "Prints a token",
    "acl token update": "Changes a token",
    "acl translate-rules": "Prints rules of before Consul 1.4 in today's form",
    "agent": "Runs an agent",
    "catalog": "Lists datacenters, nodes and services",
    "catalog datacenters": "Lists the datacenters known",
    "catalog nodes": "Lists the nodes of a datacenter",
    "catalog services": "Lists the services of a datacenter",
    "changes": "Prints what changed lately",
    "completion": "Makes shells complete commands, flags and values",
    "completion install": "Makes your shell complete them",
    "completion show": "Prints what a shell reads for it",
    "config": "Reads and writes the settings shared by services",
    "config delete": "Deletes a config entry",
    "config list": "Lists the config entries of a kind",
    "config read": "Prints a config entry",
    "config write": "Writes a config entry",
    "connect": "Sets up gateways and the authority of the mesh",
    "connect ca": "Shows and changes the mesh's certificate authority",
    "connect ca get-config": "Prints the settings",
    "connect ca set-config": "Changes the settings",
    "connect envoy": "Runs an Envoy as the proxy of a service or as a gateway",
    "connect expose": "Makes a service reachable through an ingress gateway",
    "connect proxy": "Runs the built-in proxy of a service",
    "connect redirect-traffic": "Leads the connections of a service to its proxy",
    "debug": "Records what an agent does for some time",
    "event": "Fires an event at agents",
    "exec": "Runs a command on nodes",
    "force-leave": "Declares a failed member gone for good",
    "health": "Lists instances of services with their health",
    "info": "Shows the counters of the agent",
    "intention": "Says which service may connect to which",
    "intention check": "Tells whether a service may connect to another",
    "intention create": "Allows or denies connections",
    "intention delete": "Deletes an intention",
    "intention get": "Prints an intention",
    "intention list": "Lists the intentions",
    "intention match": "Lists the intentions that may apply to a service",
    "join": "Makes the agent join a cluster",
    "keygen": "Makes a key for gossip",
    "keyring": "Lists and changes the keys of gossip",
    "kv": "Reads and writes keys",
    "kv delete": "Deletes a key, or all with a prefix",
    "kv export": "Prints a tree of keys as JSON",
    "kv get": "Prints a key, or all with a prefix",
    "kv import": "Writes a tree of keys from JSON or YAML",
    "kv put": "Writes a key",
    "leave": "Makes the agent leave the cluster and end",
    "lock": "Runs a command while holding a lock",
    "login": "Gets a token from those who vouch for you",
    "logout": "Deletes a token from a login",
    "maint": "Takes a node or service out of use, and back",
    "members": "Lists the members of the cluster",
    "monitor": "Follows the log of the agent",
    "operator": "Shows and changes how the servers work together",
    "operator area": "Joins datacenters in pairs, without the WAN",
    "operator area create": "Creates a network area",
    "operator area delete": "Leaves a network area and deletes it",
    "operator area join": "Joins servers of the other datacenter",
    "operator area list": "Prints the network areas",
    "operator area members": "Prints the servers of network areas",
    "operator area update": "Changes whether a network area uses TLS",
    "operator autopilot": "Shows and changes autopilot",
    "operator autopilot get-config": "Prints the settings",
    "operator autopilot set-config": "Changes the settings",
    "operator autopilot state": "Prints the servers and their health",
    "operator raft": "Shows and changes the Raft peers",
    "operator raft list-peers": "Prints the Raft peers",
    "operator raft remove-peer": "Removes a Raft peer",
    "operator raft transfer-leader": "Makes another server lead",
    "operator replication": "Prints how far copies of the primary datacenter are",
    "operator usage": "Counts services",
    "operator usage instances": "Prints how many instances there are",
    "reload": "Makes the agent read its configuration again",
    "rtt": "Estimates the round trip between two nodes",
    "secure-init": "Writes the files of a cluster with every door locked",
    "services": "Registers and deregisters services",
    "services deregister": "Removes services from the agent",
    "services register": "Adds services to the agent",
    "snapshot": "Saves, restores and inspects the state of the servers",
    "snapshot decode": "Prints every record of a saved snapshot",
    "snapshot inspect": "Prints what a saved snapshot holds",
    "snapshot restore": "Replaces the state by a saved snapshot",
    "snapshot save": "Saves the state in a file",
    "tls": "Makes certificates for agents",
    "tls ca": "Makes certificate authorities",
    "tls ca create": "Makes a certificate authority",
    "tls cert": "Makes certificates",
    "tls cert create": "Makes a certificate for an agent",
    "topology": "Shows who calls whom, or where nodes are",
    "validate": "Checks configuration files",
    "version": "Prints the version",
    "watch": "Prints or handles changes as they happen",
}


ALSO = {
    "kv del": "kv delete",
    "kv list": "kv get -keys",
    "kv ls": "kv get -keys",
    "kv rm": "kv delete",
    "kv set": "kv put",
    "kv write": "kv put",
    "catalog service": "health",
    "list": "members",
    "nodes": "members",
    "run": "agent",
    "services list": "health",
    "services ls": "health",
    "start": "agent",
    "status": "members",
    "stop": "leave",
}
"""Words that people try, and the commands that do what they want."""


def synopsis(name: str) -> str:
    """Return what a command or group does, in a few words."""
    return _SYNOPSES[name]


def overview(group: str, names: Sequence[str]) -> str:
    """Return the help of a group of commands, such as ``kv``, or of all (``""``)."""
    if group:
        head = (
            f"Usage: pyconsul {group} <subcommand> [options] [args]\n\n"
            f"  {_SYNOPSES[group]}. Every subcommand explains itself with -h.\n\n"
            "Subcommands:"
        )
    else:
        head = (
            "Usage: pyconsul [--version] [--help] <command> [<args>]\n\n"
            "Available commands are:"
        )
    width = max(map(len, names)) + 4
    rows = (
        f"    {name.ljust(width)}{synopsis(f'{group} {name}'.strip())}"
        for name in names
    )
    return "\n".join([head, *rows])
