"""The classification of every command, and the slips that it accepts."""

import shlex
from dataclasses import dataclass

from pyconsul.cli.main import COMMANDS, load_command
from pyconsul_client.commandline import SERVER_FLAGS

READING = {
    *(name for name in COMMANDS if name.split()[-1] in ("list", "read")),
    *"""\
acl advice check, acl explain, acl templated-policy preview,
catalog datacenters, catalog nodes, catalog services, changes, completion show,
connect ca get-config, debug, doctor, health, info, intention advice, intention check,
intention get, intention match, kv diff, kv export, kv get, members, migrate check,
migrate status, monitor, operator area members, operator autopilot get-config,
operator autopilot state, operator raft list-peers, operator replication,
operator upgrade check, operator usage instances, peering exported-services,
rollout status, rollout wait, rtt, services exported-services, snapshot decode,
snapshot inspect, topology, troubleshoot ports, troubleshoot proxy,
troubleshoot upstreams, validate, version, wait, watch""".replace("\n", " ").split(
        ", "
    ),
}
"""The commands that change nothing, apart from writing a report."""

SERVING = {
    "agent",
    "connect envoy",
    "connect proxy",
    "external-checks",
    "snapshot agent",
    "watch alerts",
}
"""The daemons, which report no result and have tests of their settings."""


@dataclass(frozen=True)
class Use:
    """A command's correct arguments, from which the slips are derived.

    Each value is emptied in turn. One that ``<refers>`` to a record or a file is also
    replaced by a missing one, and an ID by a name. A secret replaces a token's ID, and
    each ID of a deletion.
    """

    arguments: str
    is_local: bool = False
    """The record exists only in one datacenter or agent."""
    succeeds: bool = True
    """If false, only the slips run, because the site lacks what the command needs."""
    slips: tuple[str, ...] = ()
    """Additional wrong arguments."""


def _only_slips(*slips):
    return Use("", succeeds=False, slips=slips)


CHANGING = {
    "acl auth-method create": _only_slips(
        "-name= -type=jwt", "-name=new -type=", "-name=new -type=jwt -config=@empty"
    ),
    "acl auth-method delete": Use(
        "-name=<ci>", is_local=True, slips=("-name={secret}",)
    ),
    "acl auth-method update": Use(
        "-name=<ci> -description=new", is_local=True, slips=("-name=ci -config=@empty",)
    ),
    "acl binding-rule create": Use("-method=<ci> -bind-name=api", is_local=True),
    "acl binding-rule delete": Use("-id=<{rule}>", is_local=True),
    "acl binding-rule update": Use(
        "-id=<{rule}> -selector=value.node==api",
        is_local=True,
        slips=("-id={rule} -description=",),
    ),
    "acl bootstrap": Use("<empty>", succeeds=False),
    "acl policy create": Use(
        "-name=new", slips=("-name=shop", "-name=x -rules=@missing")
    ),
    "acl policy delete": Use(
        "-id=<{policy}>", slips=("-name=missing", "-name={policy}")
    ),
    "acl policy update": Use(
        "-id=<{policy}> -rules='operator=\"read\"'",
        slips=(
            "-name=shop -rules=@empty",
            "-name=shop -rules=-",
            "-name=missing",
            "-name=shop -description=",
            "-name=shop -valid-datacenter=",
        ),
    ),
    "acl role create": Use("-name=new -policy-id=<{policy}>"),
    "acl role delete": Use("-id=<{role}>", slips=("-name=missing", "-name={role}")),
    "acl role update": Use(
        "-id=<{role}> -service-identity=api",
        slips=(
            "-id={role} -policy-name=missing",
            "-id={role} -policy-name=",
            "-id={role} -description=",
        ),
    ),
    "acl set-agent-token": Use("<dns> {secret}"),
    "acl token clone": Use("-accessor-id=<{token}>"),
    "acl token create": Use("-policy-id=<{policy}> -role-name=<shop>"),
    "acl token delete": Use(
        "-accessor-id=<{token}>",
        slips=(
            "-id={secret}",
            "-accessor-id='{secret} '",
            "-accessor-id={secret} -datacenter=dc2",
            "-accessor-id={secret} -token={local_secret}",
            "-accessor-id={secret} -http-addr={closed}",
            "-accessor-id={local_secret}",
            "-accessor-id={local} -datacenter=dc2",
        ),
    ),
    "acl token update": Use(
        "-accessor-id=<{token}> -append-service-identity=api",
        slips=(
            "-accessor-id={token} -description=",
            "-accessor-id={token} -policy-name=",
            "-accessor-id={token} -policy-name=missing",
            "-accessor-id={token} -role-id=",
        ),
    ),
    "completion install": Use("<bash>"),
    "config delete": Use(
        "-kind=<service-defaults> -name=<web>",
        slips=(
            "-filename=staging.hcl",
            "-filename=proxy-web.hcl",
            "-kind=proxy-defaults -name=web",
            "-kind=proxy-defaults -name=typo",
        ),
    ),
    "config write": Use(
        "<entry.hcl>",
        slips=(
            "empty.hcl",
            "staging.hcl",
            "partition.hcl",
            "source.hcl",
            "proxy-web.hcl",
            "proxy-typo.hcl",
        ),
    ),
    "connect ca set-config": Use(
        "-config-file=<ca.json>", slips=("-config-file=empty",)
    ),
    "connect expose": Use(
        "-ingress-gateway=edge -service=web -port=8080 -protocol=http"
    ),
    "connect redirect-traffic": _only_slips(
        "-proxy-uid=1 -proxy-id=missing",
        "-proxy-uid=1 -proxy-id=web-1",
        "-proxy-uid= -proxy-id=missing",
    ),
    "event": Use("-name=deploy"),
    "exec": Use("-wait=500ms -node=<n1> true", succeeds=False),
    "force-leave": Use("<n3>", succeeds=False),
    "intention create": Use(
        "api pay", slips=("web db", "staging/api cart", "api staging/cart")
    ),
    "intention delete": Use(
        "<web> <db>", slips=("{unknown}", "staging/web db", "web staging/db")
    ),
    "join": _only_slips("''", "{closed}", "{n2}"),
    "keygen": Use("-out=new.key", slips=("-out=web.hcl",)),
    "keyring": Use(
        "-install={other_key}",
        succeeds=False,
        slips=(
            "-use={other_key}",
            "-remove={other_key}",
            "-remove={other_key} -without=far",
            "-remove={key}",
            "-remove=",
        ),
    ),
    "kv delete": Use("<shop/a>", is_local=True, slips=("-recurse ''",)),
    "kv history": Use("-purge <shop/a>", is_local=True),
    "kv import": Use("@keys.json", slips=("@empty", "@missing", "-")),
    "kv put": Use(
        "shop/a 2",
        slips=(
            "shop/a @missing",
            "-acquire -session={unknown} shop/a 2",
            "-release -session={unknown} shop/a 2",
            "-acquire -session= shop/a 2",
        ),
    ),
    "kv rollback": Use(
        "-at={index} <shop/a>", is_local=True, slips=("-at={index} shop/b",)
    ),
    "kv sync": Use("<tree> shop", slips=("-prune empty shop",)),
    "leave": _only_slips("n2", "-config-dir=missing"),
    "lock": Use("jobs/a true", slips=("-datacenter=nowhere jobs/a true",)),
    "login": Use(
        "-method=<ci> -bearer-token-file=<bearer> -token-sink-file=sink", is_local=True
    ),
    "logout": _only_slips(
        "-token={secret}", "-token={unknown}", "-token={token}", "-token-file=empty"
    ),
    "maint": Use(
        "-enable -service=<web-1>",
        is_local=True,
        slips=(
            "-enable -service=web",
            "-disable -service=web",
            "-enable -node=missing",
            "-enable -node=",
            "-enable web-1",
        ),
    ),
    "migrate hand-back": Use("-data-dir=<tree>", succeeds=False),
    "migrate restore-virtual-ips": _only_slips("''", "empty", "missing", "web.hcl"),
    "operator area create": Use("-peer-datacenter=near"),
    "operator area delete": Use(
        "-peer-datacenter=<far>", is_local=True, slips=("-id=far",)
    ),
    "operator area join": Use("-peer-datacenter=<far> {closed}", succeeds=False),
    "operator area update": Use("-peer-datacenter=<far> -use-tls=false", is_local=True),
    "operator autopilot dismiss": Use("<n3>", succeeds=False),
    "operator autopilot set-config": Use("-max-trailing-logs=300"),
    "operator raft remove-peer": _only_slips(
        "-id=",
        "-id=n1",
        "-id={unknown}",
        "-address=",
        "-address=n1",
        "-address={closed}",
    ),
    "operator raft transfer-leader": _only_slips("-id=", "-id=n1", "-id={unknown}"),
    "override delete": Use("<out>", is_local=True),
    "override set": Use("-drain -service=<web> web-out"),
    "peering delete": Use("-name=<west>", is_local=True),
    "peering establish": Use("-name=east -peering-token={secret}", succeeds=False),
    "peering generate-token": Use("-name=north"),
    "reload": _only_slips("-config-dir=missing", "n2"),
    "restart": _only_slips("n2", "-config-dir=missing"),
    "rollout abort": Use("<rollouts/web>", is_local=True, succeeds=False),
    "rollout pause": Use("<rollouts/web>", is_local=True),
    "rollout promote": Use("<rollouts/web>", is_local=True, succeeds=False),
    "rollout release": Use("<rollouts/web>", is_local=True),
    "rollout resume": Use("<rollouts/web>", is_local=True),
    "rollout revert": Use("<rollouts/web>", is_local=True, succeeds=False),
    "secure-init": Use("-dir=new 127.0.0.1"),
    "services deregister": Use(
        "-id=<web-1>",
        is_local=True,
        slips=(
            "-id=web",
            "-id=WEB-1",
            "-id={secret}",
            "api.hcl",
            "empty.hcl",
            "web-1",
            "api.conf",
        ),
    ),
    "services export": Use("-name=web -consumer-peers=west"),
    "services register": Use("<api.hcl>", slips=("-name=", "empty.hcl", "api.conf")),
    "snapshot restore": Use("<empty>", succeeds=False),
    "snapshot save": Use("new.snap", slips=("missing/new.snap",)),
    "tls ca create": Use("-domain=consul"),
    "tls cert create": _only_slips(
        "-server -ca=missing", "-server -ca=", "-server -ca=empty -key=empty"
    ),
}

_INTENTIONS, _DEFAULTS = "config/service-intentions", "config/service-defaults"
VALID = {
    # An empty value means that the flag is not set.
    "acl auth-method update -name=ci -description=": [],
    "acl binding-rule update -id={rule} -description=": [],
    "acl role update -id={role} -description=": [],
    "acl token update -accessor-id={token} -description=": [],
    "exec -wait=500ms -node= true": [],
    "maint -enable -service=": ["agent/checks"],
    # The empty string is a value.
    "acl policy update -name=shop -description=": ["acl/policies"],
    "acl policy update -name=shop -valid-datacenter=": ["acl/policies"],
    "acl set-agent-token dns ''": [],
    "kv delete -recurse ''": ["kv/?recurse"],
    "kv put shop/a ''": ["kv/?recurse"],
    "lock '' true": [],
    "services deregister empty.hcl": [],
    "services register empty.hcl": [],
    "tls ca create -domain=": ["files"],
    # The command ignores operands, and its output says what it has acted on.
    "maint -enable web-1": ["agent/checks"],
    "reload n2": [],
    # The primary datacenter stores the record, whichever datacenter is named.
    "acl policy create -datacenter=nowhere -name=new": ["acl/policies"],
    "acl policy delete -datacenter=nowhere -id={policy}": [
        "acl/tokens",
        "acl/policies",
        "acl/roles",
    ],
    "acl role create -datacenter=nowhere -name=new -policy-id={policy}": ["acl/roles"],
    "acl role delete -datacenter=nowhere -id={role}": ["acl/tokens", "acl/roles"],
    "acl token delete -accessor-id={local} -datacenter=dc2": ["acl/tokens"],
    "config delete -datacenter=nowhere -kind=service-defaults -name=web": [_DEFAULTS],
    "config write -datacenter=nowhere entry.hcl": [_DEFAULTS],
    "intention create -datacenter=nowhere api pay": [_INTENTIONS],
    "intention delete -datacenter=nowhere web db": [_INTENTIONS],
    # The command acts on the agent itself.
    "acl set-agent-token -datacenter=nowhere dns {secret}": [],
    "services deregister -datacenter=nowhere -id=web-1": ["agent/services"],
    "services deregister -datacenter=dc2 -id=web-1": ["agent/services"],
    "services register -datacenter=nowhere api.hcl": ["agent/services"],
    # The command ensures that a record is absent.
    "config delete -kind=service-defaults -name=missing": [],
    "intention delete missing db": [],
    "intention delete web missing": [],
    "keyring -remove={other_key} -without=far": [],
    "kv delete missing": [],
    "kv delete -http-addr={n2} shop/a": [],
    "kv delete -datacenter=dc2 shop/a": [],
    "peering delete -name=missing": [],
    "peering delete -http-addr={n2} -name=west": [],
    # Consul lacks these commands. Both report that they have affected nothing.
    "kv rollback -at={index} shop/b": [],
    "override set -drain -service=missing web-out": ["overrides"],
}
"""The slips that are valid input, as in Consul, with the state that each changes."""


def _marked(word):
    """Split an argument into its flag, its value and whether it refers to a record."""
    flag, equals, value = word.partition("=") if word[0] == "-" else ("", "", word)
    return flag + equals, value.strip("<>"), value.startswith("<")


def _correct(command):
    parts = map(_marked, shlex.split(CHANGING[command].arguments))
    return [flag + value for flag, value, _ in parts]


def correct_line(command):
    return _line(command, _correct(command))


def slips(command):
    """Return the command lines with one slip each."""
    use, right = CHANGING[command], _correct(command)
    found = []
    for at, word in enumerate(shlex.split(use.arguments)):
        flag, value, refers = _marked(word)
        wrong = [""] if value else []
        if refers:
            wrong += ["{unknown}", "shop"] if "{" in value else ["missing"]
        if refers and (value == "{token}" or ("{" in value and "delete" in command)):
            wrong.append("{secret}")
        found += ([*right[:at], flag + one, *right[at + 1 :]] for one in wrong)
    has_datacenter = {*SERVER_FLAGS} <= {*load_command(command).flags()}
    if right and has_datacenter:
        found.append(["-datacenter=nowhere", *right])
    if use.is_local:
        found.append(["-http-addr={n2}", *right])
        found += [["-datacenter=dc2", *right]] * has_datacenter
    lines = [_line(command, words) for words in found]
    return lines + [f"{command} {arguments}" for arguments in use.slips]


def _line(command, words):
    quoted = (f"'{word}'" if not word or '"' in word else word for word in words)
    return " ".join([command, *quoted])
