"""A new client agent that is told everything by servers, for a signed token."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from typing import Any

import jwt
import pytest
from certificates import server_files
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from pyconsul.agent.cluster.auto_config import FILE, auto_config_options
from pyconsul.agent.cluster.auto_config import fetch_auto_config as told_by
from pyconsul.agent.cluster.auto_encrypt import AutoEncryptClient
from pyconsul.agent.cluster.pools import Pools
from pyconsul.agent.tls_files import AgentTls
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.model import AgentConfig
from pyconsul.mesh.certificates import certificate_info
from pyconsul.net.rpc.insecure_client import call_without_certificate
from pyconsul.testing import run_agent
from pyconsul.types.auto_config import AutoConfigRequest
from pyconsul.types.errors import ConfigError, PermissionDeniedError, StartError

KEY = ec.generate_private_key(ec.SECP256R1())
PUBLIC = KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
ROOT = "11111111-2222-3333-4444-555555555555"


def made(settings: dict[str, Any], told: dict[str, Any] | None = None) -> AgentConfig:
    flags = parse_flags(["-hcl", json.dumps(settings)], AGENT_FLAGS)
    return build(flags, HostFacts("box", lambda: ["127.0.0.1"]), told)


def authorization(**static: Any) -> dict[str, Any]:
    keys = {
        "jwt_validation_pub_keys": [PUBLIC.decode()],
        "jwt_supported_algs": ["ES256"],
    }
    return {"authorization": {"enabled": True, "static": keys | static}}


def test_it_gets_settings_token_and_certificate(tmp_path: Path) -> None:
    [files] = server_files(tmp_path, "dc1")
    trust = {"ca_file": files.ca_file, "verify_server_hostname": True}
    locked = trust | {
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "verify_incoming": True,
        "encrypt": "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvyDwy7Cu0=",
        "acl": {
            "enabled": True,
            "default_policy": "deny",
            "tokens": {"initial_management": ROOT, "default": ROOT},
        },
        "auto_config": authorization(
            claim_mappings={"node": "node"},
            claim_assertions=['value.node == "${node}"'],
        ),
    }
    with run_agent(settings=locked) as server:
        port = server.ports["server"]
        settings = trust | {
            "node_name": "new",
            "data_dir": str(tmp_path),
            "ports": {"server": port},
            "auto_config": {
                "enabled": True,
                "intro_token": token(node="new"),
                "server_addresses": [f"127.0.0.1:{port}"],
            },
        }

        async def act() -> AgentConfig:
            told = await told_by(made(settings))
            config = made(settings, told)
            # Once introduced it needs the servers for that no more.
            assert await told_by(config) == told
            tls = AgentTls(config)
            secret = config.acl_tokens["agent"]
            await AutoEncryptClient(config, tls, lambda: secret, tuple).fetch_initial()
            assert tls.given.certificate is not None
            assert certificate_info(tls.given.certificate.certificate)
            return config

        config = asyncio.run(asyncio.wait_for(act(), 30))
        assert config.encrypt == locked["encrypt"]
        assert (config.acl_enabled, config.acl_default_policy) == (True, "deny")
        assert config.retry_join == (f"127.0.0.1:{server.ports['serf_lan']}",)
        assert (tmp_path / FILE).stat().st_mode & 0o77 == 0

        other = AutoConfigRequest(node="other", jwt=token(node="new"))
        asked = call_without_certificate(
            f"127.0.0.1:{port}",
            AgentTls(config).outgoing(),
            "AutoConfig.InitialConfiguration",
            other,
        )
        with pytest.raises(PermissionDeniedError, match="Failed JWT claim assertion"):
            asyncio.run(asked)


def token(**claims: Any) -> str:
    return jwt.encode(claims | {"iat": 1_600_000_000, "exp": 4e9}, KEY, "ES256")


def test_what_cannot_work_is_refused(tmp_path) -> None:
    with pytest.raises(ConfigError, match="without configuring TLS"):
        made({"data_dir": str(tmp_path), "auto_config": {"enabled": True}})
    wrong = authorization(claim_assertions=["value.node =="])
    config = made({"data_dir": str(tmp_path), "server": True, "auto_config": wrong})
    pools = Pools(config, lambda event: None, lambda event: None)
    with pytest.raises(StartError, match=r"authorization\.static has invalid"):
        auto_config_options(config, pools)
