"""Measure new instances, host names and certificates on the guide's shared balancer.

This is part of ``make bench-tools``. The templates and settings are read from the
guide. Certificates come from KV, because a renewal in Vault has no starting time that
can be measured. consul-template gets equivalent Go templates, and validates nothing.
"""

import contextlib
import hashlib
import json
import ssl
import statistics
import time

import haproxy_guide
from haproxy_updates import HAPROXY, ORIGINAL, running_tool
from harness import BIN
from site_certificates import SiteCa

CERTIFICATES = 50
_PUBLIC = '{{ range services }}{{ if .Tags | contains "public" }}{{ $name := .Name }}'
GO_MAP = (
    _PUBLIC + '{{ range .Tags }}{{ if . | regexMatch "^host=[A-Za-z0-9.-]+$" }}'
    '{{ . | trimPrefix "host=" | toLower }} service_{{ $name }}\n'
    "{{ end }}{{ end }}{{ end }}{{ end }}"
)
GO_BACKENDS = (
    _PUBLIC + 'backend service_{{ $name }}\n{{ range service (print "public." $name) }}'
    "  server {{ .ID }}_{{ .Node }} {{ .Address }}:{{ .Port }} weight 1 check\n"
    "{{ end }}{{ end }}{{ end }}"
)


def host(number):
    return f"svc{number:05d}.example.com"


class Sites:
    """Changes the services, host names and certificates of an agent."""

    def __init__(self, server):
        self.http, self.ca = server.http, SiteCa()
        self.http("PUT", "/v1/catalog/register", {"Node": "n", "Address": "127.0.0.1"})

    def instance(self, number, id, port, *aliases):
        name = f"svc{number:05d}"
        tags = ["public", *(f"host={each}" for each in (host(number), *aliases))]
        fields = {"ID": f"{name}-{id}", "Service": name, "Port": port, "Tags": tags}
        return {"Node": "n", "Service": fields}

    def register(self, *arguments):
        body = self.instance(*arguments) | {"SkipNodeUpdate": True}
        self.http("PUT", "/v1/catalog/register", body | {"Address": "127.0.0.1"})

    def deregister(self, number, id):
        body = {"Node": "n", "ServiceID": f"svc{number:05d}-{id}"}
        self.http("PUT", "/v1/catalog/deregister", body)

    def seed(self, services, instances, port, certificates):
        operations = [
            {"Service": {"Verb": "set", **self.instance(number, id, port)}}
            for number in range(services)
            for id in range(instances)
        ]
        for at in range(0, len(operations), 64):
            self.http("PUT", "/v1/txn", operations[at : at + 64])
        for number in range(certificates):
            self.renew(number, self.ca.issue(host(number)))

    def renew(self, number, pair):
        self.http("PUT", f"/v1/kv/tls/{number}", "".join(pair).encode())


def has_host(running, name):
    return "found=yes" in running.command(f"get map {running.work}/hosts.map {name}")


def has_certificate(running, number, pair):
    digest = hashlib.sha1(ssl.PEM_cert_to_DER_cert(pair[0])).hexdigest().upper()
    return digest in running.command(f"show ssl cert {running.work}/{number}.pem")


@contextlib.contextmanager
def shared_balancer(server, certificates, *, is_original=False, defaults=""):
    crts = "".join(f"WORK/{n}.pem\n" for n in range(certificates))
    files = haproxy_guide.shared_balancer("WORK/front ssl crt-list WORK/crts")
    cfg = files["haproxy.cfg.j2"].replace("global\n", "global\n  maxconn 200\n")
    cfg = cfg.replace("option redispatch", defaults)
    pem = haproxy_guide.section("Renew certificates from Vault")[1]
    for number in range(certificates):
        files["c.hcl"] += pem.replace("shop.pem", f"{number}.pem")
        files[f"{number}.pem.j2"] = f'{{{{ key("tls/{number}") }}}}'
    if is_original:
        cfg = cfg.partition("{% for")[0] + GO_BACKENDS
        cfg = cfg.replace('{{ key("app/timeout", "30s") }}', "30s")
        files = {name: f'{{{{ key "tls/{name[:-7]}" }}}}' for name in files}
        files["hosts.map.j2"] = GO_MAP
        del files["c.hcl"]
        blocks = (
            {"source": name, "destination": name[:-3], "command": "sh reload || true"}
            for name in files
        )
        files["c.json"] = json.dumps({"template": [*blocks]})
    files |= {"haproxy.cfg.j2": cfg, "crts": crts}
    files = {
        name: haproxy_guide.localized(text, "WORK", "sh reload", HAPROXY)
        for name, text in files.items()
    }
    program = ORIGINAL if is_original else BIN / "pyconsul-template"
    with running_tool(server, program, files, "haproxy.cfg") as running:
        running.until(lambda: has_host(running, host(0)))
        yield running


def _changes(sites, running, services, ports):
    """Return, for each kind, a function that prepares a change and its condition."""

    def instance(step):
        number, port = step * 7 % services, next(ports)
        return (
            lambda: sites.register(number, port, port),
            lambda: port in running.ports(f"service_svc{number:05d}"),
        )

    def host_name(step):
        name = f"new{next(ports)}.example.com"
        return (
            lambda: sites.register(step * 7 % services, 0, 80, name),
            lambda: has_host(running, name),
        )

    def certificate(step):
        number = step % CERTIFICATES
        pair = sites.ca.issue(host(number))
        return (
            lambda: sites.renew(number, pair),
            lambda: has_certificate(running, number, pair),
        )

    return {"Instance": instance, "Host name": host_name, "Certificate": certificate}


def print_rows(server, services, changes, ports):
    """Print the table for an agent without services."""
    sites = Sites(server)
    sites.seed(services, 3, 80, CERTIFICATES)
    print(f"\nThe guide's shared balancer with {services:,} services, in ms.\n")
    print("| Change | Tool | Median | Maximum | Reloads |\n|---|---|--:|--:|--:|")
    for is_original in (False, True) if ORIGINAL else (False,):
        tool = "consul-template" if is_original else "pyconsul-template"
        # Thousands of health checks would measure the processor instead of the tool.
        rare = "default-server inter 1h"
        with shared_balancer(
            server, CERTIFICATES, is_original=is_original, defaults=rare
        ) as running:
            running.settle(1.0)
            for label, prepare in _changes(sites, running, services, ports).items():
                times, reloads = [], running.reloads()
                for step in range(changes):
                    change, is_applied = prepare(step)
                    started = time.perf_counter()
                    change()
                    running.until(is_applied)
                    times.append((time.perf_counter() - started) * 1000)
                    running.rest()
                print(
                    f"| {label} | {tool} | {statistics.median(times):.0f} "
                    f"| {max(times):.0f} | {running.reloads() - reloads} |",
                    flush=True,
                )
