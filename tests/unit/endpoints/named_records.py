"""Raft commands that write one record of every kind, for ``test_unrelated_writes.py``.

The records of two different names share nothing. The keys of each dict name the table
that a command changes.
"""

from __future__ import annotations

import zlib

import msgspec
from log_histories import uuid
from random_writes import upsert

from pyconsul.endpoints.federation import areas
from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import acl_delete_command, acl_write_command
from pyconsul.state.tables import declared, virtual_ips
from pyconsul.state.tables.peerings import encode_command
from pyconsul.types import acl, messages, records
from pyconsul.types.areas import Area
from pyconsul.types.coordinates import Coord, Coordinate
from pyconsul.types.kv.history import HistoryCommand, Retention
from pyconsul.types.overrides.records import Override, OverrideCommand
from pyconsul.types.peering.commands import PeeringDelete, PeeringWrite
from pyconsul.types.peering.records import Peering, PeeringState
from pyconsul.types.prepared_queries import (
    PreparedQuery,
    PreparedQueryRequest,
    ServiceQuery,
)


def id_of(name):
    """Return the ID of all records with this name."""
    return f"{zlib.crc32(name.encode()):08x}{uuid(1)[8:]}"


def secret_of(name):
    return id_of(f"secret of {name}")


def enable_history():
    """Return the command that records the history of all keys."""
    retention = Retention(prefix="", max_versions=9, max_age=10**18, max_bytes=10**6)
    return commands.encode_kv_history(
        HistoryCommand(op="enable", stamp=records.Stamp(time=1), retention=retention)
    )


def writes(name, version):
    """Yield the commands that create the records, or change them to a new version."""
    key, text = id_of(name), f"v{version}"
    yield "nodes", _register(name, id=key, address=f"127.0.0.{version}")
    service = records.NodeService(service=name, tags=[text])
    yield "services", _register(name, service=service)
    proxy = records.NodeService(
        service=f"{name}-proxy",
        kind="connect-proxy",
        port=version,
        proxy={"DestinationServiceName": name},
    )
    yield "services", _register(name, service=proxy)
    for service_id in ("", name):
        check = records.HealthCheck(
            check_id=f"up-{service_id}",
            service_id=service_id,
            status="passing",
            output=text,
        )
        yield "checks", _register(name, check=check)
    rule = Override(name=name, service=name, weight=version)
    yield "overrides", _override(rule)
    coordinate = Coordinate(node=name, coord=Coord(vec=[version] * 8))
    yield "coordinates", commands.encode_coordinates([coordinate])
    yield "sessions", _session("create", records.Session(id=key, node=name, name=text))
    yield "keys", _kv("set", f"{name}/key", text.encode())
    area = Area(id=key, peer_datacenter=text)
    yield "areas", _kv("set", areas.PREFIX + key, msgspec.json.encode(area))
    yield "queries", _query("update", name, text)
    yield "virtual IPs", virtual_ips.encode_change({name: int(key[:6], 16)}, [])
    state = {"Datacenter": name, "PrimaryModifyIndex": version}
    yield "federation", commands.encode_plain(30, {"Op": "upsert", "State": state})
    peering = Peering(id=key, name=name, meta={"version": text})
    yield "peerings", encode_command(PeeringWrite(peering=peering))
    for kind, entry_name, fields in _entries(name):
        yield kind, upsert(kind, entry_name, Meta={"version": text}, **fields)
    for table, record in _acl_records(name, text):
        yield table.name, acl_write_command(table, [record])


def deletions(name):
    """Yield the commands that delete the records of ``writes``."""
    key = id_of(name)
    for table, record in reversed(_acl_records(name, "")):
        yield table.name, acl_delete_command(table, [table.key(record)])
    for kind, entry_name, fields in reversed(_entries(name)):
        yield kind, upsert(kind, entry_name, "delete", **fields)
    state = {"Datacenter": name}
    yield "federation", commands.encode_plain(30, {"Op": "delete", "State": state})
    yield "virtual IPs", virtual_ips.encode_change({}, [name])
    ended = Peering(id=key, name=name, state=PeeringState.DELETING, deleted_at=1)
    yield "peerings", encode_command(PeeringWrite(peering=ended))
    yield "peerings", encode_command(PeeringDelete(name=name))
    yield "queries", _query("delete", name, "")
    yield "areas", _kv("delete", areas.PREFIX + key)
    yield "keys", _kv("delete-tree", f"{name}/")
    yield "sessions", _session("destroy", records.Session(id=key))
    yield "overrides", _override(Override(name=name), delete=True)
    for table, part in (
        ("checks", {"check_id": f"up-{name}"}),
        ("checks", {"check_id": "up-"}),
        ("services", {"service_id": f"{name}-proxy"}),
        ("services", {"service_id": name}),
        ("nodes", {}),
    ):
        request = messages.DeregisterRequest(node=name, **part)
        yield table, commands.encode_deregister(request)


def _register(node, **fields):
    request = messages.RegisterRequest(
        node=node, skip_node_update="address" not in fields, **fields
    )
    return commands.encode_register(request)


def _override(rule, delete=False):
    command = OverrideCommand(rule=rule, delete=delete, group_max=9, total_max=999)
    return commands.encode_override(command)


def _session(op, session):
    return commands.encode_session(messages.SessionRequest(op=op, session=session))


def _kv(op, key, value=b""):
    entry = records.DirEntry(key=key, value=value, stamp=records.Stamp(time=1))
    return commands.encode_kvs(messages.KVSRequest(op=op, dir_ent=entry))


def _query(op, name, text):
    query = PreparedQuery(id=id_of(name), name=name, service=ServiceQuery(service=text))
    return commands.encode_prepared_query(PreparedQueryRequest(op=op, query=query))


def _entries(name):
    services = [{"Name": name}]
    listener = {"Port": 80, "Protocol": "tcp", "Services": services}
    source = {"Name": f"{name}-caller", "Action": "allow", "LegacyID": id_of(name)}
    return [
        ("service-defaults", name, {}),
        ("service-resolver", name, {}),
        ("service-intentions", name, {"Sources": [source]}),
        ("terminating-gateway", f"{name}-exit", {"Services": services}),
        ("ingress-gateway", f"{name}-door", {"Listeners": [listener]}),
    ]


def _acl_records(name, text):
    key = id_of(name)
    policies = [acl.ACLTokenPolicyLink(id=key)]
    token = acl.ACLToken(
        accessor_id=key,
        secret_id=secret_of(name),
        description=text,
        policies=policies,
        roles=[acl.ACLTokenRoleLink(id=key)],
    )
    named = {"name": name, "description": text}
    return [
        (declared.POLICIES, acl.ACLPolicy(id=key, **named)),
        (declared.ROLES, acl.ACLRole(id=key, policies=policies, **named)),
        (declared.TOKENS, token),
        (declared.AUTH_METHODS, acl.ACLAuthMethod(**named)),
        (
            declared.BINDING_RULES,
            acl.ACLBindingRule(id=key, auth_method=name, description=text),
        ),
    ]
