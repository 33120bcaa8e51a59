"""Generate config entries of every kind from the kinds' declarations."""

import datetime
import json
from functools import cache

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from differential.values import GATEWAYS, PROTOCOLS, SERVICES, SUBSETS
from pyconsul.endpoints.connect.config_entry import normalise
from pyconsul.entry_kinds.base import Role
from pyconsul.entry_kinds.registry import KINDS
from pyconsul.http.bodies.decoding import DecodeError
from pyconsul.http.routes.config_entries import decode_entry
from pyconsul.types.errors import ConsulError

WRITABLE = tuple(name for name, kind in KINDS.items() if not kind.IS_COMPUTED)


@cache
def key_pair():
    """Return a self-signed certificate, its private key and its public key, in PEM."""
    key = ec.derive_private_key(53, ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "a.example")])
    start, end = (datetime.datetime(year, 1, 1) for year in (2020, 2120))
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end)
    pem = serialization.Encoding.PEM
    parts = (
        builder.sign(key, hashes.SHA256()).public_bytes(pem),
        key.private_bytes(
            pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        ),
        key.public_key().public_bytes(
            pem, serialization.PublicFormat.SubjectPublicKeyInfo
        ),
    )
    return tuple(part.decode() for part in parts)


def is_valid(entry):
    """Return whether pyconsul accepts an entry, apart from its references."""
    try:
        normalise(decode_entry(json.dumps(entry).encode()))
    except ConsulError, DecodeError:
        return False
    return True


def entry_name(values, kind):
    """Return a name for an entry of this kind."""
    struct = KINDS[kind]
    if fixed := struct.FIXED_NAME or struct.EXAMPLE.get("Name"):
        return fixed
    names = SERVICES if struct.ROLES & Role.CHAIN_INPUT else GATEWAYS
    # Consul accepts some entries without a name, but then cannot delete them.
    return values.text((*SERVICES, "*") if "intentions" in kind else names) or "web"


def config_entry(values, kind, *, changes=3, invalid=0.05):
    """Return the JSON body of an entry, which has about ``changes`` random fields.

    With the probability ``invalid``, the last change is kept even if it is invalid.
    """
    struct, random = KINDS[kind], values.random
    entry = {"Kind": kind, **_start(values, kind)}
    if struct.HAS_NAME:
        entry["Name"] = entry_name(values, kind)
    fixed = ("Kind", "Name", *struct.COMPUTED_FIELDS)
    fields = [field for field in struct.definitions() if field.name not in fixed]
    for _ in range(random.randint(0, 2 * changes)):
        changed = json.loads(json.dumps(entry))
        values.change(changed, fields, struct.__name__)
        if is_valid(changed):
            entry = changed
    if random.random() < invalid:
        values.change(entry, fields, struct.__name__)
    return entry


def _start(values, kind):
    """Return the fields to begin with, which often refer to other entries."""
    choose = values.random.choice

    def service(*others):
        return values.text((*SERVICES, *others))

    def target():
        return {"Service": service(""), "ServiceSubset": choose(("", "", "", *SUBSETS))}

    def remote():
        return {
            "Service": service(),
            **choose(({"Peer": "east"}, {"Datacenter": "dc2"})),
        }

    match kind:
        case "service-defaults":
            outside = {"Destination": {"Addresses": ["a.example"], "Port": 443}}
            other = choose((*[{}] * 8, outside, {"ExternalSNI": "a.example"}))
            return {"Protocol": choose(("", *PROTOCOLS)), **other}
        case "proxy-defaults":
            null = choose((*[{}] * 20, {"a": [None]}))
            return {"Config": {"protocol": choose(PROTOCOLS), **null}}
        case "service-resolver":
            subsets = {name: {} for name in SUBSETS if values.random.random() < 0.5}
            targets = {"Targets": [choose((target, remote))() for _ in range(2)]}
            onward = choose((target(), target(), remote()))
            plan = choose((target(), targets, {"Datacenters": ["dc2"]}))
            failover = {"Failover": {choose(("*", *subsets)): plan}}
            return {"Subsets": subsets} | choose(({}, {"Redirect": onward}, failover))
        case "service-splitter":
            weights = choose(((100,), (50, 50), (33.33, 66.67), (0, 100)))
            return {"Splits": [{"Weight": weight, **target()} for weight in weights]}
        case "service-router":
            return {"Routes": [{"Destination": target()}]}
        case "service-intentions":
            rule = {"Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/a"}}]}
            jwt = {"JWT": {"Providers": [{"Name": values.text(GATEWAYS)}]}}
            source = {"Name": service("*"), **choose((rule, {"Action": "allow"}))}
            return {"Sources": [source], **choose(({}, {}, {}, jwt))}
        case "ingress-gateway":
            listener = {"Port": 80, "Protocol": choose(PROTOCOLS)}
            return {"Listeners": [listener | {"Services": [{"Name": service("*")}]}]}
        case "terminating-gateway":
            return {"Services": [{"Name": service("*")}]}
        case "exported-services":
            consumers = [{"Peer": "east"}]
            return {"Services": [{"Name": service("*"), "Consumers": consumers}]}
        case "inline-certificate":
            return {"Certificate": key_pair()[0], "PrivateKey": key_pair()[1]}
    example = json.dumps(KINDS[kind].EXAMPLE).replace("id.example.com", "localhost")
    return json.loads(example.replace('"web"', json.dumps(service())))
