"""Envoy invokes a function at a local stand-in for AWS Lambda.

``web`` calls ``fn`` directly, then through the terminating gateway ``exit``. The
ingress gateway ``entry`` also calls it.
"""

import base64
import contextlib
import json
import os
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
from dnslib import QTYPE, RR, A
from dnslib.server import BaseResolver, DNSLogger, DNSServer
from mesh_proxies.real_envoy import ENVOY, PASSING, envoys, fetch, wait_for_response
from polling import eventually
from running_agent import RunningAgent, free_port

pytestmark = [
    pytest.mark.skipif(not ENVOY.exists(), reason="Envoy is not installed"),
    pytest.mark.skipif(os.geteuid() != 0, reason="port 443 needs root"),
]

ADDRESS = "127.0.54.43"
HOST = "lambda.eu-west-1.amazonaws.com"
ARN = "arn:aws:lambda:eu-west-1:111122223333:function:fn"
ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "TESTKEY",
    "AWS_SECRET_ACCESS_KEY": "unused",
    "AWS_EC2_METADATA_DISABLED": "true",
}


class Resolver(BaseResolver):
    def resolve(self, request, handler):
        reply = request.reply()
        if request.q.qtype == QTYPE.A:
            reply.add_answer(RR(request.q.qname, rdata=A(ADDRESS), ttl=60))
        return reply


class Function(BaseHTTPRequestHandler):
    """Responds with the path that the caller requested."""

    protocol_version = "HTTP/1.1"

    def do_POST(self):
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.calls.append((self.path, self.headers))
        text = base64.b64encode(f"fn {event['raw_path']}".encode()).decode()
        result = {"status_code": 200, "body": text, "is_base64_encoded": True}
        body = json.dumps(result).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format, *args):
        pass


def serve_lambda(stack, directory):
    """Start the stand-in, and return it with the Envoy flags that resolve its name."""
    words = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    words += " -keyout key.pem -out ca.pem -subj /CN=a"
    words += f" -addext subjectAltName=DNS:{HOST}"
    subprocess.run(words.split(), cwd=directory, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "ca.pem", directory / "key.pem")
    server = stack.enter_context(ThreadingHTTPServer((ADDRESS, 443), Function))
    server.socket = context.wrap_socket(server.socket, server_side=True)
    server.calls, server.handle_error = [], lambda *_: None
    threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
    stack.callback(server.shutdown)
    port = free_port()
    dns = DNSServer(Resolver(), "127.0.0.1", port, logger=DNSLogger(logf=len))
    dns.start_thread()
    stack.callback(dns.server.server_close)
    stack.callback(dns.stop)
    kind = "envoy.extensions.network.dns_resolver.cares.v3.CaresDnsResolverConfig"
    place = {"socket_address": {"address": "127.0.0.1", "port_value": port}}
    config = {"@type": f"type.googleapis.com/{kind}", "resolvers": [place]}
    resolver = {"name": "envoy.network.dns_resolver.cares", "typed_config": config}
    return server, [
        "--config-yaml",
        json.dumps({"typed_dns_resolver_config": resolver}),
    ]


@pytest.fixture(scope="module")
def mesh(tmp_path_factory):
    directory = tmp_path_factory.mktemp("lambda")
    with contextlib.ExitStack() as stack:
        server, flags = serve_lambda(stack, directory)
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        trusted = {"SSL_CERT_FILE": str(directory / "ca.pem")}
        for name, value in (ENVIRONMENT | trusted).items():
            patch.setenv(name, value)
        agent = RunningAgent(directory, "-dev")
        stack.callback(agent.stop)
        address, port = f"127.0.0.1:{agent.ports['http']}", free_port()
        start = stack.enter_context(envoys(directory, address, 0, flags))
        proxy = {"Upstreams": [{"DestinationName": "fn", "LocalBindPort": port}]}
        sidecar = {"Port": free_port(), "Checks": [PASSING], "Proxy": proxy}
        web = {"Name": "web", "Port": 1, "Connect": {"SidecarService": sidecar}}
        agent.put("/v1/agent/service/register", web)
        start("-sidecar-for=web")
        yield SimpleNamespace(agent=agent, calls=server.calls, port=port, start=start)


def write(mesh, kind, name, **fields):
    mesh.agent.put("/v1/config", {"Kind": kind, "Name": name, **fields})


def declare(mesh, arn=ARN):
    function = {"Name": "builtin/aws/lambda", "Arguments": {"ARN": arn}}
    write(mesh, "service-defaults", "fn", Protocol="http", EnvoyExtensions=[function])


def start_gateway(mesh, kind, name):
    gateway = {"Kind": f"{kind}-gateway", "Name": name, "Address": "127.0.0.1"}
    gateway |= {"Port": free_port(), "Checks": [PASSING]}
    mesh.agent.put("/v1/agent/service/register", gateway)
    mesh.start(f"-gateway={kind}", f"-proxy-id={name}", f"-service={name}")


def test_a_sidecar_invokes_the_function_with_a_signed_request(mesh):
    declare(mesh)
    wait_for_response(mesh.port, "/a?b", "localhost", "fn /a?b")
    path, headers = mesh.calls[-1]
    assert path == f"/2015-03-31/functions/{ARN}/invocations"
    assert headers["Host"] == HOST
    assert headers["x-amz-invocation-type"] == "RequestResponse"
    assert "Credential=TESTKEY/" in headers["Authorization"]
    assert "/eu-west-1/lambda/aws4_request" in headers["Authorization"]


def test_a_server_with_the_certificate_of_another_name_is_not_called(mesh):
    declare(mesh, ARN.replace("eu-west-1", "us-east-1"))
    wait_for_response(mesh.port, "/", "localhost", "503")
    mesh.calls.clear()
    assert (fetch(mesh.port, "/"), mesh.calls) == ("503", [])


def test_an_ingress_gateway_runs_its_required_filter_and_invokes_the_function(mesh):
    declare(mesh)
    script = """function envoy_on_request(handle)
      if handle:headers():get(":path") == "/secret" then
        handle:respond({[":status"] = "403"}, "")
      end
    end"""
    arguments = {"Listener": "inbound", "Script": script}
    lua = {"Name": "builtin/lua", "Required": True, "Arguments": arguments}
    write(mesh, "service-defaults", "entry", EnvoyExtensions=[lua])
    port, services = free_port(), [{"Name": "fn", "Hosts": ["fn"]}]
    listener = {"Port": port, "Protocol": "http", "Services": services}
    write(mesh, "ingress-gateway", "entry", Listeners=[listener])
    start_gateway(mesh, "ingress", "entry")
    wait_for_response(port, "/a", "fn", "fn /a")
    assert fetch(port, "/secret", "fn") == "403"


def test_a_terminating_gateway_invokes_the_function_and_enforces_intentions(mesh):
    declare(mesh)
    write(mesh, "terminating-gateway", "exit", Services=[{"Name": "fn"}])
    start_gateway(mesh, "terminating", "exit")
    for action, expected in (("deny", "403"), ("allow", "fn /")):
        sources = [{"Name": "web", "Action": action}]
        write(mesh, "service-intentions", "fn", Sources=sources)
        eventually(lambda: fetch(mesh.port, "/"), expected.__eq__)


def test_config_write_warns_about_a_function_of_a_tcp_service(mesh, tmp_path):
    function = {"Name": "builtin/aws/lambda", "Arguments": {"ARN": ARN}}
    entry = {"Kind": "service-defaults", "Name": "db", "EnvoyExtensions": [function]}
    (tmp_path / "db.json").write_text(json.dumps(entry))
    address = f"-http-addr=127.0.0.1:{mesh.agent.ports['http']}"
    argv = [*RunningAgent.PROGRAM, "config", "write", address, tmp_path / "db.json"]
    done = subprocess.run(argv, capture_output=True, text=True, check=True)
    assert "cannot apply the Envoy extension builtin/aws/lambda to TCP" in done.stderr
