"""Check that replacing a client agent's program changes no more than a restart does.

    CONSUL_NEW=/path/to/consul python -m differential.clients [--first N] [--count N]

Two clients of a Consul server get the same steps. At a swap, one restarts as Consul and
the other starts the other program on its ``data_dir``. They must then have the same
services, checks, catalog entries and tokens. ACLs deny by default and the gossip key is
only in the ``data_dir``, so a lost token or keyring also shows.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import signal
import sys
import tempfile
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import quote

import polling
import programs
from mesh_proxies.recorded_xds import differences
from polling import eventually
from real_consul import NewConsul
from running_agent import RunningAgent

from differential.client_steps import (
    FILE_CHECK,
    FILE_SERVICE,
    PROBE,
    RECOVERY_TOKENS,
    SWAP,
    TTL_OUTPUT,
    generate,
)
from differential.servers import PROGRAMS, ROOT

SETTLE_S = 90
"""After a start, an alias check of Consul can stay critical for a minute."""
_KEY = "c2l4dGVlbiBieXRlIGtleQ=="
_ACL = {"enabled": True, "default_policy": "deny", "enable_token_persistence": True}
_PROBES = {"probe_interval": "10s", "probe_timeout": "5s"}
"""A busy host must not cause a failed member."""
_OF_ONE_NODE = ("Node", "CreateIndex", "ModifyIndex")


class _Application(BaseHTTPRequestHandler):
    """The target of the checks, whose status shows whether their settings survived."""

    timeout = 0.3  # A TLS handshake has no line to read.

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"] or 0)).decode()
        self._reply(200 if body == PROBE["Body"] and self.headers["X-Probe"] else 500)

    def do_GET(self):
        self._reply(302 if self.path == "/moved" else 429)

    def _reply(self, status):
        self.send_response(status)
        self.send_header("Location", "/")
        self.end_headers()

    def log_message(self, *_):
        pass


class Client(RunningAgent):
    """A client agent whose program can change."""

    management_token = ROOT

    def __init__(self, folder, server, node, program):
        self.server, self.program, self.PROGRAM = server, program, PROGRAMS[program]
        settings = {
            "data_dir": str(folder / node),
            "retry_join": [f"127.0.0.1:{server.ports['serf_lan']}"],
            "retry_interval": "1s",
            "gossip_lan": _PROBES | {"gossip_interval": "100ms"},
            "disable_update_check": True,
            "enable_script_checks": True,
            "acl": _ACL,
            "service": FILE_SERVICE | {"token": ROOT},
        }
        config = folder / f"{node}.json"
        config.write_text(json.dumps(settings | {"encrypt": _KEY}))
        super().__init__(folder, f"-config-file={config}", node=node)
        config.write_text(json.dumps(settings))
        identity = {"NodeIdentities": [{"NodeName": node, "Datacenter": "dc1"}]}
        token = server.put("/v1/acl/token", identity)["SecretID"]
        self.put("/v1/agent/token/agent", {"Token": token})
        self._node_id = self.get("/v1/agent/self")["Config"]["NodeID"]

    def restart(self, program):
        """Start a program once the last one has exited, without its catalog entries."""
        self.process.wait(60)
        self.server.put("/v1/catalog/deregister", {"Node": self.node})
        self._argv[: len(PROGRAMS[self.program])] = PROGRAMS[program]
        self.program = program
        self.start()

    def view(self):
        """Return what applications, proxies and the catalog see of this agent."""
        services = self.get("/v1/agent/services")
        entry = self.server.get(f"/v1/catalog/node/{self.node}") or {}
        checks = self.server.get(f"/v1/health/node/{self.node}")
        return {
            "has its ID": entry.get("Node", {}).get("ID") == self._node_id,
            "services": _comparable(services.values()),
            "proxies": {
                name: _set_fields(self.get(f"/v1/agent/service/{name}").get("Proxy"))
                for name in services
            },
            "checks": _comparable(self.get("/v1/agent/checks").values()),
            "catalog services": _comparable(entry.get("Services", {}).values()),
            "catalog checks": _comparable(checks),
            "recovery": [
                self.request("GET", f"/v1/agent/self?token={token}")[0]
                for token in RECOVERY_TOKENS
            ],
        }


def _comparable(records):
    result = {}
    for record in records:
        for field in _OF_ONE_NODE:
            record.pop(field, None)
        if record.get("Type") not in ("ttl", "maintenance"):
            record.pop("Output", None)  # Each program has its own wording.
        elif record["Type"] == "ttl" and record["Output"] != TTL_OUTPUT:
            record["Output"] = ""  # Only Consul keeps the output of a replaced check.
        if "Service" in record:
            _remove_derived(record)
        result[record.get("CheckID") or record["ID"]] = record
    result.pop("serfHealth", None)  # The leader owns it.
    return result


def _remove_derived(service):
    """Remove what only Consul copies into a registration; ``proxies`` has the rest."""
    tagged = service.get("TaggedAddresses") or {}
    service["TaggedAddresses"] = {k: tagged[k] for k in tagged if k != "consul-virtual"}
    if "Proxy" in service:
        upstreams = [
            upstream | {"MeshGateway": None}
            for upstream in service["Proxy"].get("Upstreams") or ()
            if upstream["DestinationName"] != "*"
        ]
        service["Proxy"] = _set_fields(service["Proxy"] | {"Upstreams": upstreams})


def _set_fields(value):
    if isinstance(value, list):
        return [*map(_set_fields, value)]
    if not isinstance(value, dict):
        return value
    if value.get("DestinationName") == "*":
        # Each program has its own form of a transparent proxy's default upstream.
        value = {name: value.get(name) for name in ("DestinationName", "MeshGateway")}
    fields = {k: v if k == "Config" else _set_fields(v) for k, v in value.items()}
    return {name: item for name, item in fields.items() if item}


def _unrequested_checks(steps):
    """Return the default checks of sidecars with their own, which Consul adds later."""
    sidecars = {
        body["ID"]: sidecar
        for path, body in steps
        if path.startswith("service/register")
        and (sidecar := body.get("Connect", {}).get("SidecarService"))
    }
    names = [name for name, sidecar in sidecars.items() if "Check" in sidecar]
    return [f"service:{name}-sidecar-proxy:{at}" for name in names for at in (1, 2)]


def _repeat_file_check_update(control, steps):
    """Send Consul the last TTL update, which pyconsul must restore from its files.

    Consul saves the result of a check within a configured service, but restarts the
    check as critical (observed).
    """
    path = f"check/update/{FILE_CHECK}"
    if body := dict(steps).get(path):
        eventually(lambda: control.request("PUT", f"/v1/agent/{path}", body)[0] == 200)


def _settled_differences(control, subject, ignored_checks):
    time.sleep(1.5)  # Until the checks have run, both agents report them as critical.
    for _ in polling.attempts(SETTLE_S, 0.5):
        expected, actual = views = control.view(), subject.view()
        for view, check_id in itertools.product(views, ignored_checks):
            view["checks"].pop(check_id, None)
            view["catalog checks"].pop(check_id, None)
        found = [*differences(expected, actual, "")]
        if expected["services"].keys() != expected["catalog services"].keys():
            found.append("Consul has not synced its services")
        if not found:
            break
    return found


def _updates_check_without_ttl(control, path):
    check = control.get("/v1/agent/checks").get(path.removeprefix("check/update/"))
    return check is not None and check["Type"] != "ttl"


def _request_differences(control, subject, path, body):
    url = f"/v1/agent/{quote(path, safe='/?=&:')}"
    if _updates_check_without_ttl(control, path):
        # Consul accepts the update if the check has replaced a TTL check (observed).
        if subject.program == "consul":
            return []
        expected = 500, "does not have associated TTL"
    else:
        expected = control.request("PUT", url, body)
    actual = subject.request("PUT", url, body)
    return [f"{expected} != {actual}"] if expected[0] != actual[0] else []


def problems(control, subject, steps):
    """Run the steps, and return the differences at the first one that has any."""
    clients = control, subject
    for at, (path, body) in enumerate(steps):
        if path == SWAP:
            for client in clients:  # A client leaves on SIGTERM.
                number = signal.SIGTERM if body == "leave" else signal.SIGKILL
                client.process.send_signal(number)
            subject.restart(next(name for name in PROGRAMS if name != subject.program))
            control.restart("consul")
            ignored = []
            if subject.program != "consul":
                _repeat_file_check_update(control, steps[:at])
                ignored = _unrequested_checks(steps[:at])
            found = _settled_differences(*clients, ignored)
        else:
            found = _request_differences(*clients, path, body)
        if found:
            return [f"step {at} ({path}, {subject.program}): {one}" for one in found]
    return []


def run(seed, port):
    """Return the differences of one seed. Odd seeds start with pyconsul."""
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))

        def owned(agent):
            stack.callback(agent.stop, signal.SIGKILL)
            return agent

        acl = _ACL | {"tokens": {"initial_management": ROOT, "agent": ROOT}}
        config = folder / "server.json"
        config.write_text(
            json.dumps({"acl": acl, "encrypt": _KEY, "gossip_lan": _PROBES})
        )
        server = owned(NewConsul(folder, "-dev", f"-config-file={config}"))
        server.management_token = ROOT
        eventually(lambda: server.request("GET", "/v1/acl/tokens")[0] == 200)
        control = owned(Client(folder, server, "control", "consul"))
        subject = owned(Client(folder, server, "subject", [*PROGRAMS][seed % 2]))
        return problems(control, subject, generate(seed, port))


def main():
    """Run the seeds, and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=20, help="the number of seeds")
    parser.add_argument("--only", type=int, nargs="+", help="run only these seeds")
    options = parser.parse_args()
    if not NewConsul.PROGRAM[0]:
        parser.error("set CONSUL_NEW to the path of Consul 1.20 or later")
    programs.install()
    seeds = options.only or range(options.first, options.first + options.count)
    failed = 0
    with ThreadingHTTPServer(("127.0.0.1", 0), _Application) as application:
        application.handle_error = lambda *_: None  # TCP checks only connect.
        threading.Thread(target=application.serve_forever, daemon=True).start()
        for seed in seeds:
            found = run(seed, application.server_port)
            failed += bool(found)
            print(f"seed {seed}: {len(found)} differences", flush=True)
            for problem in found:
                print(f"seed {seed}: {problem}", flush=True)
        application.shutdown()
    print(f"{failed} of {len(seeds)} client agents differ")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
