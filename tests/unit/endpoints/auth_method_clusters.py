"""A cluster with an auth method, and logins to it."""

from __future__ import annotations

from typing import Any

from cryptography.hazmat.primitives.asymmetric import ec
from endpoints_fakes import Cluster, settle

from pyconsul.endpoints.acl.bootstrap import AclInitializer
from pyconsul.endpoints.context import AclOptions
from pyconsul.types.acl import (
    ACLAuthMethod,
    ACLAuthMethodSetRequest,
    ACLBindingRule,
    ACLBindingRuleSetRequest,
    ACLLoginParams,
    ACLLoginRequest,
    ACLToken,
)

ROOT = "0e2c0d8e-31a4-4d5c-8f5b-000000000001"
OLD, NEW = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
KEYS, DISCOVERY = "/keys", "/.well-known/openid-configuration"


async def cluster_with(kind: str, name: str, config: dict[str, Any]) -> Cluster:
    acl = AclOptions(enabled=True, default_allow=False, initial_management=ROOT)
    cluster = Cluster(acl=acl)
    AclInitializer(cluster.server).start()
    await settle()
    method = ACLAuthMethod(name="m", type=kind, config=config)
    await cluster.ask(
        "ACL.AuthMethodSet", ACLAuthMethodSetRequest(auth_method=method, token=ROOT)
    )
    rule = ACLBindingRule(auth_method="m", bind_type="service", bind_name=name)
    await cluster.ask(
        "ACL.BindingRuleSet", ACLBindingRuleSetRequest(binding_rule=rule, token=ROOT)
    )
    return cluster


async def login(cluster: Cluster, bearer: str) -> str:
    auth = ACLLoginParams(auth_method="m", bearer_token=bearer)
    token: ACLToken = (await cluster.ask("ACL.Login", ACLLoginRequest(auth=auth))).value
    return (token.service_identities or [])[0].service_name
