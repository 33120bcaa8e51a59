"""An agent with a default deny policy and one record of each type.

Requests can contain variables such as ``$policy``. Each variable creates a new record
when a case first uses it, so cases can delete records without affecting each other.
"""

import html
import http.client
import json
import re
import socket
import uuid
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import cached_property
from string import Template
from urllib.parse import urlencode

import jwt
import public_grpc
import pytest
from certificates import server_files
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from oidc_providers import CLI_REDIRECT, shared_stub
from running_agent import free_ports

from pyconsul.acl.rules import NAMED_RESOURCES, UNNAMED_RESOURCES, Level
from pyconsul.doctor import lost_servers
from pyconsul.http.routing import Routes
from pyconsul.mesh.certificates import make_intermediate_request, make_request
from pyconsul.mesh.settings import Settings
from pyconsul.net.rpc.framing import PairReader, encode_pair
from pyconsul.peering.tokens import decode_token
from pyconsul.testing import run_agent

ROOT = "11111111-2222-3333-4444-555555555555"
GOSSIP_KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvyDwy7Cu0="
COORD = {"Vec": [0.001] * 8, "Error": 1.0, "Adjustment": 0.0, "Height": 0.001}
TIMEOUT_S = 30

_JWT_KEY = ec.generate_private_key(ec.SECP256R1())
_JWT_PUBLIC = (
    _JWT_KEY.public_key()
    .public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    .decode()
)
JWT_CONFIG = {"JWTValidationPubKeys": [_JWT_PUBLIC], "JWTSupportedAlgs": ["ES256"]}

# Transactions, keyring operations and UI forms report denials without status 403.
_LOG_ENTRY = re.compile(r"<pre>.*?</pre>", re.DOTALL)
_DENIAL = re.compile(r"Permission denied|keyring denied|Your token needs this rule")
_HIDDEN_FIELD = re.compile(r'<input type="hidden" name="([^"]*)" value="([^"]*)"')


@dataclass
class Outcome:
    succeeded: bool
    denied: bool
    text: str


@contextmanager
def seeded_agent(directory):
    [files] = server_files(directory, "dc1")
    static = {"jwt_validation_pub_keys": [_JWT_PUBLIC], "jwt_supported_algs": ["ES256"]}
    settings = {
        "ca_file": files.ca_file,
        "cert_file": files.cert_file,
        "key_file": files.key_file,
        "encrypt": GOSSIP_KEY,
        "enable_debug": True,
        "ports": dict(zip(("grpc", "grpc_tls"), free_ports(2), strict=True)),
        "acl": {"advice": {"enabled": True}},
        "auto_encrypt": {"allow_tls": True},
        "auto_config": {"authorization": {"enabled": True, "static": static}},
    }
    tables, add = [], Routes.add

    def record_table(routes, *args, **options):
        tables.append(routes)
        add(routes, *args, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Routes, "add", record_table)
        with run_agent(settings=settings, token=ROOT) as agent:
            patch.undo()
            [routes] = set(tables)
            yield SeededAgent(agent, routes, settings["ports"]["grpc"])


class SeededAgent:
    def __init__(self, agent, routes, grpc_port, tls=None):
        self.grpc_port = grpc_port
        self.tls = tls
        self.agent = agent
        self.routes = routes
        self._tokens = {}
        self._seed()

    def put(self, path, body=None, method="PUT"):
        return self.agent.request(method, f"/v1/{path}", body)

    def _seed(self):
        def register(name, node="db-node", address="127.0.0.77", **fields):
            service = {"ID": f"{name}-instance", "Service": name, "Port": 80, **fields}
            check = {"Name": f"{name}-check", "ServiceID": service["ID"]}
            check["Status"] = "critical" if name == "broken" else "passing"
            body = {"Node": node, "Address": address, "Service": service}
            self.put("catalog/register", body | {"Check": check})

        register("orders")
        register("broken")
        register("billing", Connect={"Native": True})
        upstreams = [{"DestinationName": "billing", "LocalBindPort": 81}]
        proxy = {"DestinationServiceName": "orders", "Upstreams": upstreams}
        register("orders-proxy", Kind="connect-proxy", Proxy=proxy)
        register("inbound", Kind="ingress-gateway")
        listener = {"Port": 82, "Protocol": "tcp", "Services": [{"Name": "orders"}]}
        intention = {"Name": "orders", "Action": "allow", "Description": "needs-bills"}
        register("outside-exit", Kind="terminating-gateway")
        caller = {"Name": "orders", "Action": "allow"}
        outside = {"Addresses": ["127.0.0.78"], "Port": 1}
        export = {"Name": "orders", "Consumers": [{"Peer": "east"}]}
        for kind, name, fields in (
            ("ingress-gateway", "inbound", {"Listeners": [listener]}),
            ("terminating-gateway", "outbound", {"Services": [{"Name": "billing"}]}),
            ("service-defaults", "outside-bank", {"Destination": outside}),
            ("service-intentions", "outside-bank", {"Sources": [caller]}),
            (
                "terminating-gateway",
                "outside-exit",
                {"Services": [{"Name": "outside-bank"}]},
            ),
            ("service-defaults", "broken", {"Meta": {"owner": "repair-team"}}),
            ("service-intentions", "billing", {"Sources": [intention]}),
            ("exported-services", "default", {"Services": [export]}),
        ):
            self.put("config", {"Kind": kind, "Name": name, **fields})
        self.put("peering/token", {"PeerName": "east"}, "POST")
        for prefix in "app/", "retired/":
            self.put(f"kv-history/prefix/{prefix}")
        self.put("kv/app/database-url", b"stored-value")
        self.put("health/connect/billing", method="GET")
        self.put("event/fire/deployed")
        live = {"Service": "orders", "Node": "db-node", "AddTags": ["switched"]}
        self.put("override/orders-live", live)
        self.put("coordinate/update", {"Node": "db-node", "Coord": COORD})
        gateway = {"Node": {"Node": "far-node"}, "Service": {"Service": "far-gateway"}}
        state = {"Datacenter": "dc9", "MeshGateways": [gateway]}
        args = {"Op": "upsert", "State": state}
        assert self.rpc("FederationState.Apply", args, ROOT).succeeded
        self.agent.wait_for("/v1/coordinate/node/db-node", seconds=TIMEOUT_S)
        self.agent.wait_for("/v1/event/list", seconds=TIMEOUT_S)

    # -- tokens

    def token_with(self, accesses):
        """Return a token that has these permissions and no others."""
        levels = {}
        for resource, level in accesses:
            levels[resource] = max(level, levels.get(resource, level))
        return self._token(levels)

    def token_without(self, accesses):
        """Return a token with every other permission, except for ``acl:write``."""
        levels = dict.fromkeys((*NAMED_RESOURCES, *UNNAMED_RESOURCES), Level.WRITE)
        levels |= {"intention": Level.WRITE, "acl": Level.READ}
        for resource, level in accesses:
            levels[resource] = Level.READ if level is Level.WRITE else Level.DENY
        return self._token(levels)

    def _token(self, levels):
        names = {resource: level.name.lower() for resource, level in levels.items()}
        rules = {one: names[one] for one in UNNAMED_RESOURCES if one in names}
        for one in NAMED_RESOURCES:
            rules[f"{one}_prefix"] = {"": {"policy": names.get(one, "deny")}}
        if "intention" in names:
            rules["service_prefix"][""]["intentions"] = names["intention"]
        text = json.dumps(rules)
        if text not in self._tokens:
            policy = self.put("acl/policy", {"Name": unique_name(), "Rules": text})
            token = self.put("acl/token", {"Policies": [{"ID": policy["ID"]}]})
            self._tokens[text] = token["SecretID"]
        return self._tokens[text]

    # -- requests

    def rpc(self, method, args, token):
        """Call a method on the server's RPC port; ``args`` uses wire names."""
        body = args if isinstance(args, bytes) else {**args, "Token": token}
        header, reply = self.exchange(method, body)
        text = header["Error"] or repr(reply)
        denied = bool(_DENIAL.search(text))
        failed = header["Error"] or (isinstance(reply, dict) and reply.get("Errors"))
        return Outcome(not failed and not denied, denied, text)

    def _connect(self, address):
        connection = socket.create_connection(address, TIMEOUT_S)
        if self.tls is None:
            return connection
        connection.sendall(b"\3")
        return self.tls.wrap_socket(connection, server_hostname=address[0])

    def exchange(self, method, body):
        address = ("127.0.0.1", self.agent.ports["server"])
        reader, pair = PairReader(1 << 20), None
        with self._connect(address) as connection:
            header = {"ServiceMethod": method, "Seq": 1}
            connection.sendall(b"\0" + encode_pair(header, body))
            while pair is None:
                data = connection.recv(1 << 16)
                assert data, "the server closed the connection"
                pair = reader.feed(data)
        return pair

    def grpc(self, method, fields, token):
        with closing(public_grpc.Client(f"127.0.0.1:{self.grpc_port}")) as client:
            status, response = client.call(method, fields, token)
        denied = status in ("PERMISSION_DENIED", "UNAUTHENTICATED")
        return Outcome(status == "OK", denied, repr(response))

    def last_log_index(self):
        return self.exchange("Status.RaftStats", {})[1]["LastIndex"]

    def http(self, method, path, body, token, headers=()):
        response, data = self.send(method, path, body, token, headers)
        text = data.decode(errors="replace") + response.getheader("Location", "")
        # The log page shows the denials of earlier requests.
        said = _LOG_ENTRY.sub("", text) if path.endswith("/cluster/log") else text
        denied = response.status == 403 or bool(_DENIAL.search(said))
        succeeded = response.status < 400 and not denied
        return Outcome(succeeded, denied, f"{response.status} {text}")

    def send(self, method, path, body, token, headers=()):
        data = body if isinstance(body, bytes | None) else json.dumps(body)
        port = self.agent.ports["http"]
        with closing(http.client.HTTPConnection("127.0.0.1", port, TIMEOUT_S)) as link:
            link.request(method, path, data, {"X-Consul-Token": token, **dict(headers)})
            with link.getresponse() as response:
                is_endless = response.status == 200 and path.endswith(
                    ("agent/monitor", "metrics/stream")
                )
                return response, b"" if is_endless else response.read()

    def submit(self, path, fields, token):
        """Submit a page's form with valid hidden fields, so only ACLs can reject it."""
        response, page = self.send("GET", path, None, ROOT)
        hidden = _HIDDEN_FIELD.findall(page.decode())
        # On a page with several forms, the first form's fields take precedence.
        form = {name: html.unescape(value) for name, value in reversed(hidden)} | fields
        headers = {
            "Content-Type": "application/x-www-form-urlencoded",
            "Cookie": response.getheader("Set-Cookie").partition(";")[0],
            "Origin": self.agent.url,
        }
        outcome = self.http("POST", path, urlencode(form).encode(), token, headers)
        # An accepted form always redirects.
        outcome.succeeded &= outcome.text.startswith("303")
        return outcome


def unique_name():
    return f"name-{uuid.uuid4().hex[:12]}"


class Variables:
    """The values of the variables of one case."""

    def __init__(self, seeded):
        self._seeded = seeded
        self._put = seeded.put
        self._node_checks = []
        self._replacements = {}

    def close(self):
        """Remove the node checks, because a failing one would fail every service."""
        for name in self._node_checks:
            self._seeded.send("PUT", f"/v1/agent/check/deregister/{name}", None, ROOT)

    def expand(self, value):
        if isinstance(value, dict):
            return {key: self.expand(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self.expand(item) for item in value]
        if not isinstance(value, str):
            return value
        return (
            self.snapshot if value == "$snapshot" else Template(value).substitute(self)
        )

    def __getitem__(self, name):
        return self._replacements.get(name) or getattr(self, name)

    @contextmanager
    def replaced(self, name, value):
        self._replacements[name] = value
        yield
        del self._replacements[name]

    @cached_property
    def name(self):
        """The name of any record that this case creates."""
        return unique_name()

    @cached_property
    def unknown(self):
        return str(uuid.uuid4())

    @cached_property
    def service_override(self):
        self._put(f"override/{self.name}", {"Service": self.name, "Drain": True})
        return self.name

    @cached_property
    def node_override(self):
        self._put(f"override/{self.name}", {"Node": self.name, "Drain": True})
        return self.name

    @cached_property
    def _peering_token(self):
        created = self._put("peering/token", {"PeerName": self.name}, "POST")
        return decode_token(created["PeeringToken"])

    @property
    def peering(self):
        """The name of a pending peering."""
        return self._peering_token and self.name

    @property
    def peering_id(self):
        return self._peering_token.peer_id

    @property
    def peering_secret(self):
        return self._peering_token.establishment_secret

    @cached_property
    def policy(self):
        return self._put("acl/policy", {"Name": self.name})["ID"]

    @cached_property
    def role(self):
        return self._put("acl/role", {"Name": self.name})["ID"]

    @cached_property
    def _token(self):
        links = {"Policies": [{"ID": self.policy}], "Roles": [{"ID": self.role}]}
        return self._put("acl/token", links)

    @property
    def accessor(self):
        return self._token["AccessorID"]

    @property
    def secret(self):
        return self._token["SecretID"]

    @cached_property
    def advised(self):
        """The accessor ID of a token that has a recorded use."""
        self._seeded.http("GET", "/v1/kv/app/database-url", None, self.secret)
        return self.accessor

    @property
    def other_secret(self):
        return self._seeded.token_with(())

    @cached_property
    def legacy(self):
        return self._put("acl/create", {"Name": self.name})["ID"]

    @cached_property
    def method(self):
        body = {"Name": self.name, "Type": "jwt", "Config": JWT_CONFIG}
        return self._put("acl/auth-method", body)["Name"]

    @cached_property
    def rule(self):
        body = {"AuthMethod": self.method, "BindType": "service", "BindName": "web"}
        return self._put("acl/binding-rule", body)["ID"]

    @property
    def bound_method(self):
        return self.rule and self.method

    @property
    def jwt(self):
        return jwt.encode({"iat": 1_600_000_000, "exp": 4e9}, _JWT_KEY, "ES256")

    @property
    def forged_jwt(self):
        key = ec.generate_private_key(ec.SECP256R1())
        return jwt.encode({"iat": 1_600_000_000, "exp": 4e9}, key, "ES256")

    @cached_property
    def login(self):
        body = {"AuthMethod": self.bound_method, "BearerToken": self.jwt}
        return self._put("acl/login", body, "POST")["SecretID"]

    @cached_property
    def oidc_method(self):
        body = {"Name": self.name, "Type": "oidc", "Config": shared_stub().config}
        self._put("acl/auth-method", body)
        body = {"AuthMethod": self.name, "BindType": "service", "BindName": "web"}
        self._put("acl/binding-rule", body)
        return self.name

    @cached_property
    def _auth_url(self):
        body = {"AuthMethod": self.oidc_method, "RedirectURI": CLI_REDIRECT}
        return self._put("acl/oidc/auth-url", body, "POST")["AuthURL"]

    @property
    def oidc_state(self):
        return shared_stub().approve(self._auth_url)[0]

    @property
    def oidc_code(self):
        return shared_stub().approve(self._auth_url)[1]

    @cached_property
    def area(self):
        body = {"PeerDatacenter": self.name, "UseTLS": self._seeded.tls is not None}
        return self._put("operator/area", body, "POST")["ID"]

    @cached_property
    def lost_server(self):
        server = {"ID": self.unknown, "Name": self.name, "Address": "", "FailedAt": 1}
        record = json.dumps({"Size": 2, "Servers": [server]}).encode()
        entry = {"Key": lost_servers.KEY, "Value": record}
        self._seeded.rpc("KVS.Apply", {"Op": "set", "DirEnt": entry}, ROOT)
        return self.name

    @cached_property
    def session(self):
        return self._put("session/create", {"Name": self.name})["ID"]

    @cached_property
    def recorded(self):
        """A KV prefix that has a history."""
        self._put(f"kv-history/prefix/{self.name}/", None)
        return f"{self.name}/"

    @cached_property
    def rollout(self):
        """The KV prefix of a rollout that has one host."""
        session = self._put("session/create", {"Name": f"rollout {self.name}"})["ID"]
        host = {"Host": "rollout-host"}
        self._put(f"kv/{self.name}/{session}?acquire={session}", host)
        return self.name

    @cached_property
    def query(self):
        body = {"Name": self.name, "Service": {"Service": "orders"}}
        return self._put("query", body, "POST")["ID"]

    @cached_property
    def intention(self):
        """The ID of an intention from ``web`` to ``$name``."""
        body = {"SourceName": "web", "DestinationName": self.name, "Action": "allow"}
        return self._put("connect/intentions", body, "POST")["ID"]

    @property
    def destination(self):
        return self.intention and self.name

    @cached_property
    def entry(self):
        """The name of a ``service-defaults`` config entry."""
        self._put("config", {"Kind": "service-defaults", "Name": self.name})
        return self.name

    @cached_property
    def proxy_defaults(self):
        self._put("config", {"Kind": "proxy-defaults", "Name": "global"})
        return "global"

    @cached_property
    def node(self):
        """A catalog node that has a service with the same name."""
        node = {"Node": self.name, "Address": "127.0.0.78"}
        self._put("catalog/register", node | {"Service": {"Service": self.name}})
        return self.name

    @cached_property
    def service(self):
        """A passing local service that has a TTL check, ``service:$service``."""
        check = {"TTL": "1h", "Status": "passing"}
        self._put("agent/service/register", {"Name": self.name, "Check": check})
        return self.name

    @cached_property
    def local_proxy(self):
        # Another sidecar would change the usage counts that other cases expect.
        body = {"Name": self.name, "Kind": "terminating-gateway", "Port": 81}
        self._put("agent/service/register", body)
        return self.name

    @cached_property
    def node_check(self):
        body = {"Name": self.name, "TTL": "1h", "Status": "passing"}
        self._put("agent/check/register", body)
        self._node_checks.append(self.name)
        return self.name

    @cached_property
    def snapshot(self):
        return self._seeded.send("GET", "/v1/snapshot", None, ROOT)[1]

    @property
    def own_lan_address(self):
        return f"127.0.0.1:{self._seeded.agent.ports['serf_lan']}"

    @cached_property
    def trust_domain(self):
        return self._seeded.agent.request("GET", "/v1/connect/ca/roots")["TrustDomain"]

    @cached_property
    def _ca_request(self):
        return make_intermediate_request(Settings(), self.trust_domain)

    @property
    def ca_csr(self):
        return self._ca_request[1]

    @cached_property
    def service_csr(self):
        uri = f"spiffe://{self.trust_domain}/ns/default/dc/dc1/svc/web"
        return make_request(self._ca_request[0], uri)

    @cached_property
    def agent_csr(self):
        uri = f"spiffe://{self.trust_domain}/agent/client/dc/dc1/id/new-node"
        return make_request(self._ca_request[0], uri)
