"""The manual's recipes give files that their readers accept."""

import configparser
import json
import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

import pytest
from haproxy_process import NGINX
from running_agent import free_port
from template_process import run, until
from typed_docs import blocks

from pyconsul_template.data.from_file import parse_data
from pyconsul_template.data.source import Source
from pyconsul_template.languages import open_template
from pyconsul_template.settings.plans import TemplateSource

APPLICATIONS = "docs/how-to/tools/template/applications.md"
VALUE = ' it\'s "a" \\n $HOME `x` #=:\n\té☃😀 '
KV = {"app/note": VALUE, "app/db/user": "ann", "app/a b=": "left out"}
PATH = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"


def render(text, **data):
    source = Source(parse_data(json.dumps(data, ensure_ascii=False), "data"))
    return (
        open_template(TemplateSource(contents=text), source).render().content.decode()
    )


def register(agent, node, port, **fields):
    service = {"Service": "web", "Port": port, **fields}
    body = {"Node": node, "Address": "127.0.0.1", "Service": service}
    agent.put("/v1/catalog/register", body)


def test_pgbouncer_keeps_its_database_during_a_failover(agent, start, tmp_path):
    [(_, template), (_, config)] = blocks(APPLICATIONS, "Require a service: PgBouncer")
    (tmp_path / "databases.ini.j2").write_text(template)
    config = config.replace("/etc/pgbouncer/", "").replace(
        "systemctl try-reload-or-restart pgbouncer", "cat databases.ini >>loaded"
    )
    address = f"127.0.0.1:{free_port()}"
    (tmp_path / "c.hcl").write_text(f'status_addr = "{address}"\n{config}')
    missing = "waits for service db (primary, passing): 0 of 1 required instances"

    def waits():
        done = run(tmp_path, "status", "-config=c.hcl")
        return done.returncode == 14 and missing in done.stdout

    def promote(node, port):
        register(agent, node, port, Service="db", Tags=["primary"])
        until("the reload", lambda: f"={port}" in (tmp_path / "loaded").read_text())

    for flags in (["-explain"], ["-once", "-err-on-failed-lookup"]):
        brief = start("-config=c.hcl", *flags)
        assert brief.process.wait(60) == 14
        assert missing in brief.text()
    tool = start("-config=c.hcl")
    until("the tool waits at the start", waits)
    assert not (tmp_path / "databases.ini").exists()
    promote("a", 5001)
    register(agent, "a", 5001, Service="db", Tags=["replica"])
    until("the tool waits again", waits)
    promote("b", 5002)
    register(agent, "a", 5001, Service="db", Tags=["primary"])
    until("the error", lambda: "db has several primaries" in tool.text())
    assert (tmp_path / "loaded").read_text().count("[databases]") == 2
    parser = configparser.ConfigParser()
    parser.read(tmp_path / "databases.ini")
    assert parser["databases"]["shop"] == "host=127.0.0.1 port=5002 dbname=shop"
    register(agent, "b", 5002, Service="db", Tags=["replica"])
    until("the switch", lambda: "=5001" in (tmp_path / "databases.ini").read_text())


def test_json():
    [(_, text)] = blocks(APPLICATIONS, "JSON")
    web = [{"address": "::1", "port": 80}, {"address": "a b", "port": 80}]
    assert json.loads(render(text, kv=KV, services={"web": web})) == {
        "settings": {"note": VALUE, "db": {"user": "ann"}, "a b=": "left out"},
        "backends": ["[::1]:80"],
    }
    assert json.loads(render(text)) == {"settings": {}, "backends": []}


def test_a_shell_loads_the_env_file(tmp_path):
    [(_, text)] = blocks(APPLICATIONS, ".env files")
    (tmp_path / "app.env").write_text(render(text, kv=KV), "utf-8")
    command = ["sh", "-ec", "set -a; . ./app.env; printenv NOTE"]
    assert subprocess.check_output(command, cwd=tmp_path).decode() == f"{VALUE}\n"


def test_the_properties_are_escaped():
    [(_, text)] = blocks(APPLICATIONS, "Java properties")
    assert render(text, kv={**KV, "app/note": " a\\b\né"}) == (
        "db.user=ann\nnote=\\ a\\\\b\\n\\u00e9\n"
    )


@pytest.mark.interop
@pytest.mark.skipif(not shutil.which("javac"), reason="the JDK is not installed")
def test_java_loads_the_properties(tmp_path):
    [(_, text)] = blocks(APPLICATIONS, "Java properties")
    (tmp_path / "Note.java").write_text("""class Note {
        public static void main(String[] args) throws Exception {
            var properties = new java.util.Properties();
            properties.load(System.in);
            System.out.write(properties.getProperty("note").getBytes("UTF-8"));
        }
    }""")
    command, content = ["java", tmp_path / "Note.java"], render(text, kv=KV).encode()
    assert subprocess.check_output(command, input=content).decode() == VALUE


def test_the_fields_of_nodes():
    [(_, text)] = blocks("docs/reference/template-functions.md", "Node fields")
    nodes = {"a": {"address": "10.0.0.1", "datacenter": "dc2"}}
    assert render(text, nodes=nodes) == "10.0.0.1 a a.dc2\n"


@pytest.mark.parametrize(
    ("failed", "preferred", "active"),
    [("", "12", "12"), ("1", "234", "2"), ("12", "34", "")],
)
def test_zone_preference(failed, preferred, active):
    zones = {"1": {"zone": "a"}, "2": {"zone": "a"}, "3": {"zone": "b"}, "4": {}}
    nodes = {n: {"address": f"10.0.0.{n}", "meta": meta} for n, meta in zones.items()}
    web = [
        {"node": n, "port": 80, "status": "critical" if n in failed else "passing"}
        for n in zones
    ]

    def servers(text):
        lines = render(text, nodes=nodes, services={"web": web}).splitlines()
        used = "".join(line for line in lines if not line.endswith("backup"))
        return "".join(n for n in zones if f"10.0.0.{n}:80" in used)

    [(_, minimum), (_, backups)] = blocks("docs/how-to/tools/template/zones.md")
    assert (servers(minimum), servers(backups)) == (preferred, active)


@pytest.mark.interop
@pytest.mark.skipif(not NGINX, reason="nginx is not installed")
@pytest.mark.parametrize("is_whole", [False, True])
def test_nginx_loses_a_bad_value_and_gets_its_fix(is_whole, agent, start, tmp_path):
    [(_, upstream), *configs] = blocks("docs/how-to/tools/template/nginx.md")
    front, one, two = free_port(), free_port(), free_port()
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    whole = f"""pid pid; events {{}} http {{
        access_log off; {"".join(f"{kind}_temp_path {kind};" for kind in kinds)}
        server {{ listen 127.0.0.1:{one}; return 200 one; }}
        server {{ listen 127.0.0.1:{two}; return 200 two; }}
        server {{ listen 127.0.0.1:{front}; location / {{ proxy_pass http://web; }} }}
        {upstream if is_whole else "include conf.d/*.conf;"}
    }}"""
    (tmp_path / "web.conf.j2").write_text(upstream)
    (tmp_path / ("nginx.conf.j2" if is_whole else "nginx.conf")).write_text(whole)
    destination = tmp_path / ("nginx.conf" if is_whole else "conf.d/web.conf")
    nginx = f"{NGINX} -e stderr -p {tmp_path}"
    installed = f"{nginx} -c nginx.conf"
    config = configs[is_whole][1]
    for old, new in {
        "/etc/nginx": str(tmp_path),
        ":8800": f":{free_port()}",
        "nginx -t": f"{nginx if is_whole else installed} -t",
        "systemctl try-reload-or-restart nginx": "sh reload",
    }.items():
        config = config.replace(old, new)
    (tmp_path / "c.hcl").write_text(config)
    # ``nginx -t`` leaves an empty PID file.
    (tmp_path / "reload").write_text(f"[ ! -s pid ] || {installed} -s reload")

    def served():
        with urlopen(f"http://127.0.0.1:{front}", timeout=5) as response:
            return response.read()

    register(agent, "a", one)
    first = start("-config=c.hcl", "-once")
    assert first.process.wait(60) == 0, first.text()
    start("-g", "daemon off;", program=tuple(installed.split()))
    until("nginx has started", lambda: served() == b"one")
    tool = start("-config=c.hcl")
    until("the saved inputs", lambda: any(tmp_path.glob("**/last-good/*.json")))
    agent.put("/v1/kv/nginx/keepalive", b"eight")
    tool.said('invalid value "eight"')
    until("the good file", lambda: "keepalive 8;" in destination.read_text())
    assert served() == b"one"
    register(agent, "a", two)
    until("nginx has the new instance", lambda: served() == b"two")
    agent.put("/v1/kv/nginx/keepalive", b"16")
    until("the corrected file", lambda: "keepalive 16;" in destination.read_text())
    assert "does not name the new file" not in tool.text()


@pytest.mark.skipif(not shutil.which("jq"), reason="jq is not installed")
def test_a_handler_runs_only_when_a_status_changes(agent, start, tmp_path):
    found = blocks(
        "docs/how-to/use/watches.md", "Run a handler only for status changes"
    )
    [(_, script), (_, command)] = found
    (tmp_path / "on-status.sh").write_text(f"{script}\necho >>calls\n")
    program, *words = shlex.split(command)
    start(*words, program=(program,), PATH=PATH)
    calls, log = tmp_path / "calls", tmp_path / "statuses.log"
    until("the first call", lambda: "serfHealth" in log.read_text() and calls.exists())
    log.write_text("")
    for output, status in enumerate(["passing", "passing", "critical", "critical"]):
        calls.unlink()
        check = {"Name": "disk", "Status": status, "Output": str(output)}
        body = {"Node": "a", "Address": "127.0.0.1", "Check": check}
        agent.put("/v1/catalog/register", body)
        until("the watch has run the filter", calls.exists)
    assert log.read_text() == "a\tdisk\tpassing\na\tdisk\tcritical\n"


def test_a_template_whose_source_is_in_kv(agent, start, tmp_path):
    fetch, app, commands = blocks("docs/how-to/tools/template/source-in-kv.md")
    (tmp_path / "fetch.hcl").write_text(fetch[1])
    (tmp_path / "app.hcl").write_text(app[1])
    (*_, key, source), once, daemon = map(shlex.split, commands[1].splitlines())
    agent.put(f"/v1/kv/{key}", source.encode())
    first = start(*once[1:], PATH=PATH)
    assert first.process.wait(60) == 0, first.text()
    tool = start(*daemon[1:], PATH=PATH)
    tool.wrote("app.conf", "timeout = 30s")
    agent.put(f"/v1/kv/{key}", b"{{ broken")
    tool.said("app.conf.j2 was not updated")
    agent.put("/v1/kv/app/timeout", b"5s")
    tool.wrote("app.conf", "timeout = 5s")
    agent.put(f"/v1/kv/{key}", f"read_{source}".encode())
    tool.wrote("app.conf", "read_timeout = 5s")


def test_the_handler_of_a_node_watch(agent, start, tmp_path):
    found = blocks("docs/how-to/use/watches.md", "Watch nodes")
    [(_, example), (_, handler), (_, command)] = found
    (tmp_path / "write_nodes.py").write_text(handler)
    program, *words = shlex.split(command)
    start(*words, program=(program,), PATH=PATH)
    output = tmp_path / "nodes.txt"
    until("the first call", output.read_text)
    register(agent, "web-1", 80)
    until("the new node", lambda: "127.0.0.1 web-1\n" in output.read_text())
    printed = start("watch", "-type=nodes", program=(program,), PATH=PATH)
    assert printed.process.wait(60) == 0
    assert json.loads(example)[0].keys() <= json.loads(printed.text())[0].keys()
    agent.put("/v1/catalog/deregister", {"Node": "web-1"})
    until("the node is gone", lambda: "web-1" not in output.read_text())
