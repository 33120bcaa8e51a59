"""Clusters with ACLs, and requests for their tokens."""

from __future__ import annotations

from typing import Any

from endpoints_fakes import Cluster, settle

from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.context import AclOptions
from pyconsul.types.acl import (
    ACLPolicy,
    ACLPolicySetRequest,
    ACLToken,
    ACLTokenPolicyLink,
    ACLTokenSetRequest,
)
from pyconsul.types.errors import ConsulError
from pyconsul.types.messages import KVSRequest, Reply
from pyconsul.types.records import DirEntry

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"


async def founded(**acl: Any) -> Cluster:
    options = AclOptions(
        enabled=True, default_allow=False, initial_management=ROOT, **acl
    )
    cluster = Cluster(acl=options)
    AclInitializer(cluster.server).start()
    await settle()
    return cluster


async def token(cluster: Cluster, rules: str, **more: Any) -> ACLToken:
    policy = ACLPolicy(name=f"p{cluster.log.index}", rules=rules)
    args = ACLPolicySetRequest(policy=policy, token=ROOT)
    made: ACLPolicy = (await cluster.ask("ACL.PolicySet", args)).value
    given = ACLToken(policies=[ACLTokenPolicyLink(id=made.id)], **more)
    request = ACLTokenSetRequest(acl_token=given, create=True, token=ROOT)
    return (await cluster.ask("ACL.TokenSet", request)).value


async def put(cluster: Cluster, key: str, secret: str, op: str = "set") -> Reply:
    entry = DirEntry(key=key, value=b"v")
    return await cluster.ask(
        "KVS.Apply", KVSRequest(op=op, dir_ent=entry, token=secret)
    )


class Wan:
    """Other datacenters, by name; cut off while ``cut`` is true."""

    def __init__(self, *clusters: Cluster) -> None:
        self.servers = {one.server.options.datacenter: one.server for one in clusters}
        self.cut = False
        for one in clusters:
            one.server.wan = self

    def call(self, method: str, args: Any) -> Any:
        if self.cut:
            raise ConsulError("cut off")
        return self.servers[args.datacenter].call(method, args)


async def federated(*, copies_tokens: bool = True) -> tuple[Cluster, Cluster, Wan]:
    """A primary datacenter, and one that copies its ACLs."""
    first = await founded()
    options = AclOptions(
        enabled=True, default_allow=False, replicates_tokens=copies_tokens
    )
    second = Cluster(datacenter="dc2", primary_datacenter="dc1", acl=options)
    wan = Wan(first, second)
    second.server.replication.use_token(ROOT)
    second.log.lead(True)
    await settle()
    return first, second, wan


async def settled() -> None:
    for _ in range(10):
        await settle()
