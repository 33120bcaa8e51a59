"""Sample ACL policies, roles, tokens and an auth method for the web UI demo."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from ui_data import KEYS, Api

ANONYMOUS = "00000000-0000-0000-0000-000000000002"
POLICIES = {
    "read-only": (
        "Read everything except ACLs and the payment credentials",
        'agent_prefix "" { policy = "read" }',
        'node_prefix "" { policy = "read" }',
        'service_prefix "" { policy = "read" }',
        'session_prefix "" { policy = "read" }',
        'key_prefix "" { policy = "read" }',
        'key "config/prod/payments/api-token" { policy = "deny" }',
        'operator = "read"',
    ),
    "payments-config": (
        "Read the configuration of payments",
        'key_prefix "config/prod/payments/" { policy = "read" }',
    ),
    "deploy": (
        "Change configuration and publish releases",
        'key_prefix "config/" { policy = "write" }',
        'key_prefix "release/" { policy = "write" }',
        'session_prefix "app-" { policy = "write" }',
    ),
}
"""The description and rules of each policy."""


def fill_acls(api: Api) -> Api:
    """Create the ACL records, and return the API with the release pipeline's token."""
    for name, (description, *rules) in POLICIES.items():
        policy = {"Name": name, "Description": description, "Rules": "\n".join(rules)}
        api.put("acl/policy", policy)
    anonymous = {"Description": "Anonymous Token", "Policies": [{"Name": "read-only"}]}
    api.put(f"acl/token/{ANONYMOUS}", anonymous)
    role = {"Name": "release-engineer", "Description": "Deploys the shop"}
    api.put("acl/role", role | {"Policies": [{"Name": "deploy"}]})
    for name in ("web", "checkout", "payments"):
        token = {
            "Description": f"Service {name}",
            "ServiceIdentities": [{"ServiceName": name}],
            "Policies": [{"Name": "payments-config"}] if name == "payments" else [],
        }
        api.put("acl/token", token)
    pipeline = {"Description": "Release pipeline", "ExpirationTTL": "24h"}
    created = api.put("acl/token", pipeline | {"Roles": [{"Name": role["Name"]}]})
    key = "config/staging/checkout/limits/rps"
    # Use the token, so that there is advice about it.
    deployer = Api(api.url, created["SecretID"])
    deployer.put(f"kv/{key}", KEYS[key].encode())

    signer = ec.generate_private_key(ec.SECP256R1()).public_key()
    pem = signer.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    method = {"Name": "ci", "Type": "jwt", "Description": "Jobs of the CI system"}
    config = {"JWTValidationPubKeys": [pem], "JWTSupportedAlgs": ["ES256"]}
    api.put("acl/auth-method", method | {"Config": config, "MaxTokenTTL": "1h"})
    rule = {"AuthMethod": "ci", "BindType": "role", "BindName": role["Name"]}
    api.put("acl/binding-rule", rule)
    return deployer
