"""No registration can alter or invalidate the output of the load balancer functions."""

import json
import re
import subprocess
from random import Random
from urllib.request import urlopen

import pytest
from haproxy_process import GLOBAL, HAPROXY, NGINX, VERSIONS
from running_agent import free_port
from scale import scaled
from template_process import run, until

pytestmark = [
    pytest.mark.interop,
    pytest.mark.skipif(not (HAPROXY and NGINX), reason="needs haproxy and nginx"),
]
# A leading hyphen makes glibc fail a name without a DNS query.
USABLE = ("127.0.0.1", "::1", "[::1]", "::ffff:127.0.0.2", "localhost", "-x.invalid.")
UNUSABLE = (
    *("0.0.0.0", "::", "123456789012", "0x7f.1", "127.1", "127.0.0.01", "unix", "_a.b"),
    *("a..b", "-" * 64, "-a." * 90, "127.0.0.1:80", "fe80::1%lo", "[127.0.0.1]", "*"),
)
JUNK = (*"\n\r\t\0 #;{}\"'\\$%/@é", " backup", "\n server x 127.0.0.1:1", "]:80 #")
TEMPLATES = {
    "h.j2": 'backend web\n  {{ service("web|any") | haproxy_servers("check") }}\n',
    "h.ctmpl": 'backend web\n  {{ service "web|any" | haproxyServers "check" }}\n',
    "n.j2": 'upstream web {\n  {{ service("web|any") | nginx_servers }}\n}',
    "n.ctmpl": 'upstream web {\n  {{ service "web|any" | nginxServers }}\n}',
    "p.j2": '{% for s in service("web|any") if s | host_port %}'
    "{{ s | server_name }} {{ s | host_port }}\n{% endfor %}",
    "p.ctmpl": '{{ range service "web|any" }}{{ if hostPort . }}'
    "{{ serverName . }} {{ hostPort . }}\n{{ end }}{{ end }}",
}


def registrations(random, count):
    """Return instances, and the ports of those that are usable."""

    def text():
        pieces = random.choice([JUNK, ("a", "_", "-", "a_a", "a" * 90)])
        return "".join(random.choices(pieces, k=random.randint(1, 3)))

    instances, usable = [], set()
    names = dict.fromkeys((text(), text()) for _ in range(count))
    for port, (node, own) in enumerate(names, 1):
        address = random.choice(USABLE)
        match random.randrange(6):
            case 0:
                address = random.choice(UNUSABLE)
            case 1:
                at = random.choice([0, 3, len(address)])
                address = address[:at] + random.choice(JUNK) + address[at:]
            case 2:
                port = random.choice([0, -1, 65536])
            case _:
                usable.add(port)
        passing, warning = random.choices([-1, 0, 1, 257, 2**40], k=2)
        instances.append(
            {"node": node, "id": own, "address": address, "port": port}
            | {"weights": {"Passing": passing, "Warning": warning}}
            | {"status": random.choice(["passing", "warning", "critical"])}
        )
    return instances, usable


@pytest.mark.parametrize("seed", range(scaled(2, 30, quick=1)))
def test_the_proxies_accept_generated_registrations(seed, tmp_path):
    instances, usable = registrations(Random(seed), 400 if seed else 0)
    (tmp_path / "data").write_text(json.dumps({"services": {"web": instances}}))
    for name, text in TEMPLATES.items():
        (tmp_path / name).write_text(text)
    done = run(tmp_path, "-data=data", *(f"-template={n}:{n}.out" for n in TEMPLATES))
    assert done.returncode == 0, done.stderr[-2000:]
    outputs = [(tmp_path / f"{name}.out").read_text() for name in TEMPLATES]
    assert outputs[::2] == outputs[1::2]
    haproxy, nginx, parts = outputs[::2]

    line = r"server ([\w.-]+ [][\w.:-]+:(\d+)) weight \d+(?: init-addr \S+)? check\n"
    assert re.sub(line, "", haproxy).split() == ["backend", "web"]
    servers = dict(re.findall(line, haproxy))
    assert set(map(int, servers.values())) == usable
    assert list(servers) == parts.splitlines()
    head = GLOBAL.replace("$SOCKET", "/s") + "frontend f\n bind 127.0.0.1:9\n"
    (tmp_path / "h").write_text(head + haproxy)
    for program in VERSIONS:
        subprocess.run([program, "-c", "-f", tmp_path / "h"], check=True)

    line = r"server [][\d.:]+:(\d+) (?:weight=\d+|down);"
    assert re.sub(line, "", nginx).split() == ["upstream", "web", "{", "}"]
    usable -= {i["port"] for i in instances if i["address"] == "-x.invalid."}
    assert set(map(int, re.findall(line, nginx))) == (usable or {9})
    for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"):
        nginx += f"{kind}_temp_path {kind};"
    (tmp_path / "n").write_text(
        f"pid p; events {{}} http {{ access_log off; {nginx} }}"
    )
    subprocess.run([NGINX, "-t", "-e", "stderr", "-p", tmp_path, "-c", "n"], check=True)


def test_an_unusable_instance_is_logged_once_and_shown(agent, start, tmp_path):
    def register(node, address):
        service = {"Service": "web", "Address": address, "Port": 80}
        body = {"Node": node, "Address": "127.0.0.1", "Service": service}
        agent.put("/v1/catalog/register", body)

    address = f"127.0.0.1:{free_port()}"
    (tmp_path / "t.j2").write_text(TEMPLATES["h.j2"])
    register("odd", "a b")
    tool = start("-template=t.j2:out", f"-status-addr={address}")
    tool.said("on node 'odd' is left out: its address 'a b'")
    register("good", "127.0.0.2")
    until("the next render", lambda: "good" in (tmp_path / "out").read_text())
    status = run(tmp_path, "status", f"-status-addr={address}")
    assert status.returncode == 0
    assert status.stdout.count("is left out") == tool.text().count("is left out") == 1
    register("odd", "127.0.0.3")
    until("the correction", lambda: "odd" in (tmp_path / "out").read_text())
    with urlopen(f"http://{address}/metrics", timeout=30) as response:
        pattern = rb"\npyconsul_template_template_skipped_instances\{.*\} 0"
        assert re.search(pattern, response.read())
