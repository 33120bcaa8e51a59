"""What a user types, and what ``pyconsul`` answers: text and exit status.

The recorded ``cli-*`` cases of the conformance kit have most commands and flags;
here is what they leave out. Scenes are read by ``test_cli_every_command.py``,
which runs them, and by ``test_cli_coverage.py``, which looks for gaps.

In a text, ``<uuid>``, ``<n>``, ``<size>``, ``<help>`` and ``<any>`` stand for what
differs from run to run; the rest is compared as it is.
"""

from __future__ import annotations

import re
import shlex
import sys
from dataclasses import dataclass, field

VARIABLE = {
    "<uuid>": r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}",
    "<n>": r"\d+",
    "<release>": r"\d+\.\d+\.\d+",
    "<seconds>": r"\d+\.\d\d",
    "<rtt>": r"\d+\.\d{3}",
    "<size>": r"\d+(?:\.\d)?[KM]?B",
    "<help>": r"(?s:Usage: pyconsul .+)",
    "<any>": r"(?s:.*)",
    "<base64>": r"[A-Za-z0-9+/]{43}=",
}
_TOLD = re.compile("(" + "|".join(map(re.escape, VARIABLE)) + ")")


@dataclass(frozen=True)
class Step:
    """A command with its words as for a shell, and the lines it prints.

    Where ``out`` or ``err`` is a tuple of lines, each ends with a newline.
    """

    typed: str
    out: tuple[str, ...] = ()
    err: tuple[str, ...] = ()
    status: int = 0
    given: str = ""
    env: dict[str, str] = field(default_factory=dict[str, str])
    files: dict[str, str] = field(default_factory=dict[str, str])
    """Written before: name and content."""

    @property
    def words(self) -> list[str]:
        """The words after ``pyconsul``."""
        return shlex.split(self.typed)


def pattern(lines: tuple[str, ...]) -> re.Pattern[str]:
    """Return what matches exactly these lines, variable parts aside."""
    text = "".join(line + "\n" for line in lines)
    parts = _TOLD.split(text)
    return re.compile("".join(VARIABLE.get(part) or re.escape(part) for part in parts))


HERE = f"{sys.executable} -m pyconsul.cli.main"
"""``pyconsul``, as what it runs can call it."""
CREATED = "Created remote execution session: <uuid>"
WRITTEN = "Success! Data written to: "
CAPTURE = "==> Capture validation failed: "
HEAD = "Node  Address          Status  Type    Build   Protocol  DC   Segment"
MEMBER = "n1    127.0.0.1:<n>  alive   server  1.22.0  2         dc1  <all>"
ENTRY = 'Kind = "service-defaults"\nName = "web"\nProtocol = "http"\n'
WEB_WRITTEN = "Config entry written: service-defaults/web"
SERVER_WARNING = (
    "==> WARNING: Server Certificates grants authority to become a",
    "    server and access all state in the cluster including root keys",
    "    and all ACL tokens. Do not distribute them to production hosts",
    "    that are not server nodes. Store them as securely as CA keys.",
)
SPOKEN = (
    "Consul v1.22.0",
    "Protocol 2 spoken by default, understands 2 to 3 (agent will automatically use "
    "protocol >2 when speaking to compatible agents)",
    "pyconsul v<release>",
)
NO_ADDRESS = "At least one address to join must be given"
USED = (
    "Type                 Service instances",
    "api-gateway          0",
    "connect-native       0",
    "connect-proxy        <n>",
    "ingress-gateway      0",
    "mesh-gateway         0",
    "terminating-gateway  0",
)
DECODED = (
    '{"Type":"SnapshotHeader","Data":{"LastIndex":<n>}}',
    "<any>",
    '{"Type":"KVS",<any>"Key":"zed",<any>"Value":"MQ=="<any>}',
    "<any>",
)
INSPECTED = (
    " ID           <n>-<n>-<n>",
    " Size         <n>",
    " Index        <n>",
    " Term         <n>",
    " Version      1",
    "",
    "<any>",
    " Total<any><size>",
    "",
    " Key Name      Count      Size",
    " ----          ----       ----",
    " foo/bar       1          <size>",
    " foo/x         1          <size>",
    " ----          ----       ----",
    " Total                    <size>",
)

SCENES: dict[str, tuple[Step, ...]] = {
    "changes": (
        Step("kv put lately 1", (f"{WRITTEN}lately",)),
        Step("changes", ("Time<any>key lately<any>written<any>-<any>-",)),
    ),
    "override": (
        Step("services register -name=shop -id=shop1 -tag=blue", ("<any>",)),
        Step("wait -service=shop"),
        Step(
            "override set -service=shop -tag=blue -remove-tag=blue -add-tag=live "
            "-weight=5 -reason=test live",
            (
                'Set override "live", which changes 1 instance',
                "Service  ID     Node  Change",
                "shop     shop1  n1    tag blue removed, tag live added, weight 1 -> 5",
            ),
            ('Warning: No healthy instance of "shop" with the tag "blue" remains.',),
        ),
        Step(
            "override list -service=shop -node=n1",
            ("Name  Selects<any>live  service=shop tag=blue  <any>  1 <any> test",),
        ),
        Step(
            "health -tag=blue shop",
            err=(
                'Override "live" applies <any> (test).',
                "Found no instances of shop.",
            ),
            status=2,
        ),
        Step(
            "override set -dry-run -format=json -drain -service=shop -node=n1 "
            "-service-id=typo out",
            ('<any>"Changed": 0<any>',),
            ("Warning: The rule matches no registered instance.",),
        ),
        Step(
            "override set -no-outage -drain -service=shop out",
            err=(
                '<any>No healthy instance of "shop" remains.<any>'
                "Nothing was changed. To accept the outage, omit -no-outage.",
            ),
            status=2,
        ),
        Step("override delete -dry-run live", ("Would delete <any>",), ("<any>",)),
        Step(
            "override delete -format=json live", ('<any>"Changed": 1<any>',), ("<any>",)
        ),
        *(
            Step(typed, err=(f"<any>{error}<any>",), status=1)
            for typed, error in (
                ("override delete live", "No override is named"),
                ("override set -drain -service=shop -node= out", "-node is empty"),
                ("override set -drain -service=shop -tag=a -tag=b out", "only one"),
                ("override set -weight=0 -service=shop out", "use -drain"),
                ("maint -enable -node=n1 -service=", "-service is empty"),
                ("maint -enable -node=n1 -service=shop", "Its IDs are: consul, "),
                ("maint -disable -node=typo", "is not in the catalog"),
            )
        ),
        Step(
            "maint -enable -node=n1",
            ('Node maintenance is now enabled on "n1" by the override "maint:n1"',),
            ('<any>Warning: No healthy instance of "shop" remains.<any>',),
        ),
        Step(
            "maint -node=n1",
            ("<any>ID:     shop1<any>",),
            ('Override "maint:n1" applies drain to node=n1.',),
        ),
        Step(
            "maint -disable -node=n1 -service=shop1",
            err=("<any>still drained<any>override delete maint:n1'.",),
            status=1,
        ),
        Step("maint -disable -node=n1", ('Node maintenance is now disabled on "n1"',)),
        Step("maint -enable -service=shop1", ("<any>",)),
        Step(
            "maint -disable -node=n1 -service=shop1",
            err=("The agent's own maintenance mode is still enabled.<any>",),
            status=1,
        ),
        Step("override list -format=json", ("[]",)),
        Step("services deregister -id=shop1", ("<any>",)),
    ),
    "peering": (
        Step("watch -type=service -service=consul -peer=east", out=("[]",)),
        Step(
            "peering generate-token -name=west -server-external-addresses=nonsense",
            err=("Error generating peering token for west: <any>nonsense<any>",),
            status=1,
        ),
        Step(
            "peering establish -name=east -meta=a=b -peering-token=-",
            given="e30=\n",
            err=("Error establishing peering for east: <any>addresses<any>",),
            status=1,
        ),
        Step(
            "services export -name=web -consumer-peers=a,",
            err=('Invalid -consumer-peers "a,": a name is empty',),
            status=1,
        ),
        *(
            Step(
                f"services export -name={name} -consumer-peers={peer}",
                out=(
                    f'Successfully exported service "{name}" to cluster peers "{peer}"',
                ),
            )
            for name, peer in (("web", "a"), ("db", "b"))
        ),
        Step(
            "services exported-services -filter='a in Consumers.Peers'",
            out=("Service  Consumer Peers", "web      a"),
        ),
        Step(
            "peering exported-services -name=b",
            err=("No peering with name b found.",),
            status=1,
        ),
        Step(
            "services exported-services -filter='Peer == a'",
            err=("Error while creating filter: <any>",),
            status=1,
        ),
    ),
    "rollout": (
        Step(
            "rollout status rollouts/none",
            err=("No rollout at rollouts/none, or the token cannot read its keys",),
            status=1,
        ),
        Step(
            "kv put -flags=16210313421097356768 rollouts/web/.lock "
            """'{"Limit":1,"Number":1,"Version":2,"Halt":"failed",'"""
            """'"FailedHost":"web-2","Reason":"it broke"}'""",
            (f"{WRITTEN}rollouts/web/.lock",),
        ),
        Step("rollout pause rollouts/web", ("Paused the rollout rollouts/web",)),
        Step(
            "rollout resume rollouts/web",
            (
                "Resumed the rollout rollouts/web",
                "Version 2 failed on web-2: it broke. To try it again: "
                "pyconsul rollout resume -retry -version=2 rollouts/web",
            ),
        ),
        Step(
            "rollout resume rollouts/web",
            (
                "The rollout rollouts/web is already resumed",
                "Version 2 failed on web-2: it broke. To try it again: "
                "pyconsul rollout resume -retry -version=2 rollouts/web",
            ),
        ),
        Step(
            "rollout resume -retry rollouts/web", ("Resumed the rollout rollouts/web",)
        ),
        Step(
            "rollout status rollouts/web",
            (
                "rollouts/web: version 2, waiting, 0 of 0 hosts updated",
                "No host is running.",
                "Host  Status  Version  Next",
                "",
                "Start the hosts. If they need a fix, write it and release it:",
                "  pyconsul rollout release rollouts/web",
            ),
            status=4,
        ),
        Step(
            "rollout release -format=json rollouts/web", ('<any>"Released": true<any>',)
        ),
        Step(
            "rollout release -dry-run -version=2 rollouts/web",
            ("Nothing to release: version 2 is already released",),
        ),
        *(
            Step(
                f"rollout {words} -version=1 rollouts/web",
                err=("The version is now 2, not 1. Nothing was changed",),
                status=1,
            )
            for words in ("abort", "promote -force", "resume", "revert")
        ),
        Step(
            "rollout abort rollouts/web",
            err=("The rollout rollouts/web has no change in progress",),
            status=1,
        ),
        Step(
            "rollout promote rollouts/web",
            err=("The rollout rollouts/web has no canary that waits for promotion",),
            status=1,
        ),
        Step(
            "rollout revert -to=1 rollouts/web",
            err=("-to must be an earlier release: none",),
            status=1,
        ),
        Step(
            "rollout revert -dry-run -previous -undo-file=none rollouts/web",
            err=("The rollout rollouts/web has no previous version",),
            status=1,
        ),
        Step(
            "rollout wait -timeout=1m rollouts/web",
            err=(
                "The rollout rollouts/web has no live host, or the token cannot<any>",
            ),
            status=4,
        ),
        Step(
            "kv sync -undo-file= -wait-rollout=rollouts/web -wait-timeout=1m waited w",
            ("<any>Applied 1 change.",),
            files={"waited/a": "1"},
            err=(
                "The rollout rollouts/web has no live host, or the token cannot<any>",
            ),
            status=4,
        ),
        Step(
            "rollout status -watch",
            err=("-watch needs the PREFIX of a rollout",),
            status=1,
        ),
    ),
    "kv sync": (
        Step(
            "kv sync -check -diff -expand -trim -exclude=*.md conf synced",
            ("+ synced/a/port (2 bytes)", "    +80", "Plan: 1 to add,<any>"),
            status=2,
            files={"conf/a.yaml": "port: 80\n", "conf/README.md": ""},
        ),
        Step(
            "kv sync -prune -max-deletes=0 -allow-mass-delete -undo-file=u conf synced",
            ("<any>", "Applied 2 changes."),
        ),
        Step("kv sync -undo -force -undo-file=u synced", ("<any>Applied 2 changes.",)),
        Step(
            "kv sync -watch missing synced",
            err=("Error: missing: no such file or directory",),
            status=1,
        ),
    ),
    "topology": (
        Step("topology", ("without declared calls: consul",)),
        Step("topology -svg", ("<svg xmlns=<any></svg>",)),
        Step("topology -nodes", ("Node<any>RTT from<any>passing<any>",)),
    ),
    "words before and between": (
        Step("kv -stale get x", err=("<help>",), status=1),
        Step("snapshot nothing", err=("<help>",), status=1),
        Step("kv get ---x a", err=("bad flag syntax: ---x", "<help>"), status=1),
        Step(
            "kv get -http-addr",
            err=("flag needs an argument: -http-addr", "<help>"),
            status=1,
        ),
        Step(
            "kv get -stale=maybe a",
            err=(
                'invalid boolean value "maybe" for -stale: strconv.ParseBool: '
                'parsing "maybe": invalid syntax',
                "<help>",
            ),
            status=1,
        ),
        Step(
            "operator autopilot set-config -last-contact-threshold foo",
            err=(
                'invalid value "foo" for flag -last-contact-threshold: '
                'time: invalid duration "foo"',
                "<help>",
            ),
            status=1,
        ),
        Step(
            "operator autopilot set-config -min-quorum=-1",
            err=('invalid value "-1" for flag -min-quorum: <any>', "<help>"),
            status=1,
        ),
        Step("kv get -stale true", err=("Error! No key exists at: true",), status=1),
        Step("kv get -", err=("Error! No key exists at: -",), status=1),
        Step("kv get -help", out=("<help>",)),
        Step(
            "kv get -namespace=team -",
            err=(
                "Error querying Consul agent: Unexpected response code: 400 (Invalid "
                'query parameter: "ns" - Namespaces are a Consul Enterprise feature)',
            ),
            status=1,
        ),
        Step(
            "version -h",
            out=(
                "Usage: pyconsul version [options]",
                "",
                "  Prints the Consul version that pyconsul is compatible with, and "
                "pyconsul's own",
                "  version.",
                "",
                "Command Options",
                "",
                "  -format=<value>",
                "     Output format: pretty, or json for the HTTP API's format. The",
                "     default is pretty.",
            ),
        ),
    ),
    "where the agent is": (
        Step("kv put a b", out=(WRITTEN + "a",)),
        Step(
            "kv get a",
            env={"CONSUL_HTTP_ADDR": "ftp://x"},
            err=("Error connecting to Consul agent: Unknown protocol scheme: ftp",),
            status=1,
        ),
        Step(
            "kv get -token-file=missing a",
            err=(
                "Error connecting to Consul agent: Error loading token file: open "
                "missing: no such file or directory",
            ),
            status=1,
        ),
        Step(
            "kv get a",
            env={"CONSUL_HTTP_SSL": "maybe"},
            out=("b",),
            err=("[WARN] could not parse CONSUL_HTTP_SSL",),
        ),
    ),
    "version and keys": (
        Step("version", out=SPOKEN),
        Step("-v", out=SPOKEN),
        Step("version -format=pretty", out=SPOKEN),
        Step(
            "version -format=json",
            out=(
                "{",
                '   "Version": "1.22.0",',
                '   "Revision": "",',
                '   "Prerelease": "",',
                '   "BuildDate": "0001-01-01T00:00:00Z",',
                '   "RPC": {',
                '      "Default": 2,',
                '      "Min": 2,',
                '      "Max": 3',
                "   },",
                '   "Pyconsul": "<release>"',
                "}",
            ),
        ),
        Step("version -format=xml", err=("Unknown format: xml",), status=1),
        Step("keygen", out=("<base64>",)),
    ),
    "members": (
        Step("members -filter 'Name == n1'", out=(HEAD, MEMBER)),
        Step("members -filter 'Tags.dc == dc1 and Status == 1'", out=(HEAD, MEMBER)),
        Step("members -filter 'Name == n2'", status=2),
        Step("members -partition=default", out=(HEAD, MEMBER)),
        Step(
            "members -partition=team",
            err=("-partition: Partitions are a Consul Enterprise feature",),
            status=1,
        ),
        Step(
            "force-leave -wan n1",
            err=("Error force leaving: <any>No node found with name 'n1'<any>",),
            status=1,
        ),
        Step(
            "doctor -expiry-warning=1h -max-backup-age=1h "
            "-skip=quorum,members,suspicion,tokens,acls,tls,gossip-encryption "
            "-skip=anti-entropy,backup,limits,lost-servers,gossip,rpc,clocks "
            "-skip=agent-tokens,dns,peerings,wan-gateways,wan-join,openssl "
            "-skip=connections,elections,server-errors,replication,restore-ids,leases "
            "-skip=operations,mesh-guards,mesh-settings,rollouts,crash-loop,overrides",
            out=("OK: 2 ok", "[ok] versions", "[ok] certificates"),
        ),
        Step(
            "troubleshoot ports -format=json -host=127.0.0.1 -ports=http",
            err=('-ports: "http" is not a port between 1 and 65535',),
            status=1,
        ),
        Step(
            "troubleshoot proxy -upstream-envoy-id=db -upstream-ip=240.0.0.1 "
            "-envoy-admin-endpoint=127.0.0.1:1",
            err=("Pass either -upstream-envoy-id or -upstream-ip",),
            status=1,
        ),
        Step(
            "troubleshoot upstreams -envoy-admin-endpoint=ftp://envoy",
            err=("Error reading Envoy's admin interface at ftp://envoy: <any>",),
            status=1,
        ),
        Step(
            "members -filter 'Bad == 1'",
            err=(
                "Error retrieving members: Failed to create boolean expression "
                'evaluator: Selector "Bad" is not valid',
            ),
            status=1,
        ),
    ),
    "services": (
        Step(
            "services register -name=sock -socket=/run/sock",
            out=("Registered service: sock",),
        ),
        Step(
            "services register -name=side -kind=connect-proxy",
            err=(
                'Error registering service "side": Unexpected response code: 400 '
                "(Validation failed: 2 errors occurred:",
                "\t* Port or SocketPath must be set for a connect-proxy",
                "\t* Proxy.DestinationServiceName must be non-empty for Connect "
                "proxy services)",
            ),
            status=1,
        ),
        Step(
            "services register -name=gate -kind=mesh-gateway -port=1",
            out=("Registered service: gate",),
        ),
        Step("catalog services", out=("consul", "gate", "sock")),
        Step("catalog services -peer=west", err=("No services match<any>",)),
        Step(
            "catalog services -node-meta=a",
            err=(
                'invalid value "a" for flag -node-meta: Missing "=" value in '
                "argument: a",
                "<help>",
            ),
            status=1,
        ),
        Step("services deregister -id=gate", out=("Deregistered service: gate",)),
        Step("services deregister -id=sock", out=("Deregistered service: sock",)),
    ),
    "config": (
        Step(
            "config write -cas d.hcl",
            files={"d.hcl": ENTRY},
            out=("Config entry written: service-defaults/web",),
        ),
        Step(
            "config write -cas d.hcl",
            err=("Config entry not updated: service-defaults/web",),
            status=1,
        ),
        Step(
            "config write -cas -modify-index=3 d.hcl",
            err=("Config entry not updated: service-defaults/web",),
            status=1,
        ),
        Step("config list -kind=service-defaults", out=("web",)),
        Step("config list -kind=service-defaults -filter='Name != web'"),
        Step(
            "config delete -cas -modify-index=3 -filename=d.hcl",
            err=("Config entry not deleted: service-defaults/web",),
            status=1,
        ),
        Step(
            "config delete -filename=d.hcl",
            out=("Config entry deleted: service-defaults/web",),
        ),
        Step("config list -kind=service-defaults"),
        Step(
            "config delete -filename=d.hcl -name=web",
            err=("Must specify either -filename or -kind and -name",),
            status=1,
        ),
        Step(
            "config delete -filename=none.hcl",
            err=(
                "Failed to load data: Failed to read file: open none.hcl: no such "
                "file or directory",
            ),
            status=1,
        ),
        Step(
            "config delete -kind=service-defaults -name=web",
            out=("Config entry deleted: service-defaults/web",),
        ),
    ),
    "mesh": (
        Step("config write web.hcl", files={"web.hcl": ENTRY}, out=(WEB_WRITTEN,)),
        Step(
            "config write mesh.hcl",
            files={"mesh.hcl": 'Kind = "mesh"'},
            out=("Config entry written: mesh/mesh",),
        ),
        Step("config list -kind=mesh", out=("mesh",)),
        Step(
            "connect expose -ingress-gateway=edge -service=web -port=8080"
            " -protocol=http -host=a.example -host=b.example",
            out=(
                'Successfully updated config entry for ingress service "edge"',
                'Successfully set up intention for "edge" -> "web"',
            ),
        ),
        Step(
            "connect ca set-config -config-file=ca.json -force-without-cross-signing",
            files={
                "ca.json": '{"Provider": "consul", "Config": {"LeafCertTTL": "72h"}}'
            },
            out=("Configuration updated!",),
        ),
        Step(
            "connect ca get-config",
            out=(
                "{",
                '\t"Provider": "consul",',
                '\t"Config": {',
                '\t\t"LeafCertTTL": "72h"',
                "\t},",
                '\t"State": null,',
                '\t"ForceWithoutCrossSigning": true,',
                '\t"CreateIndex": <n>,',
                '\t"ModifyIndex": <n>',
                "}",
            ),
        ),
    ),
    "snapshots": (
        Step("kv put foo/bar/baz 1", out=(WRITTEN + "foo/bar/baz",)),
        Step("kv put foo/x/y 1", out=(WRITTEN + "foo/x/y",)),
        Step("kv put zed 1", out=(WRITTEN + "zed",)),
        Step(
            "snapshot save -append-filename=version,dc,node,status x.snap",
            out=("Saved and verified snapshot to index <n>",),
        ),
        Step(
            "snapshot inspect -kvdetails -kvfilter=foo x-1.22.0-dc1-n1-leader.snap",
            out=INSPECTED,
        ),
        Step("snapshot decode x-1.22.0-dc1-n1-leader.snap", out=DECODED),
        Step(
            "snapshot save -append-filename=nope x.snap",
            err=("Error: unknown value for -append-filename: nope",),
            status=1,
        ),
        Step(
            "kv delete -recurse foo/", out=("Success! Deleted keys with prefix: foo/",)
        ),
        Step(
            "snapshot restore x-1.22.0-dc1-n1-leader.snap", out=("Restored snapshot",)
        ),
        Step("kv get -recurse foo", out=("foo/bar/baz:1", "foo/x/y:1")),
    ),
    "operator": (
        Step(
            "operator raft list-peers -detailed",
            out=(
                "Node<any>RaftProtocol  Commit Index  Trails Leader By",
                "n1<any>leader  true   3<any>  -",
            ),
        ),
        Step(
            "operator autopilot set-config -redundancy-zone-tag=zone "
            "-disable-upgrade-migration -upgrade-version-tag=v",
            out=("Configuration updated!",),
        ),
        Step(
            "operator autopilot get-config",
            out=(
                "CleanupDeadServers = true",
                "LastContactThreshold = 200ms",
                "MaxTrailingLogs = 250",
                "MinQuorum = 0",
                "ServerStabilizationTime = 10s",
                'RedundancyZoneTag = "zone"',
                "DisableUpgradeMigration = true",
                'UpgradeVersionTag = "v"',
            ),
        ),
        Step(
            "operator upgrade check -datacenter=nowhere",
            status=1,
            err=("Error querying Autopilot state: <any>No path to datacenter)",),
        ),
        Step(
            "operator replication",
            out=("dc1 is the primary datacenter: it does not replicate from another",),
        ),
        Step(
            "operator usage instances",
            out=(
                "Billable Service Instances Total: <n>",
                "",
                "Billable Services",
                "Services  Service instances",
                "<n><any><n>",
                "",
                "Connect Services",
                *USED,
            ),
        ),
        Step("operator usage instances -connect", out=("Connect Services", *USED)),
        Step(
            "operator usage instances -billable -all-datacenters",
            out=(
                "Billable Service Instances Total: <n>",
                "",
                "Billable Services",
                "Datacenter  Services  Service instances",
                "dc1         <n><any><n>",
                "Total       <n><any><n>",
            ),
        ),
        Step(
            "operator autopilot dismiss s3",
            err=(
                "Error dismissing server: Unexpected response code: 404 "
                '("s3" is not a lost server (lost servers: none))',
            ),
            status=1,
        ),
        Step(
            "operator raft transfer-leader",
            err=(
                "Error transferring leadership: Unexpected response code: 500 "
                "(there is no other voter)",
            ),
            status=1,
        ),
        Step(
            "operator raft transfer-leader -id=nope",
            err=(
                "Error transferring leadership: Unexpected response code: 500 "
                '(id "nope" was not found in the Raft configuration)',
            ),
            status=1,
        ),
    ),
    "network areas": (
        Step(
            "operator area create",
            err=("Must provide a -peer-datacenter argument",),
            status=1,
        ),
        Step(
            "operator area create -peer-datacenter=dc2 -retry-join=127.0.0.1:1 "
            "-retry-join=127.0.0.2:1",
            out=('Created area "<uuid>" with peer datacenter "dc2"!',),
        ),
        Step(
            "operator area create -peer-datacenter=dc2",
            err=(
                "Error creating area: Unexpected response code: 500 "
                '(Area with peer datacenter "dc2" already exists)',
            ),
            status=1,
        ),
        Step(
            "operator area create -peer-datacenter=dc3 -use-tls",
            out=('Created area "<uuid>" with peer datacenter "dc3"!',),
        ),
        Step(
            "operator area list",
            out=(
                "Area                                  PeerDC  RetryJoin",
                "<uuid>  dc2     127.0.0.1:1,127.0.0.2:1",
                "<uuid>  dc3     (none)",
            ),
        ),
        Step(
            "operator area members -peer-datacenter=dc2",
            out=(
                "Area<any>RTT",
                "<uuid>  n1.dc1  127.0.0.1:<n>  alive   1.22.0  2         dc1  0s",
            ),
        ),
        Step("operator area members -id=x", err=('No area with ID "x"',), status=1),
        Step(
            "operator area join -peer-datacenter=dc2 127.0.0.1:1",
            out=(
                "Address      Joined  Error",
                '127.0.0.1:1  false   failed to connect to "127.0.0.1:1": dial tcp '
                "127.0.0.1:1: connect: connection refused",
            ),
            status=1,
        ),
        Step("operator area join -id=x", err=(NO_ADDRESS,), status=1),
        Step(
            "operator area join -id=x 127.0.0.1",
            err=('No area with ID "x"',),
            status=1,
        ),
        Step(
            "operator area update -peer-datacenter=dc3 -use-tls=false",
            out=('Updated area "<uuid>"',),
        ),
        Step(
            "operator area update -id=x -use-tls",
            err=('No area with ID "x"',),
            status=1,
        ),
        Step(
            "operator area delete -id=x -peer-datacenter=dc3",
            err=("Specify either -id or -peer-datacenter",),
            status=1,
        ),
        Step(
            "operator area delete -peer-datacenter=dc2",
            out=('Deleted area "<uuid>"!',),
        ),
        Step(
            "operator area delete -peer-datacenter=dc3",
            out=('Deleted area "<uuid>"!',),
        ),
    ),
    "events and exec": (
        Step(
            f"event -name=big {'x' * 520}",
            status=1,
            err=(
                "Error firing event: Unexpected response code: 500 (1 error occurred:",
                '\t* error broadcasting event to segment "": user event exceeds '
                "configured limit of 512 bytes before encoding)",
            ),
        ),
        Step("event -name=small x", out=("Event ID: <uuid>",)),
        Step(
            "exec -prefix=_mine -verbose -wait=20s 'echo hi'",
            out=(
                CREATED,
                "Uploaded remote execution spec",
                "Fired remote execution event: <uuid>",
                "==> n1: acknowledged",
                "    n1: hi",
                "    n1:",
                "==> n1: finished with exit code 0",
                "1 / 1 node(s) completed / acknowledged",
                "Completed in <seconds> seconds",
            ),
        ),
        Step(
            "exec -service-name=consul -filter='Node.Node == n1' -batch=25% -drain=10s "
            "-healthy-for=30s -health-timeout=1m -allow-outage -skip-departed "
            "-dry-run uptime",
            out=(
                "Batch  Node  Health",
                "1      n1    passing",
                "Would drain consul in each batch for 10s",
                "Would run: uptime",
                "Would wait until the checks have passed for 30s",
            ),
            err=("Warning: No selected instance has a check<any>",),
        ),
        Step(
            "exec -node=^n1$ -wait=20s -timeout=100ms -max-failures=1 sleep 20",
            status=2,
            out=(
                "==> n1: timeout (the command exceeded -timeout, and might still run)",
                "1 node(s): 1 timeout",
            ),
        ),
        Step("exec -h -- ls", out=("<help>",)),
        Step(
            "exec -- echo -h",
            out=(
                "    n1: -h",
                "    n1:",
                "==> n1: finished with exit code 0",
                "1 / 1 node(s) completed / acknowledged",
            ),
        ),
        Step("kv get -keys _mine"),
    ),
    "watch": (
        Step("kv put w 1", out=(WRITTEN + "w",)),
        Step(
            "watch -type=key -key=w -filter=x",
            status=1,
            err=("Invalid parameters: [filter]",),
        ),
        Step("watch -type=nodes -filter='Node == nobody'", out=("[]",)),
        Step(
            "watch -type=key -key=w -handler-timeout=x true",
            status=1,
            err=(
                'invalid value "x" for flag -handler-timeout: parse error',
                "<help>",
            ),
        ),
    ),
    "debug": (
        Step(
            "debug -duration=1s",
            status=1,
            err=(CAPTURE + "duration must be longer than 10s",),
        ),
        Step(
            "debug -interval=1s",
            status=1,
            err=(CAPTURE + "interval must be longer than 5s",),
        ),
        Step(
            "debug -capture=nope", status=1, err=(CAPTURE + "target not found: nope",)
        ),
        Step(
            "debug -since=5m -capture=logs -output=recent",
            out=(
                "==> Starting debugger and capturing static information...",
                "     Agent Version: '1.22.0'",
                "             Since: '5m0s'",
                "            Output: 'recent.tar.gz'",
                "           Capture: 'logs'",
                "==> Error capturing: -since needs an agent with a log_file<any>",
                "    Saved debug archive: recent.tar.gz",
            ),
        ),
        Step("debug extra", status=1, err=("Too many arguments (expected 0, got 1)",)),
        Step(
            "debug -duration=10s -interval=10s -capture=host -capture=agent "
            "-archive=false -output=found",
            out=(
                "==> Starting debugger and capturing static information...",
                "     Agent Version: '1.22.0'",
                "          Interval: '10s'",
                "          Duration: '10s'",
                "            Output: 'found'",
                "           Capture: 'host, agent'",
                "<any>    Saved debug archive: found",
            ),
        ),
    ),
    "tls": (
        Step(
            "tls ca create -name-constraint -additional-name-constraint=example.com "
            "-cluster-id=11111111-2222-3333-4444-555555555555 -common-name=Ours "
            "-days=3 -domain=ours",
            out=("==> Saved ours-agent-ca.pem", "==> Saved ours-agent-ca-key.pem"),
        ),
        Step(
            "tls cert create -server -node=s1 -additional-dnsname=s1.example.com "
            "-additional-ipaddress=10.0.0.1 -days=2 -domain=ours -dc=east",
            out=(
                *SERVER_WARNING,
                "==> Using ours-agent-ca.pem and ours-agent-ca-key.pem",
                "==> Saved east-server-ours-0.pem",
                "==> Saved east-server-ours-0-key.pem",
            ),
        ),
        Step(
            "tls cert create -client -node=c1",
            status=1,
            err=("-node requires -server",),
        ),
    ),
    "validate": (
        Step(
            "validate -config-file=one.json -config-dir=more",
            files={
                "one.json": '{"data_dir": "data"}',
                "more/two.hcl": 'domain = "x"\n',
            },
            out=("Configuration is valid!",),
        ),
        Step(
            "validate -config-file=none.json",
            err=(
                "Config validation failed: config: Open failed on none.json. open "
                "none.json: no such file or directory",
            ),
            status=1,
        ),
    ),
    "instances with their health": (
        Step(
            "services register -name=shop -id=shop-1 -port=1 -tag=old",
            out=("Registered service: shop",),
        ),
        Step(
            "services register shop.hcl",
            files={
                "shop.hcl": 'service { name = "shop", id = "shop-2", tags = ["new"], '
                'check { name = "alive", ttl = "1h", notes = "by hand" } }'
            },
            out=("Registered service: shop",),
        ),
        Step(
            "health shop",
            out=(
                "Service  ID      Node  Address      Status    Reason",
                "shop     shop-1  n1    127.0.0.1:1  passing",
                "shop     shop-2  n1    127.0.0.1    critical  alive: by hand",
            ),
        ),
        Step(
            "health -passing -near=_agent shop",
            out=(
                "Service  ID      Node  Address      Status   Reason",
                "shop     shop-1  n1    127.0.0.1:1  passing",
            ),
        ),
        Step(
            "health -tag=new -filter 'Service.Port == 1' shop",
            err=("Found no instances of shop.",),
            status=2,
        ),
        Step("health -format=json nope", out=("[]",), status=2),
        *(
            Step(
                f"services deregister -id={name}",
                out=(f"Deregistered service: {name}",),
            )
            for name in ("shop-1", "shop-2")
        ),
    ),
    "a lock that is held": (
        Step(
            f"lock -child-exit-code jobs/a '{HERE} lock -skip-if-held jobs/a false"
            f" && {HERE} lock -skip-if-held -verbose -timeout=1ms jobs/a false'",
            out=(
                "Setting up lock at path: jobs/a/.lock",
                "Attempting lock acquisition",
                "Lock is held, nothing to do",
            ),
        ),
        Step("lock -skip-if-held jobs/a 'echo free'", out=("free",)),
        Step("lock -signal-target=child jobs/a 'echo free'", out=("free",)),
    ),
    "distances and maintenance": (
        Step("maint -enable", out=("Node maintenance is now enabled",)),
        Step(
            "maint",
            out=(
                "Node:",
                "  Name:   n1",
                "  Reason: Maintenance mode is enabled for this node, but no reason "
                "was provided. This is a default message.",
                "",
            ),
        ),
        Step("maint -disable", out=("Node maintenance is now disabled",)),
        Step(
            "rtt nobody",
            status=1,
            err=('Could not find a coordinate for node "nobody"',),
        ),
        Step(
            "join -wan",
            status=1,
            err=("At least one address to join must be specified.", "", "<help>"),
        ),
        Step("reload", out=("Configuration reload triggered",)),
    ),
}
