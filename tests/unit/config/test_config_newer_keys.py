"""Keys and defaults of Consul 1.11 to 1.22."""

from types import SimpleNamespace

import pytest

from pyconsul.agent.api.debug_config import debug_config
from pyconsul.agent.cluster.pool_options import lan_options
from pyconsul.agent.cluster.server import connect_options
from pyconsul.agent.preflight import validate_join_entries
from pyconsul.agent.xds.tls_detection import TlsMode
from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.tls import grpc_requires_tls
from pyconsul.config.virtual_ips import virtual_cidr
from pyconsul.mesh.virtual_range import parse_range
from pyconsul.types.errors import ConfigError, StartError

HOST = HostFacts("box", lambda: ["127.0.0.1"], lambda: ["::1"])
CERTIFICATE = 'tls { defaults { cert_file = "c" key_file = "k" } }'


def config(*fragments):
    argv = ["-data-dir=d", "-server", *(f"-hcl={text}" for text in fragments)]
    return build(parse_flags(argv, AGENT_FLAGS), HOST)


@pytest.mark.parametrize(
    "fragment",
    [
        'revision = "a" version_prerelease = "dev" version_metadata = "m"',
        'build_date = "2025-01-01T00:00:00Z" ae_interval = "1m"',
        'check_reap_interval = "30s" check_deregister_interval_min = "1m"',
        "segment_limit = 64 segment_name_limit = 64",
        'sync_coordinate_interval_min = "15s" sync_coordinate_rate_target = 64',
        "raft_boltdb { NoFreelistSync = true }",
        'http_config { read_timeout = "1m" write_timeout = "1m" }',
        'http_config { read_header_timeout = "1m" idle_timeout = "1m" }',
        "disable_kv_key_validation = true",
        'tls { defaults { tls_min_version = "TLS_AUTO" } }',
        "telemetry { disable_per_tenancy_usage_metrics = true }",
        'acl { disabled_ttl = "30s" msp_disable_bootstrap = false }',
        "connect { enable_serverless_plugin = true }",
        "peering { enabled = false test_allow_peer_registrations = true }",
        'partition = ""',
    ],
)
def test_keys_without_a_meaning_are_accepted_silently(fragment):
    assert config(fragment).warnings == ()


@pytest.mark.parametrize(
    ("fragment", "text"),
    [
        ('partition = "default"', "Consul Enterprise"),
        ("reporting { license { enabled = false } }", "Consul Enterprise"),
        ('token_dirs = "/a"', "has no effect"),
        ("limits { rpc_max_header_bytes = 1024 }", "has no effect"),
        ("limits { http_max_request_body_size = 1 }", "Consul Enterprise"),
        ("feature_gates { bootstrap = { a = true } }", "has no effect"),
        ('tls { grpc { tls_ecdh_curves = "X25519" } }', "has no effect"),
        ("enable_xds_load_balancing = true", "has no effect"),
        ('start_join = ["127.0.0.2"]', "Use the 'retry_join' field"),
    ],
)
def test_keys_of_missing_or_deprecated_features_warn(fragment, text):
    (warning,) = config(fragment).warnings
    assert text in warning


@pytest.mark.parametrize(
    ("fragment", "text"),
    [
        ('partition = "team"', '"partition" is a Consul Enterprise feature'),
        ("acl { msp_disable_bootstrap = true }", '"acl.msp_disable_bootstrap" is a'),
        ('connect { virtual_ip_cidr_v4 = "127.9.0.0/31" }', "at least 4 addresses"),
        ('connect { virtual_ip_cidr_v6 = "127.9.0.0/16" }', "must be an IPv6 CIDR"),
        ('version = "latest"', "version must be a version number"),
    ],
)
def test_keys_that_cannot_be_ignored_are_rejected(fragment, text):
    with pytest.raises(ConfigError, match=text):
        config(fragment)


def test_the_mesh_is_enabled_by_default_and_no_grpc_port_opens():
    default = config()
    assert (default.ports.grpc, default.ports.grpc_tls) == (-1, -1)
    assert connect_options(default).enabled
    assert connect_options(default).by_default
    assert not connect_options(config("connect { enabled = true }")).by_default
    assert not connect_options(config("connect { enabled = false }")).enabled


@pytest.mark.parametrize(
    ("tls", "ports", "tls_port", "requires_tls"),
    [
        (CERTIFICATE, "https = 1 grpc = 2", 2, True),
        (CERTIFICATE, "https = 1 grpc = 2 grpc_tls = -1", 2, False),
        (CERTIFICATE, "https = 1 grpc = 2 grpc_tls = 3", 3, False),
        (CERTIFICATE, "https = 1 grpc_tls = 3", 3, False),
        (CERTIFICATE, "grpc = 2", -1, False),
        ("tls { grpc { use_auto_cert = true } }", "https = 1 grpc = 2", 2, True),
        ("tls { grpc { use_auto_cert = false } }", "https = 1 grpc = 2", 2, False),
    ],
)
def test_grpc_port_rules(tls, ports, tls_port, requires_tls):
    built = config(tls, f"ports {{ {ports} }}")
    view = debug_config(built)
    addresses = [f"tcp://127.0.0.1:{tls_port}"] if tls_port > 0 else []
    assert (view["GRPCTLSPort"], view["GRPCTLSAddrs"]) == (tls_port, addresses)
    assert grpc_requires_tls(built.raw) is requires_tls


@pytest.mark.parametrize("verifies", [False, True])
def test_plaintext_never_bypasses_client_certificates(verifies):
    tls = SimpleNamespace(grpc_verifies_clients=verifies)
    assert TlsMode(tls, True, True).allows_plaintext("192.0.2.1") is not verifies
    assert not TlsMode(tls, True).allows_plaintext("192.0.2.1")


def test_debug_config_shows_each_listeners_tls_without_the_key():
    view = debug_config(config(CERTIFICATE, 'tls { https { cert_file = "web" } }'))
    https, rpc = view["TLS"]["HTTPS"], view["TLS"]["InternalRPC"]
    assert (https["CertFile"], rpc["CertFile"], rpc["KeyFile"]) == (
        "web",
        "c",
        "hidden",
    )
    assert view["ACLResolverSettings"]["ACLDownPolicy"] == "extend-cache"


def test_informational_tags_give_way_to_segments(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def tags(count):
        segments = (f'{{ name = "s{n}" port = {9000 + n} }}' for n in range(count))
        built = config("ports { grpc = 8502 }", f"segments = [{','.join(segments)}]")
        return lan_options(built, lambda _: None).tags

    assert tags(1)["grpc_port"] == "8502"
    count = next(count for count in range(20, 50) if "grpc_port" not in tags(count))
    assert f"sl_s{count - 1}" in tags(count)


@pytest.mark.parametrize("key", ["retry_join", "retry_join_wan", "start_join"])
@pytest.mark.parametrize("provider", ["nosuch", "triton"])
def test_validate_rejects_a_provider_that_does_not_exist(key, provider):
    validate_join_entries(config(f'{key} = ["127.0.0.2", "provider=k8s"]'))
    mixed = config(f'{key} = ["127.0.0.2", "provider={provider} a=b"]')
    assert [text.partition(":")[0] for text in validate_join_entries(mixed)] == [key]
    with pytest.raises(StartError, match=f"{key}: .*provider {provider}"):
        validate_join_entries(config(f'{key} = ["provider={provider} a=b"]'))


@pytest.mark.parametrize(
    ("bind", "keys", "first"),
    [
        ("::1", "", "240.0.0.1"),
        ("::1", 'virtual_ip_cidr_v6 = "2000::/3"', "2000::ffff:0:1"),
        ("127.0.0.1", 'virtual_ip_cidr_v6 = "2000::/3"', "240.0.0.1"),
        ("127.0.0.1", 'virtual_ip_cidr_v4 = "127.9.0.0/16"', "127.9.0.1"),
    ],
)
def test_the_range_of_virtual_ips(bind, keys, first):
    settings = config(f'bind_addr = "{bind}" connect {{ {keys} }}')
    addresses = parse_range(virtual_cidr(settings))
    assert (addresses.address(1), addresses.offset_of(first)) == (first, 1)
