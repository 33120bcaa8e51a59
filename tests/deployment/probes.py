"""Measurements of the deployment, which do not use the product's client."""

import base64
import contextlib
import http.client
import json
import re
import socket
import ssl

import psutil

TIMEOUT_S = 20


def get(ip, port, path, headers=None):
    """Return a response's status and body, or 0 and the error."""
    connection = http.client.HTTPConnection(ip, port, timeout=TIMEOUT_S)
    try:
        connection.request("GET", path, headers=headers or {})
        with connection.getresponse() as response:
            return response.status, response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)
    finally:
        connection.close()


def journal(d):
    *lines, _incomplete = (d.root / "journal").read_text().split("\n")
    return json.loads(f"[{','.join(lines)}]")


def recorded(d, unit, kind, start=0):
    """Return the values that one unit has written to the journal."""
    return [
        e["value"] for e in journal(d)[start:] if (e["unit"], e["kind"]) == (unit, kind)
    ]


def is_alive(pid):
    with contextlib.suppress(psutil.NoSuchProcess):
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    return False


def applications(d):
    """Return the start entry of each running application and lock holder."""
    last = {e["unit"]: e for e in journal(d) if e["kind"] in ("start", "stop")}
    return {
        unit: e
        for unit, e in last.items()
        if e["kind"] == "start" and is_alive(e["pid"])
    }


def environment(d, name):
    """Return the variables of an application, or nothing if it is not healthy."""
    status, body = get(d.ip(name), 8080, "/")
    return json.loads(body) if status == 200 else {}


def haproxy_servers(d, backend):
    """Return the addresses that the running HAProxy has in a backend."""
    with socket.create_connection((d.ip("haproxy"), 9999), TIMEOUT_S) as connection:
        connection.sendall(f"show servers state {backend}\n".encode())
        with connection.makefile() as response:
            rows = [line.split() for line in response if f" {backend} " in line]
    return sorted(f"{row[4]}:{row[18]}" for row in rows)


def stored(d, node, prefix=""):
    """Return an agent's KV entries, by their keys below a prefix."""
    headers = {"X-Consul-Token": d.tokens["management"]}
    status, body = get(node.ip, 8500, f"/v1/kv/{prefix}?recurse", headers)
    if status not in (200, 404):
        raise OSError(f"{node.name} cannot list its keys: {body}")
    return {e["Key"].removeprefix(prefix): e for e in json.loads(body or "[]")}


def values(entries):
    return {
        key: base64.b64decode(e["Value"] or "").decode() for key, e in entries.items()
    }


def replica(d):
    return stored(d, d.nodes["london"], "backup/")


def replicator_metric(d, name, metric):
    text = get(d.ip(name), 8800, "/metrics")[1]
    return sum(
        map(float, re.findall(rf"^pyconsul_replicate_{metric}\b.* (\S+)$", text, re.M))
    )


def has_valid_certificate(d, node):
    """Return whether a new connection can verify a server's name."""
    tls = d.root / "shops/keep/tls"
    context = ssl.create_default_context(cafile=tls / "ca.pem")
    context.load_cert_chain(tls / "cert.pem", tls / "key.pem")
    with socket.create_connection((node.ip, 8501), TIMEOUT_S) as connection:
        try:
            context.wrap_socket(
                connection, server_hostname="server.shops.consul"
            ).close()
        except ssl.SSLCertVerificationError:
            return False
    return True
