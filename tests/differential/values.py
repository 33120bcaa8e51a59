"""Generate JSON bodies from the declared fields of a struct.

The pools of names are small, so that records often refer to each other. A string field
that has no pool gets one of the words that its documentation quotes.
"""

import ast
import base64
import inspect
import itertools
import re
import sys
from functools import cache

import msgspec

from pyconsul.types.gotime import Time
from pyconsul.types.wire_fields import wire_fields

SERVICES = ("web", "api", "db", "admin")
GATEWAYS = ("edge", "gate")
NODES = ("n1", "n2", "n3")
PEERS = ("east", "west")
PROTOCOLS = ("http", "http", "http", "tcp", "http2", "grpc")
SUBSETS = ("v1", "v2")
_CHECKS = ("c1", "c2", "c3")
_HEADERS = ("x-a", "X-B")
_PATHS = ("/", "/a", "/b/")
_ADDRESSES = ("127.0.0.2", "127.0.0.3", "::1", "localhost")
_VERSIONS = ("TLS_AUTO", "TLSv1_1", "TLSv1_2", "TLSv1_3")
_ODD = ("", "*", "Web", "API", "a.b", "a b", "é", "default", "HTTP")


def _pools(**pools):
    return {name: pool for names, pool in pools.items() for name in names.split("_or_")}


STRINGS = _pools(
    Name_or_Service_or_ServiceName_or_ServiceID_or_ID=SERVICES,
    DestinationName_or_DestinationServiceName_or_DestinationServiceID=SERVICES,
    ServiceSubset_or_DefaultSubset_or_Subsets=SUBSETS,
    Failover=("*", "*", *SUBSETS),
    Protocol=PROTOCOLS,
    Peer_or_DestinationPeer=PEERS,
    Datacenter_or_Datacenters=("dc1", "dc2", "dc3"),
    Namespace_or_Partition_or_DestinationNamespace_or_DestinationPartition=("default",),
    Node_or_NodeName=NODES,
    CheckID_or_IgnoreCheckIDs=_CHECKS,
    Status=("passing", "passing", "warning", "critical"),
    Address_or_Addresses_or_LocalBindAddress_or_LocalServiceAddress=_ADDRESSES,
    TaggedAddresses=("lan", "wan", "lan_ipv4", "virtual", "consul-virtual"),
    Path_or_PathExact_or_PathPrefix_or_PrefixRewrite_or_Value=_PATHS,
    Add_or_Set_or_Remove_or_HeaderName=_HEADERS,
    Method_or_Methods=("GET", "post"),
    Hosts_or_Hostname_or_Hostnames=("a.example", "b.example", "*.example"),
    TLSMinVersion_or_TLSMaxVersion_or_MinVersion_or_MaxVersion=_VERSIONS,
    CipherSuites=("TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",),
    Filter=("Service.Meta.a == a", "a in Service.Tags"),
    SectionName=("http", "tcp"),
    URI=("https://127.0.0.1:1/keys",),
    JWKS=("e30=",),
    JSONFormat=('{"a": "b"}',),
    EnvoyListenerJSON_or_EnvoyClusterJSON=("{}",),
    DestinationType=("service", "prepared_query"),
    MutualTLSMode=("strict", "permissive"),
    TTL=("1h", "90m"),
) | {
    "Source.Name": (*SERVICES, "*"),
    "IngressService.Name": (*SERVICES, "*"),
    "LinkedService.Name": (*SERVICES, "*"),
    "ExportedService.Name": (*SERVICES, "*"),
    "ResourceReference.Name": GATEWAYS,
    "APIGatewayListener.Name": ("http", "tcp"),
    "IntentionJWTProvider.Name": GATEWAYS,
    "ProxyConfig.Mode": ("direct", "transparent"),
}
"""The values of ``Field`` or ``Struct.Field``. For a map, they are the keys."""
_NUMBERS = {"Port": (80, 8080, 8443), "Weight": (0, 50, 100)}
_FREE_FORM = (
    *({"protocol": protocol} for protocol in PROTOCOLS),
    {"a": 1, "b": [1.5, "x"], "c": {"d": True, "e": None}},
    {"Protocol": "http"},
    {"protocol": "HTTP"},
    {"protocol": "http", "local_request_timeout_ms": 5},
    {"protocol": 1},
)
_COMPUTED = ("CreateIndex", "ModifyIndex", "Hash", "PeerName", "SidecarService")


@cache
def _quoted_words():
    """Map ``Struct.Field``, in lower case, to the values that the manual lists."""
    words = {}
    for name, module in [*sys.modules.items()]:
        if not name.startswith(("pyconsul.entry_kinds", "pyconsul.types.proxy_config")):
            continue
        for node in ast.parse(inspect.getsource(module)).body:
            members = node.body if isinstance(node, ast.ClassDef) else ()
            for field, text in itertools.pairwise(members):
                if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr):
                    call = field.value if isinstance(field.value, ast.Call) else None
                    is_renamed = call and getattr(call.func, "id", "") == "wire_name"
                    spelled = call.args[0].value if is_renamed else field.target.id
                    key = f"{node.name}.{spelled.replace('_', '')}".lower()
                    quoted = re.findall(r"`([^`]+)`", text.value.value)
                    words[key] = [w for w in quoted if not re.match("[A-Z][a-z]", w)]
    return words


@cache
def settable_fields(struct):
    """Return the definitions of a record's fields, except its times and hashes."""
    fields = [
        (info.name, info.type, msgspec.field(name=info.encode_name, default=None))
        for info in msgspec.structs.fields(struct)
        if info.type not in (Time, bytes)
    ]
    return wire_fields(msgspec.defstruct(struct.__name__, fields))


class Values:
    """Draws values for ``wire_fields.Field`` definitions.

    ``oddity`` is the share of strings and numbers that are unusual or invalid.
    """

    def __init__(self, random, oddity=0.03):
        self.random, self.oddity = random, oddity

    def text(self, pool):
        """Return an item of ``pool``, or sometimes an unusual string."""
        is_odd = self.random.random() < self.oddity
        return self.random.choice(_ODD if is_odd else pool)

    def struct(self, fields, owner="", count=2.0):
        """Return a dict that sets about ``count`` fields, and usually the name."""
        share = min(0.6, count / len(fields))
        return {
            field.name: self.field(field, owner)
            for field in fields
            if self.random.random() < self._chance(field, share)
        }

    def _chance(self, field, share):
        if field.name in _COMPUTED:
            return 0
        if field.unsupported or field.feature or "SamenessGroup" in field.name:
            return share / 10
        return 0.9 if field.name in ("Name", "Service") else share

    def field(self, field, owner=""):
        """Return a value for a field of the struct that is named ``owner``."""
        size = self.random.choice((0, 1, 1, 1, 1, 1, 2, 2, 3))
        if field.form == "list":
            return [self.item(field, owner) for _ in range(size)]
        if field.form == "map" and field.of == "any":
            return dict(self.random.choice(_FREE_FORM))
        if field.form == "map":
            keys = STRINGS.get(field.name, ("a", "b"))
            return {self.text(keys): self.item(field, owner) for _ in range(size)}
        return self.item(field, owner)

    def item(self, field, owner):
        """Return one item of a list or map, or the value of another field."""
        random = self.random
        match field.of:
            case tuple():
                return self.struct(field.of, field.struct_name)
            case "str":
                key = f"{owner}.{field.name}"
                pool = STRINGS.get(key) or STRINGS.get(field.name)
                return self.text(pool or _quoted_words().get(key.lower()) or "ab")
            case "bool":
                return random.random() < 0.8
            case "duration" | "nanoseconds":
                return random.choice(("0s", "2s", "1500ms", "1h"))
            case "bytes":
                return base64.b64encode(random.randbytes(3)).decode()
            case "any" | "time":
                return None
        if random.random() < self.oddity:
            return random.choice((-1, 0, 65536, 2**31, 2**32))
        return random.choice(_NUMBERS.get(field.name, (0, 1, 2, 50, 100)))

    def change(self, body, fields, owner=""):
        """Set, extend or remove one field at any depth of ``body``, in place."""
        random = self.random
        weights = [
            self._chance(field, 0.5) * (3 if isinstance(field.of, tuple) else 1)
            for field in fields
        ]
        field = random.choices(fields, weights)[0]
        value, draw = body.get(field.name), random.random()
        if value and isinstance(field.of, tuple) and draw < 0.7:
            if field.form in ("list", "map"):
                items = value if field.form == "list" else [*value.values()]
                value = random.choice(items)
            self.change(value, field.of, field.struct_name)
        elif value and field.form == "list" and draw < 0.85:
            value.append(self.item(field, owner))
        elif value and draw > 0.9:
            del body[field.name]
        else:
            body[field.name] = self.field(field, owner)
