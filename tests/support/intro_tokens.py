"""Intro tokens for ``auto_config``, and the server settings that accept them."""

import time

import jwt
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

_KEY = ec.generate_private_key(ec.SECP256R1())
_PUBLIC = _KEY.public_key().public_bytes(
    Encoding.PEM, PublicFormat.SubjectPublicKeyInfo
)


def authorization(**static):
    """Return a server's ``auto_config`` block."""
    default = {
        "jwt_validation_pub_keys": [_PUBLIC.decode()],
        "jwt_supported_algs": ["ES256"],
        "claim_mappings": {"node": "node"},
        "claim_assertions": ['value.node == "${node}"'],
    }
    return {"authorization": {"enabled": True, "static": default | static}}


def intro_token(node):
    now = int(time.time())
    return jwt.encode({"node": node, "nbf": now - 60, "exp": now + 7200}, _KEY, "ES256")
