"""Every parser that this project wrote, with its errors and its most expensive inputs.

Three programs walk the table: ``test_parser_table.py`` mutates the samples
with fixed seeds, ``parser_costs.py`` measures the expensive inputs, and
``tests/simulation/fuzz_parsers.py`` fuzzes with coverage guidance. ``Parser.listener``
and ``Parser.frame`` say how to send an input to a running agent.
"""

from __future__ import annotations

import base64
import gzip
import logging
import re
import zlib
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from random import Random
from urllib.parse import quote_from_bytes

from gossip_peers import encode_compress
from memory_archives import read_archive
from parser_samples import consul_store_parsers as consul_files
from parser_samples import parser_inputs as inputs
from parser_samples import peering_inputs
from parser_samples.hostile_bytes import readers
from parser_samples.parser_inputs import KIB, MIB, any_of, array_of, numbered

from pyconsul.acl import aws_iam, rules
from pyconsul.acl.authorizer import Authorizer
from pyconsul.acl.legacy_rules import translate_steps
from pyconsul.agent.checks.http_response import CheckResponse
from pyconsul.config import decode as config_decode
from pyconsul.config import json_text, kv_files
from pyconsul.filter.schema import HEALTH_CHECK
from pyconsul.gossip import codec as gossip_codec
from pyconsul.gossip.keyring import Keyring
from pyconsul.gossip.messages import LAN, MESSAGE_BYTES_MAX
from pyconsul.gossip.stream import StreamReader, decompressed
from pyconsul.http.bodies import decoding
from pyconsul.lib import protobuf
from pyconsul.lib.filter_cost import Filter, FilterError
from pyconsul.lib.grpc import framed
from pyconsul.lib.protobuf_structs import decode_struct, encode_struct
from pyconsul.lib.regex_check import PatternBudget
from pyconsul.lib.timeslice import run_to_end
from pyconsul.net.consul_store.errors import StoreError
from pyconsul.net.consul_store.wal import decode_segments
from pyconsul.net.disk import records as log_records
from pyconsul.net.rpc.codec.methods import METHODS
from pyconsul.net.rpc.reply_decoder import ReplyDecoder
from pyconsul.peering.instances import decode_names, decode_service
from pyconsul.peering.messages import StreamError
from pyconsul.peering.tokens import decode_token
from pyconsul.raft import codec as raft_codec
from pyconsul.serf import codec as serf_codec
from pyconsul.serf import messages as serf_messages
from pyconsul.serf.core import Serf
from pyconsul.serf.settings import CONSUL
from pyconsul.serf.snapshot import SnapshotLog
from pyconsul.serf.tags import decode_tags, encode_tags
from pyconsul.state.snapshot_archive import ArchiveError
from pyconsul.state.tables import query_templates
from pyconsul.types.errors import ConfigError, ConsulError
from pyconsul.types.gomsgpack import MsgpackError, pack
from pyconsul.types.messages import KeyRequest
from pyconsul.types.peering.records import Peering
from pyconsul.types.records import HealthCheck
from pyconsul_client.errors import ProtocolError, TransportError
from pyconsul_client.http.asyncio_connection import ResponseParser
from pyconsul_client.mesh.names import SpiffeError, parse_spiffe_uri
from pyconsul_replicate.sync.documents import expand
from pyconsul_support.formats import (
    durations,
    gobase64,
    govalues,
    hcl,
    host_port,
    sockaddr,
)
from pyconsul_support.formats.goregex import RegexError
from pyconsul_support.formats.pyregex import PythonRegex
from pyconsul_support.formats.yaml_load import YamlError, parse_yaml
from pyconsul_support.http2 import hpack
from pyconsul_support.http2.errors import RemoteProtocolError
from pyconsul_template.actions.haproxy import certificates, patterns
from pyconsul_template.actions.haproxy import plan as haproxy_plan
from pyconsul_template.actions.haproxy.diff import Outline, changed_backends
from pyconsul_template.actions.haproxy.errors import ReloadRequiredError
from pyconsul_template.ctmpl import parser as go_template
from pyconsul_template.ctmpl.errors import GoSyntaxError

Input = Callable[[], bytes]


@dataclass(frozen=True, kw_only=True)
class Parser:
    """One parser's entry point, errors and inputs."""

    modules: str
    """Its files, as space-separated path endings without ``.py``."""
    parse: Callable[[bytes], object]
    """The entry point. It returns a generator if the agent runs it in time slices."""
    errors: tuple[type[Exception], ...]
    """The only exceptions that it may raise."""
    samples: Sequence[bytes]
    """Small valid inputs, which the fuzzers start from."""
    largest: Sequence[Input] = ()
    """The most expensive known inputs that the limits allow."""
    beyond: Sequence[tuple[Input, str]] = ()
    """Inputs beyond a limit, each with a pattern for its error message."""
    limited_by: str = ""
    """What bounds the input of a parser that has no limit of its own."""
    is_on_loop: bool = True
    """Whether it runs on an agent's event loop, where the 50 ms rule applies."""
    cpu_s: float = 0.1
    """The CPU time that one input may take in total."""
    memory_mib: int = 16
    """The memory that one input may take at its peak."""
    listener: str = ""
    """The agent's listener for this input: ``http``, ``dns``, ``serf_udp`` or
    ``serf_tcp``.
    """
    frame: Callable[[bytes], bytes] = bytes
    """Wraps an input in the bytes to send to ``listener``."""


NOT_PARSERS = {
    "formats/__init__": "is empty",
    "formats/leases": "classifies sessions, and leaves their TTL to durations",
    "formats/sockaddr_attributes": "computes the attributes of interfaces",
    "formats/yaml_dump": "only writes",
}
"""The modules that only look like parsers."""

_CHECK = HealthCheck(
    output="".join(Random(0).choices("ab", k=4096)), service_tags=["a"]
)
_RULE = 'service "S{}" {{ policy = "read" }}\n'
_RULES = b'key "a" { policy = "write" } acl = "read" node "" { policy = "read" }'
_HCL = b'a "b" { c = [1, 0x2, 1.5, "${x}\\n", {d = true}] } # e\nf = <<-E\n  g\n  E\n'
_JSON = b'{"a": [1, -2.5e3, true, null, "\\u00e9\\ud83d\\ude00"], "b": {"c": {}}}'


def _haproxy_change(old: bytes) -> None:
    new = old.replace(b"server a", b"server z", 1)
    outline = Outline(new)
    for pair in filter(None, changed_backends(old, new)):
        haproxy_plan.validate(outline.backend(*pair))


def _text(parse: Callable[[str], object]) -> Callable[[bytes], object]:
    return lambda data: parse(data.decode("utf-8", "surrogateescape"))


def _filter(text: str) -> Generator[object, None, object]:
    matches = Filter(text, HEALTH_CHECK)
    yield
    return (yield from matches.select([_CHECK] * 3))


def _policy(text: str) -> Generator[object, None, object]:
    parsed = yield from rules.rules_in((yield from rules.load(text)))
    return (yield from Authorizer.build(parsed, default_allow=False))


def _gossip_stream(data: bytes) -> Generator[object]:
    message = StreamReader(Keyring()).feed(data)
    if message is not None:
        message = yield from decompressed(message)
        yield
        if message[0] == 6:
            yield from gossip_codec.decode_push_pull(memoryview(message)[1:])
        elif message[0] == 8:
            gossip_codec.decode_user_stream(message[1:])
        elif message[0] == 0:
            gossip_codec.decode_ping(memoryview(message)[1:])


def _serf(data: bytes) -> object:
    kind = data[0] if data else None
    if kind == serf_messages.Kind.PUSH_PULL:
        return serf_codec.decode_push_pull(data)
    if kind == serf_messages.Kind.RELAY:
        return serf_codec.decode_relay(data)
    message = serf_codec.decode(data)
    return [serf_codec.decode_filter(item) for item in getattr(message, "filters", ())]


def _serf_merge(data: bytes) -> Generator:
    serf = Serf(
        "me",
        "127.0.0.1",
        8301,
        settings=CONSUL,
        memberlist_settings=LAN,
        keyring=None,
        tags={},
        rng=Random(1),
        now=0.0,
    )
    return serf.delegate.merge_state(data, False)


def _http_response(data: bytes) -> None:
    parser = ResponseParser(max_body=MIB, decompresses=True)
    parser.feed(data)
    if not parser.is_complete:
        parser.end(None)


def _gzip_response(size: int) -> bytes:
    head = b"HTTP/1.1 200 OK\r\nContent-Encoding: gzip\r\n\r\n"
    return head + gzip.compress(bytes(size), mtime=0)


def _rpc_reply(data: bytes) -> object:
    return ReplyDecoder().decode(METHODS["KVS.List"], data or b"\xc0", KeyRequest())


def _address_template(text: str) -> str:
    interface = sockaddr.Interface(name="lo", address="127.0.0.1", prefix=8)
    return sockaddr.evaluate(text, lambda: [interface])


def _agent_config(text: str) -> object:
    return config_decode.decode(json_text.loads(text), "test.json")


def _network(name: str, **fields: object) -> Parser:
    """Return a row whose entry point and samples are in ``hostile_bytes.py``."""
    reader = readers()[name]
    given = {"parse": reader.read, "errors": reader.errors, "samples": reader.samples}
    return Parser(**given | fields)


def _short_value(
    module: str,
    parse: Callable[[str], object],
    sample: bytes,
    largest: bytes,
    beyond: bytes,
) -> Parser:
    """Return the row of a parser for a query parameter, a flag or a setting."""
    return Parser(
        modules=module,
        parse=_text(parse),
        errors=(ValueError,),
        samples=[sample],
        largest=[lambda: largest],
        beyond=[(lambda: beyond, "")],
    )


def _text_parsers() -> dict[str, Parser]:
    rules_limit = "limit acl_rules_elements"
    return {
        "filter": Parser(
            modules="filter/parser filter/compiler formats/goescapes lib/filter_cost",
            parse=_text(_filter),
            errors=(FilterError,),
            samples=[
                b'not (Node == "a\\x41" or a in ServiceTags) and Name matches `^a+`',
                b'ServiceTags is not empty and CheckID != -1.5 or Node != a["b"].c',
            ],
            largest=[
                partial(any_of, 'Node == "a{}"', 1278),
                partial(any_of, r'"\t{}" not in ServiceTags', 426),
                partial(any_of, r"Node matches `\pL{{4}}{}`", 3),
                partial(any_of, "Node matches `a.c{}`", 135),
                lambda: b"Output matches `a.{240}c`",
            ],
            beyond=[
                (partial(any_of, 'Node == "a{}"', 1279), "limit filter_terms"),
                (partial(any_of, r"Node matches `\pL{{4}}{}`", 4), "limit regex_cost"),
                (partial(any_of, r"Node matches `\pL{{300}}{}`", 40), "regex_cost"),
                (lambda: b"Output matches `a.{243}c`", "limit filter_search_steps"),
                (lambda: b"(" * 61, "nests too deeply"),
                (lambda: b" " * (64 * KIB + 1), "over 65536 characters"),
            ],
            cpu_s=0.2,
            listener="http",
            frame=lambda data: inputs.http_request(
                "GET", b"/v1/health/state/any?filter=" + quote_from_bytes(data).encode()
            ),
        ),
        "regular expression": Parser(
            modules="formats/goregex formats/regex_cost lib/regex_check",
            parse=_text(lambda text: PatternBudget().compile(text).groups("aé b" * 8)),
            errors=(RegexError,),
            samples=[rb"(?i)^(?P<a>[a-z\pL]{1,3}|\Qx\E)+?\b.*\B$"],
            largest=[
                lambda: rb"(?i)" + rb"\PL" * 13,
                lambda: b"a{0,1000}a{0,400}",
                lambda: b"a?" * 1350,
                lambda: b"(?i)" + b"k{1000}" * 15,
            ],
            beyond=[
                (lambda: rb"(?i)" + rb"\PL" * 14, "limit regex_cost"),
                (lambda: b"a{0,1000}" * 400, "limit regex_cost"),
                (lambda: b"a" * 4097, "expression too large"),
            ],
            listener="http",
            frame=lambda data: inputs.http_request(
                "PUT", b"/v1/event/fire/a?node=" + quote_from_bytes(data).encode()
            ),
        ),
        "acl rules": Parser(
            modules="acl/rules acl/authorizer",
            parse=_text(_policy),
            errors=(ConsulError,),
            samples=[_RULES, b'{"service": {"a": {"policy": "read"}}}'],
            largest=[partial(numbered, _RULE, 35_714), lambda: b"a " * 62_501 + b"{}"],
            beyond=[
                (partial(numbered, _RULE, 35_715), rules_limit),
                (lambda: b"a " * 62_502 + b"{}", rules_limit),
            ],
            cpu_s=3,
            memory_mib=128,
        ),
        "legacy acl rules": Parser(
            modules="acl/legacy_rules",
            parse=_text(translate_steps),
            errors=(ConsulError,),
            samples=[_RULES + b"\n" + _HCL],
            largest=[
                lambda: b"a = [" + b"{}," * 83_000 + b"]",
                lambda: b'a = "' + b"x" * (4_000_000 - 6) + b'"',
            ],
            beyond=[
                (lambda: b'a = "' + b"\\n" * 250_000 + b'"', rules_limit),
                (lambda: b" " * 4_000_001, rules_limit),
                (lambda: b"a " * 2_000 + b"{}", "nested too deeply"),
            ],
            cpu_s=2,
            memory_mib=96,
            listener="http",
            frame=partial(inputs.http_request, "POST", b"/v1/acl/rules/translate"),
        ),
        "hcl": Parser(
            modules="formats/hcl config/hcl",
            parse=_text(hcl.load_steps),
            errors=(hcl.HclError,),
            samples=[_HCL, _JSON],
            largest=[
                lambda: b"a {}\n" * 20_000,
                lambda: b"a" * MIB + b" {" + b"b = 1\n" * 10_000 + b"}",
                lambda: b"a {" * 99 + b"}" * 99,
            ],
            beyond=[(lambda: b"a {" * 100 + b"}" * 100, "nested too deeply")],
            cpu_s=1,
            memory_mib=32,
        ),
        "json body": Parser(
            modules="bodies/decoding",
            parse=decoding.parse_json,
            errors=(decoding.DecodeError,),
            samples=[_JSON],
            largest=[
                lambda: b"[" + b"{}," * 99_999 + b"{}]",
                lambda: b'["' + b"," * (8 * MIB - 4) + b'"]',
                lambda: b"[" * 100 + b"]" * 100,
            ],
            beyond=[
                (lambda: b"[" + b"{}," * 100_000 + b"{}]", "more than 100000"),
                (lambda: b"[" + b"{}," * (8 * MIB // 3 - 2) + b"{}]", "than 100000"),
                (lambda: b"[" * 101 + b"]" * 101, "max depth"),
            ],
            memory_mib=48,
            listener="http",
            frame=partial(inputs.http_request, "PUT", b"/v1/catalog/register"),
        ),
        "agent configuration": Parser(
            modules="config/json_text config/decode",
            parse=_text(_agent_config),
            errors=(json_text.JsonTextError, ConfigError),
            samples=[
                b'{"ports": {"dns": 1}, "retry_join": ["a"], "node_meta": {"a": "b"},'
                b' "services": [{"name": "a", "check": {"ttl": "1s"}}], "server": true}'
            ],
            largest=[lambda: b'{"retry_join": [' + b'"a",' * 20_000 + b'"a"]}'],
            beyond=[
                (lambda: b"[" * 100_000, "max depth"),
                (lambda: b"[" * 499 + b"x", "max depth|invalid character"),
            ],
            is_on_loop=False,
            cpu_s=0.5,
        ),
        "yaml": Parser(
            modules="formats/yaml_load",
            parse=_text(parse_yaml),
            errors=(YamlError,),
            samples=[
                b"a: &x {b: [0x1, 1_0, ~]}\nc: {<<: *x, d: !!binary YQ==, e: !!int 1}"
            ],
            largest=[
                partial(inputs.yaml_aliases, 5),
                lambda: (
                    numbered("k{}: 1\n", 10_000) + b"<<: [" + b"{}," * 10_000 + b"]"
                ),
            ],
            beyond=[
                (partial(inputs.yaml_aliases, 6), "over 1000000 values"),
                (lambda: b"[" * 62 + b"]" * 62, "nested deeper than 60"),
            ],
            is_on_loop=False,
            cpu_s=1,
        ),
        "kv import file": Parser(
            modules="config/kv_files formats/kv_maps",
            parse=kv_files.entries,
            errors=(ValueError,),
            samples=[
                b'[{"key": "a", "flags": 1, "value": "YQ=="}]',
                b"a: {b: [1.0, x]}",
            ],
            largest=[partial(numbered, "k{}: 1\n", 20_000)],
            beyond=[(partial(inputs.yaml_aliases, 6), "over 1000000 values")],
            is_on_loop=False,
            cpu_s=1,
            memory_mib=32,
        ),
        **{
            f"kv sync {suffix} file": Parser(
                modules="sync/documents",
                parse=partial(expand, f"a.{suffix}"),
                errors=(ValueError,),
                samples=[b'{"a": {"b": [1.0, "NaN"], "bb": 1},\n"aa": null}'],
                largest=[
                    lambda: b"{%b}" % b",".join(b'"%d": 1' % n for n in range(9999))
                ],
                beyond=[(lambda: b"[" * 100_000, "nest")],
                is_on_loop=False,
                cpu_s=1,
                memory_mib=32,
            )
            for suffix in ("json", "yaml")
        },
        "kv sync properties file": Parser(
            modules="sync/documents",
            parse=partial(expand, "a.properties"),
            errors=(ValueError,),
            samples=[b"# c\na.b = 1\\\n  2\nc: \\u00e9\\n\n"],
            largest=[partial(numbered, "k{}=1\n", 20_000)],
            limited_by="kv_sync_directory_bytes",
            is_on_loop=False,
            cpu_s=1,
            memory_mib=32,
        ),
        "haproxy configuration": Parser(
            modules="haproxy/diff haproxy/servers",
            parse=_haproxy_change,
            errors=(ReloadRequiredError,),
            samples=[
                b"defaults d\n default-server check weight 2 # a\nbackend b from d\n"
                b" server a [::1]:80 no-check\n server b c sni \"a\\ b\" 'c'\n"
            ],
            largest=[
                lambda: (
                    b"defaults\n" + numbered("backend b{}\n server a ::1:9\n", 10_000)
                )
            ],
            limited_by="template_output_bytes",
            is_on_loop=False,
        ),
        "haproxy map": Parser(
            modules="haproxy/patterns",
            parse=lambda data: patterns.parse_entries("map", data),
            errors=(ReloadRequiredError,),
            samples=[b"# a\n  b\tc d \r\n\n\xc3\xa9 #"],
            largest=[lambda: b"a b\n" * 50_000],
            beyond=[(lambda: bytes(patterns.FILE_BYTES_MAX + 1), "exceeds")],
            is_on_loop=False,
            cpu_s=0.5,
        ),
        "haproxy certificate": Parser(
            modules="haproxy/certificates",
            parse=certificates.fingerprint,
            errors=(ReloadRequiredError,),
            samples=[b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----"],
            largest=[
                lambda: (
                    b"-----BEGIN CERTIFICATE-----\n%s-----END CERTIFICATE-----"
                    % (b"AAAA\n" * 2800)
                )
            ],
            limited_by="template_haproxy_certificate_bytes",
        ),
        "go template": Parser(
            modules="ctmpl/lexer ctmpl/parser",
            parse=_text(lambda text: go_template.parse(text, {"f"}, "{{", "}}")),
            errors=(GoSyntaxError,),
            samples=[
                b'{{ define "a" }}{{ range $i, $x := f (f 1.5 \'a\') "b" | f }}'
                b"{{- $x.A }}{{ else }}{{/* c */}}{{ end }}{{ end }}"
            ],
            largest=[
                lambda: b"{{ f 1 }}\n" * 10_000,
                lambda: b"{{ if 1 }}" * 60 + b"{{ end }}" * 60,
            ],
            beyond=[(lambda: b"{{ if 1 }}" * 61 + b"{{ end }}" * 61, "nest")],
            is_on_loop=False,
            cpu_s=1,
            memory_mib=32,
        ),
        "python regular expression": Parser(
            modules="formats/pyregex",
            parse=_text(lambda text: PythonRegex(text, re.NOFLAG)),
            errors=(RegexError, re.error, Warning),  # The tests raise re's warnings.
            samples=[rb"^(?P<a>[\w.]{,3})(?=b)\s\Z"],
            largest=[lambda: rb"\w" * 50],
            beyond=[
                (lambda: b"(?=a)b{99999999999}", "too large"),
                (lambda: b"(?=" * 2000 + b")" * 2000, "too deeply"),
            ],
            is_on_loop=False,
            cpu_s=0.5,
        ),
        "address template": Parser(
            modules="formats/sockaddr",
            parse=_text(_address_template),
            errors=(sockaddr.SockaddrError,),
            samples=[
                b'{{ GetAllInterfaces | include "name" "^lo" | sort "size" | limit 1'
                b' | attr "address" }}',
                b'{{ join "name" " " (GetAllInterfaces | exclude "network" "::/0") }}',
            ],
            largest=[lambda: b"{{GetAllInterfaces}}" * 204],
            beyond=[(lambda: b"{{GetAllInterfaces}}" * 205, "longer than 4096")],
            is_on_loop=False,
        ),
        "query template": Parser(
            modules="tables/query_templates",
            parse=_text(query_templates.parse),
            errors=(query_templates.TemplateError,),
            samples=[b"a${name.full}$${b}${match(1)}"],
            largest=[lambda: (b"a" * 8_000 + b"${name.full}") * 1_000],
            limited_by="query_template_variables and http_body_bytes",
            memory_mib=48,
        ),
        "duration": _short_value(
            "formats/durations",
            durations.parse_duration,
            b"-1.5h2m",
            b"1ns" * 1000,
            b"1ns" * 1001,
        ),
        "integer": _short_value(
            "formats/govalues", govalues.parse_int, b"-12", b"0" * MIB, b"1" * MIB
        ),
        "base64": _short_value(
            "formats/gobase64",
            gobase64.decode,
            b"YWJj\nYQ==",
            b"YWJj\n" * 200_000,
            b"YWJj" * 200_000 + b"!",
        ),
        "host and port": _short_value(
            "formats/host_port",
            host_port.split_host_port,
            b"[::1]:80",
            b"a" * MIB + b":1",
            b"a:" + b"1" * MIB,
        ),
        "spiffe id": Parser(
            modules="pyconsul_client/mesh/names",
            parse=_text(parse_spiffe_uri),
            errors=(SpiffeError,),
            samples=[b"spiffe://a.consul/ns/default/dc/dc1/svc/web"],
            largest=[lambda: b"spiffe://a.consul/ns/a/dc/a/svc/" + b"%41" * 21_000],
            limited_by="csr_bytes",
        ),
    }


def _gossip_parsers() -> dict[str, Parser]:
    packet_limit = "limit gossip_packet_unpacked_bytes"

    def stream_of_zeros(size: int) -> bytes:
        return encode_compress(inputs.lzw_zeros(size))

    def state_with_events(count: int) -> bytes:
        return b"\x02\x81\xa6Events" + array_of(b"\x80", count)

    def state_with_members() -> bytes:
        return b"\x02" + pack({"StatusLTimes": {f"n{at}": at for at in range(169_990)}})

    def state_with_left_members() -> bytes:
        return b"\x02" + pack({"LeftMembers": [f"n{at}" for at in range(339_980)]})

    state = serf_codec.encode_push_pull(
        serf_messages.PushPull(status_ltimes={"a": 1}, left_members=["a"])
    )
    query = serf_messages.Query(
        ltime=1, name="a", filters=[serf_codec.encode_tag_filter("a", "b")]
    )
    return {
        "gossip packet": _network(
            "gossip packet",
            modules="gossip/packet gossip/codec",
            largest=[
                partial(inputs.compressed_noise, 80_000),
                partial(inputs.alive_messages, 300),
                lambda: b"\0\x81\xa1x" + b"\x91" * 60_000 + b"\xc0",
            ],
            beyond=[
                (partial(inputs.compressed_noise, 96 * KIB), packet_limit),
                (partial(inputs.alive_messages, 385), packet_limit),
                (inputs.nested_compression, packet_limit),
            ],
            listener="serf_udp",
        ),
        "gossip stream": _network(
            "gossip stream",
            modules="gossip/stream gossip/lzw",
            parse=_gossip_stream,
            largest=[
                lambda: gossip_codec.encode_push_pull(False, [b"\x80"] * 100_000, b"")
            ],
            beyond=[(partial(stream_of_zeros, MESSAGE_BYTES_MAX + 1), "more than")],
            cpu_s=1,
            memory_mib=64,
            listener="serf_tcp",
        ),
        "lzw": _network(
            "lzw",
            modules="gossip/lzw",
            largest=[partial(inputs.lzw_zeros, MIB - 4096)],
            beyond=[(partial(inputs.lzw_zeros, MIB + 1), "more than")],
        ),
        "serf message": Parser(
            modules="serf/codec",
            parse=_serf,
            errors=(MsgpackError,),
            samples=[
                serf_codec.encode(query),
                serf_codec.encode(serf_messages.EventMessage(ltime=1, name="a")),
                serf_codec.encode_relay(("127.0.0.1", 1), "a", b"b"),
                state,
            ],
            largest=[partial(state_with_events, 6_249), state_with_members],
            beyond=[
                (partial(state_with_events, 6_250), "limit serf_message_values"),
                (partial(state_with_events, 20_000_000), "limit serf_state_values"),
            ],
            cpu_s=1.0,
            memory_mib=64,
        ),
        "serf state merge": Parser(
            modules="serf/delegate",
            parse=_serf_merge,
            errors=(),
            samples=[state],
            largest=[state_with_left_members],
            limited_by="serf_state_values, beyond which the state is ignored",
            cpu_s=6.0,  # It takes a step for each member.
            memory_mib=64,
        ),
        "serf tags": Parser(
            modules="serf/tags",
            parse=decode_tags,
            errors=(),
            samples=[encode_tags({"role": "consul", "dc": "dc1"})],
            largest=[
                lambda: b"\xff" + array_of(b"\x90", 49_990),
                lambda: b"\xff" + array_of(b"\x80", 20_000_000),
            ],
            limited_by="serf_message_values, beyond which a member has no tags",
        ),
        "serf snapshot": Parser(
            modules="serf/snapshot",
            parse=lambda data: SnapshotLog().load(data),
            errors=(),
            samples=[b"alive: a 127.0.0.1:1\nnot-alive: a\nclock: 1\nleave\n"],
            largest=[partial(numbered, "alive: n{} 127.0.0.1:1\n", 10_000)],
            limited_by="the agent's own file",
            is_on_loop=False,
            cpu_s=0.5,
        ),
    }


def _connection_parsers() -> dict[str, Parser]:
    """Return the protocol parsers, of which most get a connection's bytes in reads."""
    one_read = "the size of one read, and input_bytes"

    def rpc_call(count: int) -> bytes:
        header = pack({"ServiceMethod": "Status.Ping", "Seq": 1})
        return header + b"\x81\xa1x" + array_of(b"\x80", count)

    def repeated(name: str, size: int) -> Input:
        sample = readers()[name].samples[0]
        return lambda: sample * (size // len(sample))

    return {
        "http": _network(
            "http",
            modules="wire/connection wire/request_parser wire/request_line",
            largest=[lambda: b"GET / HTTP/1.1\r\n" + b"a:b\r\n" * 13_000 + b"\r\n"],
            limited_by=one_read,
        ),
        "http2": _network(
            "http2",
            modules="http2/frames http2/core http2/messages wire/http2",
            largest=[
                lambda: readers()["http2"].samples[0] + b"\0\0\0\xfe\0\0\0\0\0" * 7000
            ],
            limited_by=one_read,
        ),
        "hpack": Parser(
            modules="http2/hpack http2/huffman",
            parse=lambda data: hpack.Decoder().decode(data),
            errors=(RemoteProtocolError,),
            samples=[bytes.fromhex("828684418cf1e3c2e5f23a6ba0ab90f4ff")],
            largest=[lambda: b"\x82" * 1024],
            beyond=[(lambda: b"\x82" * 1025, "http2_header_fields")],
        ),
        "grpc": _network(
            "grpc",
            modules="streaming/grpc_server lib/grpc",
            largest=[
                lambda: readers()["grpc"].samples[0] + b"\0\0\0\xfe\0\0\0\0\0" * 7000
            ],
            limited_by=one_read,
        ),
        "protobuf": Parser(
            modules="lib/protobuf",
            parse=protobuf.fields,
            errors=(protobuf.DecodeError,),
            samples=[protobuf.number(1, 300) + protobuf.text(2, "a")],
            largest=[lambda: b"\x08\0" * (32 * KIB)],
            limited_by="the size of a gRPC request",
        ),
        "protobuf struct": Parser(
            modules="lib/protobuf_structs",
            parse=partial(decode_struct, struct=Peering),
            errors=(protobuf.DecodeError,),
            samples=[
                encode_struct(
                    Peering(name="a", deleted_at=1, meta={"k": "v"}, peer_ca_pems=["x"])
                )
            ],
            largest=[peering_inputs.largest_record],
            limited_by="the validation of the leader that proposed the record",
        ),
        "peering stream": Parser(
            modules="peering/core",
            parse=peering_inputs.read_stream,
            errors=(StreamError,),
            samples=[peering_inputs.STREAM],
            largest=[
                lambda: framed(b"\x2a\0" * 64) * 100,
                lambda: framed(b"\x2a\0" * (4 * MIB)),
            ],
            limited_by="peering_message_bytes, beyond which a message is skipped",
            memory_mib=32,
        ),
        "peering service": Parser(
            modules="peering/instances",
            parse=partial(decode_service, "web", peer="east", skip=peering_inputs.fail),
            errors=(ValueError,),
            samples=[peering_inputs.instance()],
            largest=[
                partial(peering_inputs.instance, tags=4000),
                lambda: b"".join(map(peering_inputs.instance, range(2_000))),
            ],
            beyond=[
                (partial(peering_inputs.instance, tags=4097), "too many fields"),
                (partial(peering_inputs.instance, tags=50_000), "exceeds"),
            ],
            cpu_s=0.5,
        ),
        "peering service list": Parser(
            modules="peering/instances",
            parse=decode_names,
            errors=(ValueError,),
            samples=[protobuf.texts(1, ["web", "db"])],
            largest=[lambda: protobuf.text(1, "a") * 50_000],
            beyond=[(lambda: protobuf.text(1, "a") * 50_001, "more than")],
            cpu_s=0.6,
        ),
        "peering token": Parser(
            modules="peering/tokens",
            parse=lambda data: decode_token(base64.b64encode(data).decode()),
            errors=(ConsulError,),
            samples=[peering_inputs.token()],
            largest=[partial(peering_inputs.token, roots=64, addresses=256)],
            beyond=[
                (partial(peering_inputs.token, roots=65), "from 1 to 64"),
                (partial(peering_inputs.token, addresses=257), "at most 256"),
                (lambda: b"[" * MIB, "too long"),
            ],
            is_on_loop=False,
        ),
        "dns": _network(
            "dns",
            modules="dns/codec",
            largest=[partial(inputs.dns_query, 4096)],
            beyond=[(partial(inputs.dns_query, 4097), "")],
            listener="dns",
        ),
        "rpc request": _network(
            "rpc",
            modules="rpc/framing codec/requests types/typed_decoder",
            largest=[partial(rpc_call, 8_000)],
            beyond=[(partial(rpc_call, MIB), "exceeds")],
        ),
        "rpc reply": Parser(
            modules="rpc/reply_decoder",
            parse=_rpc_reply,
            errors=(ConsulError,),
            samples=[pack({"Index": 1, "Entries": [{"Key": "a", "Value": "b"}]})],
            largest=[lambda: b"\x81\xa7Entries" + array_of(pack({"Key": "a"}), 20_000)],
            beyond=[(lambda: b"\x81\xa7Entries", "")],
            is_on_loop=False,  # It is sliced only on a running event loop.
            cpu_s=0.5,
        ),
        "msgpack": _network(
            "msgpack",
            modules="types/gomsgpack",
            largest=[partial(array_of, b"\x80", 100_000)],
            beyond=[(lambda: b"\x91" * 100_000, "msgpack decode error")],
        ),
        "yamux": _network(
            "yamux",
            modules="yamux/frames",
            largest=[lambda: (b"\0\x02\0\x01" + bytes(8)) * 5000],
            limited_by=one_read,
        ),
        "raft request": _network(
            "raft",
            modules="raft/wire raft/wire_readers",
            largest=[repeated("raft", 256 * KIB)],
            beyond=[(lambda: b"\0" + array_of(b"\x80", 65_537), "")],
        ),
        "raft configuration": Parser(
            modules="raft/codec",
            parse=raft_codec.decode_configuration,
            errors=(raft_codec.ConfigurationError,),
            samples=[pack({"Servers": [{"ID": "a", "Address": "b", "Suffrage": 0}]})],
            largest=[lambda: pack({"Servers": [{"ID": "a" * (MIB - 100)}]})],
            beyond=[
                (lambda: bytes(MIB + 1), "too large"),
                (lambda: pack({"Servers": [{"Suffrage": float("inf")}]}), "infinity"),
            ],
        ),
        "http response": Parser(
            modules="http/asyncio_connection",
            parse=_http_response,
            errors=(ProtocolError, TransportError),
            samples=[
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
                b"1\r\na\r\n0\r\n\r\n"
            ],
            largest=[lambda: b"HTTP/1.1 200 OK\r\n\r\n" + bytes(MIB)],
            beyond=[(lambda: b"HTTP/1.1 200 OK\r\n\r\n" + bytes(MIB + 1), "")],
        ),
        "gzip response": Parser(
            modules="pyconsul_client/http/compression",
            parse=_http_response,
            errors=(ProtocolError, TransportError),
            samples=[_gzip_response(10)],
            largest=[lambda: _gzip_response(MIB)],
            beyond=[(lambda: _gzip_response(32 * MIB), "larger than")],
        ),
        "check response": Parser(
            modules="checks/http_response",
            parse=lambda data: CheckResponse(KIB, searched=b"a").feed(data),
            errors=(ProtocolError,),
            samples=[
                b"HTTP/1.1 100 Go\n\nHTTP/1.1 200 OK\nContent-Length: 21\n"
                b"Content-Encoding: gzip\n\n" + zlib.compress(b"a", wbits=31)
            ],
            largest=[lambda: b"HTTP/1.1 200 OK" + b"\nlocation:" * 26_000 + b"\n\n"],
            beyond=[(lambda: b"HTTP/1.1 200 OK\n" + bytes(256 * KIB), "")],
        ),
        "jwt": _network(
            "jwt",
            modules="acl/jwts",
            largest=[lambda: readers()["jwt"].samples[0]],
            limited_by="bearer_token_bytes",
        ),
        "aws-iam token": Parser(
            modules="acl/aws_iam",
            parse=lambda data: aws_iam.read_token(
                data.decode(errors="surrogateescape"), aws_iam.IamConfig()
            ),
            errors=(ConsulError,),
            samples=[_aws_token(0)],
            largest=[partial(_aws_token, 2500)],
            limited_by="bearer_token_bytes",
        ),
        "key set": _network(
            "key set",
            modules="acl/jwts",
            largest=[
                lambda: (
                    b'{"keys": [' + b"{}," * 1000 + readers()["key set"].samples[0][10:]
                )
            ],
            limited_by="the auth method's JWKS URL, which is trusted",
        ),
    }


def _aws_token(headers: int) -> bytes:
    signature = f"Credential=a, SignedHeaders=host, Signature={'0' * 64}"
    fields = {f"h{number}": "" for number in range(headers)}
    fields["Authorization"] = f"AWS4-HMAC-SHA256 {signature}"
    body = b"Action=GetCallerIdentity"
    request = aws_iam.SignedRequest("https://sts.amazonaws.com/", fields, body)
    return aws_iam.encode_token(request).encode()


def _file_parsers() -> dict[str, Parser]:
    consul_file = partial(
        Parser, errors=(StoreError,), is_on_loop=False, cpu_s=0.5, memory_mib=24
    )
    segment_list = partial(consul_files.repeated, consul_files.SEGMENTS, b'{"ID')
    snapshot_meta = partial(consul_files.repeated, consul_files.META, b'{"Suffrage')
    log, _ = log_records.encode_records([log_records.Entry(1, 1, 0, b"a")])
    return {
        "snapshot archive": _network(
            "snapshot",
            modules="state/snapshot_archive",
            parse=lambda data: read_archive(data, 16 * MIB),
            errors=(ArchiveError,),
            largest=[partial(inputs.archive_with_extensions, 13)],
            beyond=[
                (
                    partial(inputs.archive_with_extensions, 14),
                    "snapshot_archive_members",
                )
            ],
            is_on_loop=False,
            cpu_s=0.5,
        ),
        "snapshot state": _network(
            "state",
            modules="state/snapshot state/snapshot_records",
            largest=[lambda: readers()["state"].samples[0]],
            limited_by="the size of the state, which needs a management token",
            is_on_loop=False,
            cpu_s=0.5,
        ),
        "raft log segment": Parser(
            modules="disk/records",
            parse=lambda data: log_records.scan_segment(data, 1, 0),
            errors=(),
            samples=[log],
            largest=[lambda: log + bytes(8 * MIB)],
            limited_by="the server's own file",
            is_on_loop=False,
        ),
        "consul boltdb": consul_file(
            modules="consul_store/bolt consul_store/log",
            parse=consul_files.read_bolt,
            samples=[consul_files.bolt_of(3), consul_files.bolt_of(8, 1000)],
            largest=[
                partial(consul_files.bolt_of, 20_000),
                partial(consul_files.bolt_of, 1, 4 * MIB),
            ],
            beyond=[
                (consul_files.bolt_with_nested_maps, "cannot be decoded"),
                (consul_files.bolt_with_oversized_page, "too large"),
            ],
        ),
        "consul wal": consul_file(
            modules="consul_store/wal",
            parse=consul_files.read_wal,
            samples=[consul_files.WAL],
            largest=[partial(consul_files.wal_with_frames, 65_000)],
            beyond=[
                (partial(consul_files.wal_with_frames, 66_000), "too large"),
                (consul_files.wal_with_false_batches, "checksum"),
            ],
        ),
        "consul wal segment list": consul_file(
            modules="consul_store/wal",
            parse=decode_segments,
            samples=[consul_files.SEGMENTS],
            largest=[partial(segment_list, 4 * MIB - 100)],
            beyond=[(partial(segment_list, 5 * MIB), "too large")],
        ),
        "consul snapshot metadata": consul_file(
            modules="consul_store/snapshots",
            parse=consul_files.read_meta,
            samples=[consul_files.META],
            largest=[partial(snapshot_meta, MIB - 200)],
            beyond=[(partial(snapshot_meta, 2 * MIB), "too large")],
        ),
    }


@cache
def parsers() -> dict[str, Parser]:
    """Return the table, by the name of what each parser reads."""
    return _text_parsers() | _gossip_parsers() | _connection_parsers() | _file_parsers()


def parse_all(parser: Parser, data: bytes) -> None:
    """Parse an input to its end, without time slices."""
    result = parser.parse(data)
    if isinstance(result, Generator):
        run_to_end(result)


def mutated(random: Random, data: bytes) -> bytes:
    """Return the message with some bytes changed, removed, repeated or inserted."""
    made = bytearray(data)
    for _ in range(random.choice((1, 1, 2, 3, 8))):
        at = random.randrange(len(made) + 1)
        to = at + random.choice((1, 1, 2, 4, 16, 64))
        match random.randrange(6):
            case 0:
                made[at:to] = random.randbytes(len(made[at:to]))
            case 1:
                del made[at:to]
            case 2:
                made[at:at] = made[at:to] * random.choice((1, 2, 50))
            case 3:
                made[at:at] = random.randbytes(random.randrange(1, 9))
            case 4:
                # Lengths and types at their ends.
                end = random.choice((b"\0", b"\x7f", b"\x80", b"\xff" * 4, b"\xdd\xff"))
                made[at : at + len(end)] = end
            case _:
                del made[at:]
    return bytes(made)


def check_mutation(name: str, seed: int) -> None:
    """Parse one mutated sample; raises any exception that is not the parser's own."""
    parser = parsers()[name]
    random = Random(zlib.crc32(name.encode()) + seed)
    data = mutated(random, random.choice(parser.samples))
    logging.disable()
    try:
        parse_all(parser, data)
    except parser.errors:
        pass
    except BaseException as error:
        error.add_note(f"{name}, seed {seed}: {data[:2000]!r}")
        raise
    finally:
        logging.disable(logging.NOTSET)
