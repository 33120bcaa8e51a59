"""HAProxy and nginx accept every example of the README, the manual and the demos."""

import json
import re
import shlex
import signal
import socket
import subprocess
from urllib.request import urlopen

import pytest
from envconsul_process import put
from haproxy_process import GLOBAL, HAPROXY, NGINX, running_haproxy
from running_agent import free_port
from template_process import run, until
from typed_docs import ROOT, blocks

from pyconsul_support.platform.process_tree import Member
from pyconsul_template.data.from_file import parse_data
from pyconsul_template.data.source import Source
from pyconsul_template.languages import open_template
from pyconsul_template.settings.plans import TemplateSource

pytestmark = [
    pytest.mark.interop,
    pytest.mark.skipif(not HAPROXY, reason="haproxy is not installed"),
    pytest.mark.skipif(not NGINX, reason="nginx is not installed"),
]
INSTANCES = [
    {"node": "a", "id": "web", "address": "127.0.0.1", "port": 8001},
    {"node": "b", "id": "web", "address": "127.0.0.2", "port": 8001},
    {"node": "c", "id": "web", "address": "::1", "port": 8001},
    {"node": "d é", "id": "web #1/{'é\";", "address": "127.0.0.3", "port": 8001},
    {"node": "d é", "id": "web_#1/{'é\";", "address": "127.0.0.3", "port": 8001},
]
# The leading hyphen makes glibc fail the first name without a DNS query.
BAD_ADDRESSES = ("-x.invalid", "a..b", "a b", "127.0.0.1:80", "127.0.0.1/8", "/run/web")


def examples():
    """Yield the name and text of everything that looks like either program's syntax."""
    pages = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("demo/*.*")]
    for path in sorted(pages):
        texts = [text := path.read_text("utf-8")]
        if path.suffix == ".md":
            texts = re.findall(r"^```.*?\n(.*?)^```", text, re.M | re.S)
        elif path.suffix == ".py":
            texts = re.findall(r'= """\\\n(.*?)"""', text, re.S)
        for text in texts:
            if re.search(
                r"(^ *|\})server .*\{\{|\| \w+_servers|proxy_pass|^backend ", text, re.M
            ):
                if path.suffix == ".py":
                    text = text.format(socket="/run/admin.sock", port=8080)
                yield path.name, text.split("<<'END'\n")[-1].split("END\n")[0]


def unprivileged(text):
    return re.sub(r" +(user|group) haproxy\n", "", text)


def test_the_examples_are_found():
    assert {name for name, _ in examples()} >= {
        *("README.md", "tutorial.md", "template.md", "web-ui.md"),
        *("haproxy.cfg.j2", "rollout.py"),
    }


def cases():
    for name, text in examples():
        yield pytest.param(text, INSTANCES, id=f"{name}-odd")
        yield pytest.param(text, [], id=f"{name}-none")
        if name.endswith(".md"):
            unknown = {"address": BAD_ADDRESSES[0], "port": 8002}
            yield pytest.param(text, [*INSTANCES, unknown], id=f"{name}-unresolvable")
        if "proxy_pass" not in text:
            invalid = [{**i, "weights": {"Passing": 9999}} for i in INSTANCES]
            invalid.append({"node": "e", "address": "127.0.0.4", "port": 0})
            yield pytest.param(text, invalid, id=f"{name}-invalid")
            bad = [{"address": address, "port": 8002} for address in BAD_ADDRESSES]
            yield pytest.param(text, INSTANCES + bad, id=f"{name}-addresses")


@pytest.mark.parametrize(("text", "instances"), list(cases()))
def test_the_real_program_accepts_the_example(text, instances, tmp_path, monkeypatch):
    monkeypatch.setenv("DEMO_SOCKET", "/run/admin.sock")
    monkeypatch.setenv("DEMO_PORT", "8080")
    monkeypatch.setenv("DEMO_MAP", "/etc/haproxy/hosts.map")
    tags = ["public", "live", "host=-a.example", "host=b }\n x", "host=c\n"]
    web = [{**instance, "tags": tags} for instance in instances]
    services, kv = {"web": web, "a b?c=d": web}, {"haproxy/timeouts/server": "30s"}
    data = parse_data(json.dumps({"services": services, "kv": kv}), "data")
    # A data file would repeat the local instances for another datacenter.
    text = text.replace("web@dc2", "remote")
    template = open_template(TemplateSource(contents=text), Source(data))
    output, path = template.render().content.decode(), tmp_path / "conf"
    if output.startswith("location"):
        output = f"server {{ listen 127.0.0.1:{free_port()}; {output} }}"
    else:
        last = output.rpartition("\nbackend ")[2]
        assert last.count(":8001") == sum(i["port"] == 8001 for i in instances)
    if output.rstrip().endswith("}"):
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        output += "".join(f"{kind}_temp_path {kind};" for kind in kinds)
        output = f"pid pid; events {{}} http {{ access_log off; {output} }}"
        command = [NGINX, "-t", "-e", "stderr", "-p", tmp_path, "-c", path]
    else:
        (tmp_path / "hosts.map").touch()
        output = unprivileged(output).replace("/etc/haproxy", str(tmp_path))
        output += "frontend test\n bind 127.0.0.1:8099\n"
        command = [HAPROXY, "-c", "-f", path]
    path.write_text(output, "utf-8")
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("other", "backend"),
    [
        ({"status": "warning"}, "web"),
        ({"status": "critical"}, "web_fallback"),
        ({"port": 0}, "web_fallback"),
        ({"address": BAD_ADDRESSES[0]}, "web_fallback"),
        ({"status": "warning", "weights": {"Warning": 0}}, "web_fallback"),
    ],
)
def test_critical_instances_serve_only_if_no_other_can(other, backend, tmp_path):
    heading = "Keep serving when every check fails"
    [(_, text)] = blocks("docs/how-to/tools/template/haproxy-backends.md", heading)
    front, port = free_port(), free_port()
    text = f"""{GLOBAL}
defaults
  mode http
frontend application
  bind 127.0.0.1:{port}
  http-request return status 200
{text}
""".replace("bind :80", f"bind 127.0.0.1:{front}\n http-response set-header B %b")
    web = [{"port": port, "status": "critical"}, {"port": port, **other}]
    data = parse_data(json.dumps({"services": {"web": web}}), "data")
    output = open_template(TemplateSource(contents=text), Source(data)).render().content
    (tmp_path / "cfg").write_bytes(output)
    with (
        running_haproxy(HAPROXY, tmp_path / "s", "cfg"),
        urlopen(f"http://127.0.0.1:{front}", timeout=30) as response,
    ):
        assert response.headers["B"] == backend


def test_the_guide_leads_to_a_running_haproxy(agent, start, tmp_path):
    admin, status = free_port(), free_port()

    def local(text):
        for old, new in {
            "/run/haproxy/admin.sock": f"127.0.0.1:{admin}",
            "/etc/haproxy": str(tmp_path),
            "bind :80": f"bind 127.0.0.1:{free_port()}",
            ":8800": f":{status}",
            "haproxy -c": f"{HAPROXY} -c",
            "systemctl try-reload-or-restart haproxy": "touch reloaded",
        }.items():
            text = text.replace(old, new)
        return unprivileged(text)

    def register(node, id, address, port):
        service = {"ID": id, "Service": "web", "Port": port}
        agent.put(
            "/v1/catalog/register",
            {"Node": node, "Address": address, "Service": service},
        )

    def servers():
        with socket.create_connection(("127.0.0.1", admin)) as connection:
            connection.sendall(b"show servers state web\n")
            with connection.makefile() as response:
                return response.read().count(" 8001 ")

    register(**INSTANCES[0])
    [(_, template), (_, commands)] = blocks(
        "docs/how-to/tools/template.md", "Example template"
    )
    [(_, config)] = blocks("docs/how-to/tools/template.md", "Keep HAProxy up to date")
    [(_, recording)] = blocks("docs/how-to/tools/template.md", "Test with real data")
    (tmp_path / "haproxy.cfg.j2").write_text(local(template))
    (tmp_path / "c.hcl").write_text(local(config))
    for line in local(commands + recording).splitlines():
        program, *words = shlex.split(line)
        step = start(*words, **{"program": (program,)} if program == HAPROXY else {})
        assert step.process.wait(60) == 0, step.text()
    start("-db", "-f", "haproxy.cfg", program=(HAPROXY,))
    until("HAProxy has started", lambda: servers() == 1)
    start("-config=c.hcl")
    for instance in INSTANCES:
        register(**instance)
    until("HAProxy has all servers", lambda: servers() == len(INSTANCES))
    assert run(tmp_path, "status", "-config=c.hcl").returncode == 0
    assert not (tmp_path / "reloaded").exists()


CHILD_CONFIGS = {
    "HAProxy": """
frontend test
    mode http
    timeout client 5s
    bind 127.0.0.1:PORT
    http-request return content-type text/plain string {{ key('app/v') }}
""",
    "nginx": """
daemon off; pid DIR/pid; error_log stderr; events {}
http {
    access_log off;
    {% for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi") %}
    {{ kind }}_temp_path DIR/{{ kind }};
    {% endfor %}
    server { listen 127.0.0.1:PORT; return 200 "{{ key('app/v') }}"; }
}
""",
}


@pytest.mark.parametrize("name", CHILD_CONFIGS)
def test_the_exec_example_reloads_and_ends_with_the_tool(name, agent, start, tmp_path):
    page = (ROOT / "docs/how-to/tools/template/child.md").read_text()
    [(command, reload)] = re.findall(rf"\| {name}.*`(\[.*\])` \| `(\w+)`", page)
    program, *flags, _ = json.loads(command)
    port, path = free_port(), str(tmp_path / "conf")
    text = CHILD_CONFIGS[name].replace("PORT", str(port)).replace("DIR", str(tmp_path))
    (tmp_path / "t.j2").write_text(text)
    argv = [{"haproxy": HAPROXY, "nginx": NGINX}[program], *flags, path]
    config = {"exec": {"command": argv, "reload_signal": reload}}
    (tmp_path / "c.json").write_text(json.dumps(config))

    def served():
        with urlopen(f"http://127.0.0.1:{port}", timeout=5) as response:
            return response.read()

    def reload_and_stop(stop):
        put(agent, app__v="1")
        tool = start("-config=c.json", "-log-level=info", f"-template=t.j2:{path}")
        until("the child has started", lambda: served() == b"1")
        for value in "234":
            put(agent, app__v=value)
        until("the child has reloaded", lambda: served() == b"4")
        assert tool.text().count("started the child") == 1
        children = [Member(c.pid) for c in Member(tool.process.pid).children()]
        try:
            stop(tool.process)
            until("no process is left", lambda: not any(c.is_alive for c in children))
        finally:
            for child in children:
                child.send(signal.SIGTERM)
        with pytest.raises(OSError, match="refused"):
            served()

    reload_and_stop(subprocess.Popen.kill)
    reload_and_stop(subprocess.Popen.terminate)
