"""A generated client agent with every type of state, and readers that compare it."""

import base64
import contextlib
import http.client
import json
import os
import re
import subprocess
import sys
import threading
from random import Random

import polling
from certificates import server_files
from dnslib import DNSRecord
from restart_site import TOKEN, WAIT_S, Site

NEVER = "9000h"
"""An interval whose first regular run is after the test."""
HEADERS = (
    "x-consul-index",
    "x-consul-contenthash",
    "x-consul-results-filtered-by-acls",
)
CHANGING_FIELDS = {
    "Stats.runtime": "It counts tasks.",
    "Stats.serf_lan": "It has the queues and clocks of gossip.",
    "Coord": "Each ping moves it, so only a reset to the origin counts.",
    "unsynced": "Each new process has this gossip tag until its first sync.",
    "seconds_remaining": "It is a certificate's countdown.",
}
UNREAD_ROUTES = {
    "host": "It has the host's load, and nothing of the agent.",
    "metrics": "Metrics start empty.",
    "metrics/stream": "Endless streams close.",
    "monitor": "Endless streams close.",
    "restart": "It reports the restart.",
}


class Host(Site):
    """Adds the mesh, ``auto_encrypt``, gossip encryption and generated services."""

    def __init__(self, folder, seed):
        super().__init__(folder)
        self.random = Random(seed)
        self.names = self.random.sample(["api", "cart", "mail", "pay", "shop"], 4)
        self.tokens = {}
        """The token of each generated service."""
        [files] = server_files(folder, "dc1")
        verify = {"verify_outgoing": True, "verify_server_hostname": True}
        rpc = {"ca_file": files.ca_file, **verify}
        own = {"cert_file": files.cert_file, "key_file": files.key_file}
        tls = {"internal_rpc": rpc | own}
        server = {"auto_encrypt": {"allow_tls": True}, "tls": tls}
        (folder / "server.json").write_text(json.dumps(server))
        self.server.flags = [*self.server.flags, f"-config-file={folder}/server.json"]
        self.cluster.settings |= {
            "connect": {"enabled": True},
            "encrypt": self._gossip_key(),
            "disable_keyring_file": True,
        }
        self.configure(
            "mesh",
            {
                "auto_encrypt": {"tls": True},
                "tls": {"internal_rpc": rpc},
                "check_update_interval": "0s",
                "dns_config": {"use_cache": self.random.random() < 0.5},
            },
        )
        (folder / "bin").mkdir()
        (folder / "bin/systemctl").write_text("#!/bin/sh\nexit 1\n")
        (folder / "bin/systemctl").chmod(0o755)

    def _gossip_key(self):
        return base64.b64encode(self.random.randbytes(32)).decode()

    def environment(self):
        """Return the variables that keep checks from the machine's own services."""
        return {
            "DOCKER_HOST": f"unix://{self.folder}/docker.sock",
            "PATH": f"{self.folder}/bin{os.pathsep}{os.environ['PATH']}",
        }

    def start(self):
        super().start()
        self.extend_the_ttl()
        server, client = self.server, self.client
        settings = {"Kind": "proxy-defaults", "Name": "global"}
        server.put("/v1/config", settings | {"Config": {"protocol": "http"}})
        for name in self.names:
            self.tokens[name] = self._token(ServiceIdentities=[{"ServiceName": name}])
        # The files are added against their order, and one follows the API's service.
        *files, registered, last = sorted(self.names, reverse=True)
        kinds = self._checks()
        self.random.shuffle(kinds)
        for at, name in enumerate([*files, registered, last]):
            service = self._service(name, kinds[at::4])
            if name == registered:
                # The API's names have no underscores.
                body = re.sub(r'_(?=\w+":)', "", json.dumps(service))
                client.put("/v1/agent/service/register", body.encode())
            else:
                self.configure(f"service-{name}", {"service": service})
                client.put("/v1/agent/reload")
        self._change_memory(*self.random.sample(self.names, 3))

    def _token(self, **links):
        return self.server.put("/v1/acl/token", links)["SecretID"]

    def _checks(self):
        closed, server = f"{self.address}:1", f"{self.server.address}:8500"
        probes = [
            {"http": f"http://{server}/v1/status/leader", "interval": "1s"},
            {"tcp": server, "interval": "1s"},
            *(
                {**probe, "interval": NEVER, "status": "passing"}
                for probe in ({"udp": closed}, {"grpc": closed}, {"h2ping": closed})
            ),
            {"os_service": "app", "interval": NEVER, "status": "warning"},
        ]
        aliases = [{"alias_service": "db"}, {"alias_node": self.server.name}]
        docker = {"docker_container_id": "app", "args": ["true"], "name": "docker"}
        docker |= {"interval": NEVER, "status": "passing", "token": TOKEN}
        self.configure("docker", {"check": docker})  # The API rejects commands.
        return probes + aliases

    def _service(self, name, checks):
        callees = self.random.sample(self.names, self.random.randint(0, 2))
        upstreams = [
            {"destination_name": callee, "local_bind_port": 9100 + at}
            for at, callee in enumerate(callees)
        ]
        return {
            "name": name,
            "address": self.address,
            "port": 9000 + self.names.index(name),
            "token": self.tokens[name],
            "tags": ["defined"],
            "enable_tag_override": True,
            "checks": [{"ttl": "1h"}, *checks],
            "connect": {"sidecar_service": {"proxy": {"upstreams": upstreams}}},
        }

    def _change_memory(self, maintained, drained, retagged):
        """Make the changes that no file of the agent has."""
        server, client = self.server, self.client
        for name in self.names:
            result = "pass" if name != retagged else "warn"
            client.put(f"/v1/agent/check/{result}/service:{name}:1?note={name}")
        client.put(f"/v1/agent/service/maintenance/{maintained}?enable=true")
        server.put("/v1/override/out", {"Service": drained, "Drain": True})
        key = self._gossip_key()
        for method in "POST", "PUT":
            assert (
                server.request(method, "/v1/operator/keyring", {"Key": key})[0] == 200
            )
        server.put("/v1/event/fire/note", b"text")
        client.eventually("/v1/event/list", bool)
        node = server.eventually(
            "/v1/catalog/node/c1", lambda node: retagged in node["Services"]
        )
        service = node["Services"][retagged] | {"Tags": ["overridden"]}
        change = {"Node": "c1", "SkipNodeUpdate": True, "Service": service}
        server.put("/v1/catalog/register", change)
        # A new token also starts the full sync that adopts the tags.
        reader = self._token(NodeIdentities=[{"NodeName": "c1", "Datacenter": "dc1"}])
        client.put("/v1/agent/token/default", {"Token": reader})
        client.eventually(
            f"/v1/agent/service/{retagged}", lambda it: it["Tags"] == ["overridden"]
        )
        path = f"/v1/agent/health/service/id/{drained}?drains"
        polling.until(lambda: "Drain" in str(client.request("GET", path)[1]).title())

    def requests(self):
        """Return the method, path and body of each request that the readers repeat."""
        paths = [
            *(f"agent/{path}" for path in ("self", "members", "version", "services")),
            *(f"agent/{path}" for path in ("checks", "metrics/certificates")),
            "agent/connect/ca/roots",
            "event/list",
            "session/node/c1",
            "catalog/services?cached",
        ]
        for name in self.names:
            paths += [
                f"agent/service/{name}",
                f"agent/service/{name}-sidecar-proxy",
                f"agent/proxy-status/{name}-sidecar-proxy",
                f"agent/health/service/id/{name}?drains",
                f"agent/health/service/name/{name}",
                f"agent/connect/ca/leaf/{name}",
                f"health/connect/{name}?cached",
            ]
        domain = self.server.get("/v1/connect/ca/roots")["TrustDomain"]
        uri = f"spiffe://{domain}/ns/default/dc/dc1/svc/{self.names[0]}"
        connection = json.dumps({"Target": self.names[1], "ClientCertURI": uri})
        return [
            *(("GET", f"/v1/{path}", None) for path in paths),
            ("POST", "/v1/agent/connect/authorize", connection),
        ]

    @contextlib.contextmanager
    def running_a_child(self):
        """Run a child that restarts if a leaf certificate or a sidecar changes."""
        name = self.names[0]
        text = f'{{{{ (caLeaf "{name}").CertPEM }}}}'
        text += f'{{{{ range connect "{name}|any" }}}}{{{{ .Port }}}}{{{{ end }}}}'
        (self.folder / "in.tpl").write_text(text)
        child = f"sh -c 'echo 1 >> {self.folder}/child; exec sleep 3000'"
        words = [
            os.path.join(os.path.dirname(sys.executable), "pyconsul-template"),
            f"-consul-addr={self.address}:8500",
            f"-template={self.folder}/in.tpl:{self.folder}/out",
            f"-exec={child}",
        ]
        variables = os.environ | {"CONSUL_HTTP_TOKEN": self.tokens[name]}
        with subprocess.Popen(words, env=variables) as tool:
            try:
                polling.until(lambda: self.handled("child"), process=tool)
                yield
            finally:
                tool.terminate()

    def activity(self):
        """Return what must not happen again, and what the servers know."""
        keyring = self.server.request("GET", "/v1/operator/keyring", timeout=WAIT_S)[1]
        return {
            **{name: self.handled(name) for name in ("keys", "events", "child")},
            "certificates": self.client.output().count("automatically upgraded to TLS"),
            "catalog": self.cluster_view(),
            "keyring": keyring,
        }


class Readers(contextlib.ExitStack):
    """Read every route with every token, and DNS. ``differences`` must stay empty."""

    def __init__(self, host):
        super().__init__()
        self.differences, self._is_over = {}, threading.Event()
        self._host, self._rounds = host, {}
        self._requests = host.requests()
        tokens = {"management": TOKEN, "default": "", **host.tokens}
        self._readers = {name: self._http_reader(one) for name, one in tokens.items()}
        self._readers["DNS"] = self._read_dns
        self._before = self._settled()
        for name in self._readers:
            self._rounds[name] = 0
            thread = threading.Thread(target=self._repeat, args=(name,))
            thread.start()
            self.callback(thread.join)
        self.callback(self._is_over.set)

    def _settled(self):
        """Return the responses, once the first probes and syncs have ended."""
        rounds = [None]

        def is_settled():
            rounds.append({name: dict(read()) for name, read in self._readers.items()})
            return rounds[-1] == rounds[-2]

        def has_probed():
            checks = self._host.client.get("/v1/agent/checks").values()
            probes = [one for one in checks if one["Interval"] in ("1s", "10s")]
            catalog = self._host.server.get("/v1/health/node/c1")
            synced = {(one["CheckID"], one["Output"]) for one in catalog}
            own = _without_changes(self._host.client.get("/v1/agent/self"))
            return (
                own["has left the origin"]
                and all(one["Output"] for one in probes)
                and all((one["CheckID"], one["Output"]) in synced for one in checks)
            )

        polling.until(has_probed, "the first probes")
        polling.until(is_settled, "equal responses", pause=0.5)
        return rounds[-1]

    def await_a_round(self):
        """Wait until each reader has begun and finished another round."""
        wanted = {name: count + 2 for name, count in self._rounds.items()}
        polling.until(lambda: all(self._rounds[one] >= wanted[one] for one in wanted))

    def _repeat(self, name):
        while not self._is_over.wait(0.05):
            for request, response in self._readers[name]():
                if response != (before := self._before[name][request]):
                    self.differences.setdefault((name, request), (before, response))
            self._rounds[name] += 1

    def _http_reader(self, token):
        connection = http.client.HTTPConnection(self._host.address, 8500, WAIT_S)
        self.callback(connection.close)
        # Each token has its own order, so that each route is read soon after a pause.
        requests = self._host.random.sample(self._requests, len(self._requests))

        def read():
            for method, path, body in requests:
                try:
                    connection.request(method, path, body, {"X-Consul-Token": token})
                    yield path, _comparable(connection.getresponse())
                except (OSError, http.client.HTTPException) as error:
                    connection.close()
                    yield path, repr(error)

        return read

    def _read_dns(self):
        for name in self._host.names:
            for label in (
                f"{name}.service",
                f"{name}.connect",
                f"defined.{name}.service",
            ):
                query = DNSRecord.question(f"{label}.consul", "SRV")
                try:
                    data = query.send(self._host.address, 8600, timeout=WAIT_S)
                except OSError as error:
                    yield label, repr(error)
                    continue
                response = DNSRecord.parse(data)
                records = sorted(map(str, [*response.rr, *response.ar]))
                yield label, (response.header.rcode, records)


def _comparable(response):
    body = response.read().decode()
    if "json" in response.getheader("content-type", ""):
        body = _without_changes(json.loads(body))
    return response.status, [response.getheader(name) for name in HEADERS], body


def _without_changes(value, parent=""):
    if isinstance(value, list):
        return [_without_changes(one, parent) for one in value]
    if not isinstance(value, dict):
        return value
    kept = {
        key: _without_changes(one, key)
        for key, one in value.items()
        if CHANGING_FIELDS.keys().isdisjoint({key, f"{parent}.{key}"})
    }
    if "certificates" in value:  # Those with equal expiry are in the order of use.
        kept["certificates"].sort(key=lambda row: row["id"])
    if "Coord" in value:
        kept["has left the origin"] = any(value["Coord"]["Vec"])
    return kept
