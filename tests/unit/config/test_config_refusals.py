"""What an agent does not start with, and in which words."""

from __future__ import annotations

from pathlib import Path

import pytest

from pyconsul.config.addresses import HostFacts
from pyconsul.config.builder import build
from pyconsul.config.flags import AGENT_FLAGS, parse_flags
from pyconsul.config.json_text import JsonTextError, loads
from pyconsul.config.model import AgentConfig
from pyconsul.types.errors import ConfigError
from pyconsul_client.commandline import help_text
from pyconsul_support.formats.sockaddr import Interface

ETH0 = Interface(name="eth0", address="10.0.0.7", prefix=24, default=True)
ETH1 = Interface(name="eth1", address="10.0.1.7", prefix=24)
HOST = HostFacts("box", lambda: ["10.0.0.7"], list, lambda: [ETH0, ETH1], 20000)


def config(*argv: str, host: HostFacts = HOST) -> AgentConfig:
    return build(parse_flags(argv, AGENT_FLAGS), host)


DEV = ("-dev", "-hcl")
SERVER = ("-data-dir=d", "-server", "-hcl")
CLIENT = ("-data-dir=d", "-hcl")
FEDERATION = "'connect.enable_mesh_gateway_wan_federation = true'"


@pytest.mark.parametrize(
    ("argv", "text"),
    [
        (
            ("-data-dir=d", "-node-id=x"),
            "failed to setup node ID: specified NodeID is invalid: "
            "uuid string is wrong length",
        ),
        (
            ("-dev", "-advertise=0.0.0.0"),
            "Advertise address cannot be 0.0.0.0, :: or [::]",
        ),
        (
            ("-dev", "-advertise-wan=::"),
            "Advertise WAN address cannot be 0.0.0.0, :: or [::]",
        ),
        (("-dev", "-bind=unix:///x"), "bind_addr cannot be a unix socket"),
        (
            ("-dev", "-bind={{ Bogus }}"),
            "bind_addr cannot be empty. Its template is invalid: "
            'function "Bogus" not defined',
        ),
        (
            ("-dev", '-bind={{ GetInterfaceIP "none" }}'),
            "bind_addr cannot be empty. Its template matches no address of this "
            "host. Change the template, or set an IP address.",
        ),
        (
            ("-dev", "-bind=1.1.1.1 2.2.2.2"),
            "bind_addr cannot contain multiple addresses. "
            "Use 'addresses.{dns,http,https}' instead.",
        ),
        (
            ("-dev", "-advertise={{ GetPrivateIPs }}"),
            "advertise_addr: multiple addresses found: 10.0.0.7 10.0.1.7. "
            "Set one of them, or add `limit 1` to the template.",
        ),
        (
            ("-dev", "-client={{ Bogus }}"),
            'client_addr: error parsing "{{ Bogus }}": function "Bogus" not defined',
        ),
        (
            (*DEV, "performance { raft_multiplier = 11 }"),
            "performance.raft_multiplier cannot be 11. Must be between 1 and 10",
        ),
        (
            ("-dev", "-raft-protocol=2"),
            "raft_protocol version 2 is not supported by this version of Consul",
        ),
        (
            (*DEV, 'connect { ca_provider = "foo" }'),
            "foo is not a valid CA provider",
        ),
        (
            ("-dev", "-ui-content-path=/a b/"),
            "ui-content-path can only contain alphanumeric, -, _, or /. "
            'received: "/a b/"',
        ),
        (
            (*DEV, 'dns_config { node_ttl = "600000h" }'),
            "1 error occurred:\n\t* dns_config.node_ttl: "
            "must be between 0 and 2147483647s, not 2160000000s",
        ),
        (
            (*DEV, 'dns_config { service_ttl { web = "-5s" } }'),
            '1 error occurred:\n\t* dns_config.service_ttl["web"]: '
            "must be between 0 and 2147483647s, not -5s",
        ),
        (
            (*DEV, "dns_config { soa { min_ttl = 3000000000 } }"),
            "1 error occurred:\n\t* dns_config.soa.min_ttl: "
            "must be between 0 and 2147483647s, not 3000000000s",
        ),
        (
            (*DEV, 'domain = "büro.test"'),
            'domain: "büro.test" is not a valid domain name; '
            'its IDNA encoding is "xn--bro-hoa.test"',
        ),
        (
            (*DEV, 'alt_domain = "a..b"'),
            'alt_domain: "a..b" is not a valid domain name',
        ),
        (
            (*DEV, 'recursors = ["10.0.0.2", "http://10.0.0.3"]'),
            'recursors: "http://10.0.0.3" must be ADDRESS or ADDRESS:PORT',
        ),
        (
            (*DEV, 'recursors = ["10.0.0.2:99999"]'),
            'recursors: "10.0.0.2:99999" must be ADDRESS or ADDRESS:PORT',
        ),
        (
            (*DEV, "dns_config { udp_answer_limit = -1 }"),
            "dns_config.udp_answer_limit cannot be -1. "
            "Must be greater than or equal to zero",
        ),
        (
            ("-dev", "-recursor=unix:///x"),
            "DNS Recursors cannot be unix sockets: unix:///x",
        ),
        (
            ("-dev", "-recursor=0.0.0.0"),
            "DNS recursor address cannot be 0.0.0.0, :: or [::]",
        ),
        (
            (*DEV, 'addresses { dns = "unix:///x" }'),
            "DNS address cannot be a unix socket",
        ),
        (
            ("-dev", "-alt-domain=query.x"),
            "alt_domain cannot start with {service,connect,node,query,addr,dc1}",
        ),
        (
            (*DEV, 'remote_exec_commands = [["uptime"], []]'),
            'remote_exec_commands[1] must name a program, as in ["uptime"]',
        ),
        (
            ("-dev", "-check_output_max_size=0"),
            "check_output_max_size must be positive, to discard check output use "
            "the discard_check_output flag",
        ),
        (
            (*DEV, "ports { sidecar_min_port = 5 sidecar_max_port = 4 }"),
            "sidecar_min_port must be less than sidecar_max_port. "
            "To disable, set both to zero.",
        ),
        (
            ("-dev", "-serf-lan-allowed-cidrs=x"),
            "serf_lan_allowed_cidrs: 1 error occurred:\n\t* invalid cidr: x",
        ),
        (
            (*DEV, 'config_entries { bootstrap = [{ kind = "x" name = "y" }] }'),
            "config_entries.bootstrap[0]: invalid config entry kind: x",
        ),
        (
            ("-data-dir=d", "-primary-gateway=1.1.1.1"),
            "'primary_gateways' requires 'server = true'",
        ),
        (
            ("-data-dir=d", "-server", "-primary-gateway=1.1.1.1"),
            "'primary_gateways' should only be configured in a secondary datacenter",
        ),
        (
            (
                *SERVER,
                "connect { enabled = false enable_mesh_gateway_wan_federation = true }",
            ),
            "'connect.enable_mesh_gateway_wan_federation=true' requires "
            "'connect.enabled=true'",
        ),
        (
            (
                *CLIENT,
                "connect { enabled = true enable_mesh_gateway_wan_federation = true }",
            ),
            f"{FEDERATION} requires 'server = true'",
        ),
        (
            (*SERVER, 'advertise_reconnect_timeout = "1h"'),
            "advertise_reconnect_timeout can only be used on a client",
        ),
        (
            (*CLIENT, 'reconnect_timeout = "-1h"'),
            "reconnect_timeout cannot be negative",
        ),
        (
            (*CLIENT, 'server_rejoin_age_max = "1h"'),
            "server_rejoin_age_max must be >= 6h0m0s",
        ),
        (
            (*DEV, "cache { entry_fetch_rate = 0 }"),
            "cache.entry_fetch_rate must be strictly positive, was: 0",
        ),
        (
            (*DEV, "limits { http_max_conns_per_client = 1000000000 }"),
            "system allows a max of 20000 file descriptors, but "
            "limits.http_max_conns_per_client: 1000000000 needs at least 1000000020",
        ),
        (
            (*DEV, 'segments = [{ name = "x" }]'),
            "segments[0].port must be between 1 and 65535, not 0",
        ),
        (
            (*DEV, 'segments = [{ name = "x y", port = 9000 }]'),
            "segments[0].name must be 1 to 64 letters, digits or punctuation marks, "
            "and not _all: "
            '"x y"',
        ),
        (
            (
                *DEV,
                'segments = [{ name = "x", port = 9000 }, { name = "x", port = 9001 }]',
            ),
            'segments[1].name: duplicate segment name "x"',
        ),
        (
            (*DEV, 'segments = [{ name = "x", port = 8301 }]'),
            'Segment "x" address 127.0.0.1:8301 already configured for '
            "Serf Advertise LAN",
        ),
        (
            (*DEV, 'segments = [{ name = "x", port = 9000, bind = "x" }]'),
            "1 error occurred:\n\t* segments[0].bind: invalid ip address: x",
        ),
        (
            (*DEV, 'segments = [{ name = "x", port = 9000, advertise = "::" }]'),
            "segments[0].advertise cannot be 0.0.0.0, :: or [::]",
        ),
        (
            (*CLIENT, 'segments = [{ name = "x", port = 9000 }]'),
            "'segments' requires 'server = true'; use 'segment' on a client agent",
        ),
        (
            (*DEV, 'segment = "x"'),
            "'segment' is for client agents; use 'segments' on a server",
        ),
        (
            (*CLIENT, 'segment = "_all"'),
            "segment must be 1 to 64 letters, digits or punctuation marks, "
            'and not _all: "_all"',
        ),
        (
            (*DEV, 'telemetry { nope = "x" }'),
            "failed to parse flag.hcl: 1 error occurred:\n"
            "\t* invalid config key telemetry.nope",
        ),
        (
            (*DEV, "ui_config { enabled = 3 }"),
            "failed to parse flag.hcl: 1 error(s) decoding:\n\n* 'ui_config.enabled' "
            "expected type 'bool', got unconvertible type 'int', value: '3'",
        ),
        (
            (*DEV, 'retry_join = "x"'),
            "failed to parse flag.hcl: 1 error(s) decoding:\n\n* 'retry_join': source "
            "data must be an array or slice, got string",
        ),
        (
            (*DEV, "a = 1\nnope\n"),
            "failed to parse flag.hcl: At 3:1: key 'nope' expected start of object "
            "('{') or assignment ('=')",
        ),
    ],
)
def test_refusals(argv: tuple[str, ...], text: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config(*argv)
    assert str(caught.value).removesuffix("\n\n") == text


def test_a_data_dir_that_is_a_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "x"
    file.write_text("")
    with pytest.raises(ConfigError) as caught:
        config(f"-data-dir={file}")
    assert str(caught.value) == f'data_dir "{file}" is not a directory'


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('watches = ["/bin/reload"]', "watches[0]"),
        ("watches = [[1, 2]]", "watches[0]"),
        ('connect { ca_config = "vault" }', "connect.ca_config"),
        ('service { name = "a" proxy { config = 1 } }', "service.proxy.config"),
    ],
)
def test_a_value_in_place_of_a_block_is_rejected(text: str, key: str) -> None:
    with pytest.raises(ConfigError) as caught:
        config(*DEV, text)
    assert f"'{key}' expected a map" in str(caught.value)


def test_bootstrap_can_be_combined_with_expecting_one_server() -> None:
    found = config("-data-dir=d", "-server", "-bootstrap", "-bootstrap-expect=1")
    assert (found.bootstrap, found.bootstrap_expect) == (True, 0)


def test_primary_gateways_need_federation_through_gateways() -> None:
    found = config(*SERVER, 'primary_datacenter = "dc2"', "-primary-gateway=10.0.0.1")
    assert (
        "primary_gateways has no effect without "
        "connect.enable_mesh_gateway_wan_federation"
    ) in found.warnings


def test_both_uis_are_refused() -> None:
    with pytest.raises(ConfigError, match="please provide only one"):
        config("-dev", "-ui", "-ui-dir=/x")


def test_templates_stand_for_addresses() -> None:
    made = config(
        "-data-dir=d",
        '-bind={{ GetInterfaceIP "eth1" }}',
        "-client={{ GetPrivateIPs }}",
        '-retry-join={{ GetAllInterfaces | join "address" " " }}',
        "-retry-join=provider=file path=/x",
        "-retry-join=host:1",
    )
    assert made.bind_addr == made.advertise_addr == "10.0.1.7"
    assert made.client_addrs == ("10.0.0.7", "10.0.1.7")
    assert made.retry_join == (
        "10.0.0.7",
        "10.0.1.7",
        "provider=file path=/x",
        "host:1",
    )


def test_addresses_of_both_families_are_tagged() -> None:
    made = config(
        *CLIENT,
        'advertise_addr_ipv6 = "fd00::1" advertise_addr_wan_ipv4 = "8.8.8.8"',
    )
    assert made.tagged_addresses == {
        "lan": "10.0.0.7",
        "lan_ipv4": "10.0.0.7",
        "lan_ipv6": "fd00::1",
        "wan": "10.0.0.7",
        "wan_ipv4": "8.8.8.8",
    }
    with pytest.raises(ConfigError, match="advertise_addr_ipv4 must be an ipv4"):
        config(*CLIENT, 'advertise_addr_ipv4 = "fd00::1"')


def test_sections_in_blocks_are_objects() -> None:
    made = config(
        *DEV,
        'telemetry { prometheus_retention_time = "1m" prefix_filter = ["-a"] } '
        'watches { type = "key" http_handler_config { path = "x" } } '
        'acl { tokens { default = "d" master = "m" } }',
    )
    assert made.raw["telemetry"]["prefix_filter"] == ["-a"]
    assert made.watches == ({"type": "key", "http_handler_config": {"path": "x"}},)
    assert made.acl_tokens == {"default": "d", "initial_management": "m"}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "unexpected end of JSON input"),
        ('{"a": 1', "unexpected end of JSON input"),
        (
            "{\n nope: 1}",
            "invalid character 'n' looking for beginning of object key string (line 2)",
        ),
        ("[1 2]", "invalid character '2' after array element (line 1)"),
        ('{"a" 1}', "invalid character '1' after object key (line 1)"),
        ('{"a": 1 "b"}', "invalid character '\"' after object key:value pair (line 1)"),
        ("{} x", "invalid character 'x' after top-level value (line 1)"),
        ("nul!", "invalid character '!' in literal null (expecting 'l') (line 1)"),
        ("NaN", "invalid character 'N' looking for beginning of value (line 1)"),
        ('["\\q"]', "invalid character 'q' in string escape code (line 1)"),
        ("[1.x]", "invalid character 'x' after decimal point in numeric literal"),
        ("[-]", "invalid character ']' in numeric literal (line 1)"),
    ],
)
def test_json_is_refused_in_gos_words(text: str, message: str) -> None:
    with pytest.raises(JsonTextError) as caught:
        loads(text)
    assert str(caught.value).startswith(message)


def test_json_may_not_be_too_deep() -> None:
    with pytest.raises(JsonTextError, match="exceeded max depth"):
        loads("[" * 100_000)


def test_help_has_every_flag_with_its_default() -> None:
    text = help_text("", AGENT_FLAGS.values())
    assert "  -http-port=<value>\n     Sets the HTTP API port to listen on. " in text
    assert "The default is 8500." in text
    assert (
        "  -bootstrap\n     Lets this server elect itself leader. "
        "Use it on only one server.\n" in text
    )
    assert max(len(line) for line in text.splitlines()) <= 80
