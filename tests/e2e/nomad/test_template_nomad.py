"""pyconsul-template against a real Nomad that requires ACL tokens and mutual TLS."""

from __future__ import annotations

import json
import pty
import re
import signal
import socket
import ssl
import subprocess

import pytest
from certificates import server_files
from real_nomad import Nomad, needs_nomad
from running_agent import free_port
from shared_fixtures import start_template_without_agent  # noqa: F401
from template_process import PROGRAM, run, until

pytestmark = needs_nomad

NAME = "server.dc1.consul"
PASSWORD = '{{ (nomadVar "shop/db").password }}'
POLICY = """
namespace "default" {
  capabilities = ["read-job"]
  variables {
    path "shop/*" { capabilities = ["read", "list"] }
  }
}
"""
SECURED = """
acl { enabled = true }
tls {
  http                = true
  verify_https_client = true
  ca_file             = "%(NOMAD_CACERT)s"
  cert_file           = "%(NOMAD_CLIENT_CERT)s"
  key_file            = "%(NOMAD_CLIENT_KEY)s"
}
"""


def job():
    services = [
        {"Name": "web", "PortLabel": port, "Tags": tags, "Provider": "nomad"}
        for port, tags in (("a", ["eu"]), ("b", ["new", "eu"]))
    ]
    task = {
        "Name": "idle",
        "Driver": "raw_exec",
        "Config": {"command": "sleep", "args": ["120"]},
        "Resources": {"CPU": 20, "MemoryMB": 32},
    }
    ports = [{"Label": "a", "Value": 8001}, {"Label": "b", "Value": 8002}]
    group = {"Name": "web", "Services": services, "Tasks": [task]}
    group["Networks"] = [{"ReservedPorts": ports}]
    return {"ID": "shop", "Type": "service", "TaskGroups": [group]}


def new_token(nomad):
    return nomad.ask("PUT", "acl/token", {"Type": "client", "Policies": ["shop"]})


@pytest.fixture(scope="module")
def nomad(tmp_path_factory):
    """Nomad with a job and variables. ``env`` has a token with only ``POLICY``."""
    folder = tmp_path_factory.mktemp("nomad")
    server_files(folder, "dc1")
    ca = folder / "consul-agent-ca.pem"
    cert, key = (folder / f"dc1-server-consul-0{end}.pem" for end in ("", "-key"))
    env = {"NOMAD_CACERT": ca, "NOMAD_CLIENT_CERT": cert, "NOMAD_CLIENT_KEY": key}
    context = ssl.create_default_context(cafile=ca)
    context.load_cert_chain(cert, key)
    server = Nomad(folder, free_port(), SECURED % env, context)
    try:
        server.eventually("status/leader", bool)
        server.token = server.ask("PUT", "acl/bootstrap")["SecretID"]
        server.ask("PUT", "acl/policy/shop", {"Name": "shop", "Rules": POLICY})
        server.ask("PUT", "namespace/team", {"Name": "team"})
        items = {"Items": {"user": "ann", "password": "hunter2"}}
        until("the keyring", lambda: server.ask("PUT", "var/shop/db", items))
        server.ask("PUT", "var/private", items)
        server.ask("PUT", "var/shop/db?namespace=team", {"Items": {"user": "bob"}})
        server.ask("PUT", "jobs", {"Job": job()})
        server.eventually("service/web", lambda found: len(found) == 2)
        env |= {"NOMAD_ADDR": server.url, "NOMAD_TOKEN": new_token(server)["SecretID"]}
        server.env = {name: str(value) for name, value in env.items()}
        yield server
        server.ask("DELETE", "job/shop")
    finally:
        server.stop()


def once(folder, text, *argv, name="t.ctmpl", **env):
    (folder / name).write_text(text)
    return run(folder, "-once", f"-template={name}:out", *argv, **env)


def rendered(folder, text, *argv, **env):
    done = once(folder, text, *argv, **env)
    assert done.returncode == 0, done.stderr
    return (folder / "out").read_text()


def page(folder, path):
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(folder / "s.sock"))
        sock.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        with sock.makefile() as reply:
            return reply.read()


def test_the_test_nomad_runs_no_cloud_fingerprinter(nomad):
    log = nomad.log.read_text()
    known = set(re.findall(r"\benv_\w+", log))
    skipped = re.search(r"skipped_fingerprinters=(.*)", log)[1]
    assert "env_aws" in known
    assert known == set(re.findall(r"\benv_\w+", skipped))


GO = {
    '{{ range nomadServices "@global" }}{{ .Name }} {{ .Tags }}{{ end }}': (
        "web [eu new]"
    ),
    '{{ range nomadService "new.web" }}{{ .Port }} {{ .JobID }}{{ end }}': "8002 shop",
    '{{ len (nomadService "web" | byTag).eu }} {{ nomadService "none" }}': "2 []",
    '{{ len (nomadService 1 "key" "web") }}': "1",
    '{{ $v := nomadVar "shop/db" }}{{ $v.user }}|{{ $v.none }}{{ $v.none.Value }}': (
        "ann|"
    ),
    '{{ $v.user.Key }} {{ $v.user.Value | toUpper }} {{ eq $v.user "ann" }}': (
        "user ANN true"
    ),
    '{{ $v.Keys | join "," }} {{ $v.Values }}': "password,user [hunter2 ann]",
    "{{ range $v.Tuples }}{{ .K }}={{ .V }};{{ end }}": "password=hunter2;user=ann;",
    "{{ $v.Metadata }} {{ $v.Parent.Items.user }} {{ $v.ItemsMap.user }}": (
        "shop/db ann ann"
    ),
    "{{ toJSON $v }}": '{"password":"hunter2","user":"ann"}',
    "{{ toYAML $v }}": "password: hunter2\nuser: ann",
    "{{ toTOML $v }}": 'password = "hunter2"\nuser = "ann"',
    '{{ printf "%s %q" $v.user (index $v "user") }}': 'ann "ann"',
    '{{ nomadVarExists "shop/db" }} {{ nomadVarExists "shop/none" }}': "true false",
    '{{ nomadVarListSafe "shop/d" }} {{ nomadVarList "priv" }}': "[shop/db] []",
}
JINJA = {
    "{{ nomad_services()[0].name }} {{ nomadService('new.web')[0].port }}": "web 8002",
    "{{ nomad_service(1, 'key', 'web')[0].JobID }}": "shop",
    "{% set v = nomad_var('shop/db') %}{{ v.user }} {{ v.Keys | join }}": (
        "ann passworduser"
    ),
    "{{ v | to_json }}": '{"password":"hunter2","user":"ann"}',
    "{{ v.Metadata.path }}": "shop/db",
    "{{ v | to_yaml | trim }}": "password: hunter2\nuser: ann",
    "{{ nomad_var_exists('shop/none') }} {{ nomad_var_list('shop/d') | join }}": (
        "False shop/db"
    ),
    "{{ nomad_var_list_safe('shop/d')[0].modify_time[-10:] }}": " +0000 UTC",
}


@pytest.mark.parametrize(("name", "cases"), [("t.ctmpl", GO), ("t.j2", JINJA)])
def test_functions_work_with_the_documented_policy(tmp_path, nomad, name, cases):
    output = rendered(tmp_path, "#".join(cases), name=name, **nomad.env)
    assert output.split("#") == list(cases.values())


def test_a_lookup_overrides_the_configured_namespace(tmp_path, nomad):
    text = (
        '{{ (nomadVar "shop/db").user }} {{ (nomadVar "shop/db@default.global").user }}'
        '{{ range nomadVarList "shop/d@*" }} {{ .Namespace }}{{ end }}'
    )
    env = nomad.env | {"NOMAD_TOKEN": nomad.token, "NOMAD_NAMESPACE": "team"}
    assert rendered(tmp_path, text, **env) == "bob ann default team"


def test_changes_arrive_and_values_stay_hidden(tmp_path, nomad, start):
    def put(value):
        nomad.ask("PUT", "var/shop/live", {"Items": {"port": value}})

    token = new_token(nomad)
    (tmp_path / "token").write_text(token["SecretID"])
    (tmp_path / "t.ctmpl").write_text('{{ (nomadVar "shop/live").port | parseInt }}')
    (tmp_path / "l.ctmpl").write_text('{{ nomadVarList "shop/l" }}')
    tool = start(
        *("-template=t.ctmpl:out", "-template=l.ctmpl:list"),
        *("-status-addr=unix:s.sock", "-log-level=debug", "-nomad-token-file=token"),
        "-template-error-fatal=false",
        **nomad.env,
    )
    tool.wrote("list", "[]")
    assert not (tmp_path / "out").exists()
    put("918273645")
    tool.wrote("out", "918273645")
    tool.wrote("list", "[shop/live]")
    put("hunter3")
    tool.said("error calling parseInt")
    pages = [page(tmp_path, path) for path in ("/status", "/render", "/metrics")]
    assert "nomadVar shop/live" in pages[0]
    put("546372819")
    tool.wrote("out", "546372819")

    tool.send(signal.SIGHUP)
    nomad.ask("DELETE", "var/shop/live")
    tool.wrote("list", "[]")
    assert (tmp_path / "out").read_text() == "546372819"

    nomad.ask("DELETE", f"acl/token/{token['AccessorID']}")
    put("1")
    tool.said("nomad.token_file must be a valid token")
    assert tool.end(signal.SIGINT) == 0
    shown = tool.text() + "".join(pages)
    for private in ("918273645", "hunter3", "546372819", token["SecretID"]):
        assert private not in shown
    assert "Traceback" not in shown


def test_the_diff_of_a_dry_run_hides_the_values(tmp_path, nomad):
    (tmp_path / "t.ctmpl").write_text(PASSWORD)
    (tmp_path / "out").write_text("hunter1")
    reader, terminal = pty.openpty()  # Only a terminal gets a diff.
    with open(reader, "rb", buffering=0) as screen, open(terminal, "wb") as stdout:
        argv = PROGRAM, "-once", "-dry", "-template=t.ctmpl:out"
        subprocess.run(argv, cwd=tmp_path, env=nomad.env, stdout=stdout, check=True)
        shown = screen.read(4096)
    assert b"+1 -1 lines" in shown
    assert b"hunter" not in shown


@pytest.mark.parametrize(
    ("text", "changes", "words"),
    [
        ('{{ nomadVar "private" }}', {}, "read capability for this variable"),
        ("{{ nomadVarList }}", {"NOMAD_TOKEN": "wrong"}, "nomad.token (NOMAD_TOKEN)"),
        (PASSWORD, {"NOMAD_ADDR": "127.0.0.1:1"}, "nomad.address (NOMAD_ADDR)"),
        (PASSWORD, {"NOMAD_ADDR": "ftp://127.0.0.1"}, "nomad.address (NOMAD_ADDR)"),
        (PASSWORD, {"NOMAD_CACERT": "none.pem"}, "nomad.ssl.ca_cert (NOMAD_CACERT)"),
        (PASSWORD, {"NOMAD_TLS_SERVER_NAME": "other"}, "nomad.ssl"),
        ('{{ nomadService 0 "k" "web" }}', {}, "COUNT must be a positive integer"),
    ],
)
def test_errors_name_the_setting_and_keep_the_file(
    tmp_path, nomad, text, changes, words
):
    (tmp_path / "out").write_text("old")
    done = once(tmp_path, text, "-nomad-retry=false", **nomad.env | changes)
    assert done.returncode == 14
    assert words in done.stderr
    assert (tmp_path / "out").read_text() == "old"


def test_check_validates_the_block_only_if_a_template_uses_it(tmp_path):
    (tmp_path / "c.hcl").write_text("nomad { enabled = false }")
    argv = "check", "-config=c.hcl", "-template=t.ctmpl:out"
    (tmp_path / "t.ctmpl").write_text("text")
    assert run(tmp_path, *argv).returncode == 0
    (tmp_path / "t.ctmpl").write_text(PASSWORD)
    done = run(tmp_path, *argv)
    assert done.returncode == 14
    assert "nomad.enabled is false" in done.stderr
    assert "perms" in done.stderr


def test_every_key_and_flag_overrides_the_environment(tmp_path, nomad):
    env = nomad.env
    ca, cert, key = (env[f"NOMAD_{n}"] for n in ("CACERT", "CLIENT_CERT", "CLIENT_KEY"))
    (tmp_path / "cas").mkdir()
    with open(ca) as file:
        pem = file.read()
    (tmp_path / "cas/ca.pem").write_text(pem)
    (tmp_path / "token").write_text(env["NOMAD_TOKEN"])
    address = f"127.0.0.1:{nomad.port}"
    wrong = dict.fromkeys([*env, "NOMAD_NAMESPACE", "NOMAD_REGION"], "wrong")
    wrong["NOMAD_ADDR"] = "127.0.0.1:1"
    block = {
        **{"address": address, "enabled": True, "namespace": "default"},
        **{"region": "global", "token": "wrong", "token_file": "token"},
        **{"auth_username": "ann", "auth_password": "unused"},
        "ssl": {
            **{"enabled": True, "verify": True, "server_name": NAME, "cert": cert},
            **{"key": key, "ca_cert": ca, "ca_path": "cas", "ca_cert_bytes": pem},
        },
        "retry": {"enabled": True, "attempts": 1, "backoff": "1s", "max_backoff": "1s"},
        "transport": {
            **{"dial_keep_alive": "1s", "dial_timeout": "1s", "max_idle_conns": 1},
            **{"disable_keep_alives": False, "idle_conn_timeout": "1s"},
            **{"max_idle_conns_per_host": 1, "max_conns_per_host": 2},
            "tls_handshake_timeout": "1s",
        },
    }
    (tmp_path / "c.json").write_text(json.dumps({"nomad": block}))
    assert rendered(tmp_path, PASSWORD, "-config=c.json", **wrong) == "hunter2"
    flags = (
        *(f"-nomad-addr={address}", "-nomad-namespace=default", "-nomad-region=global"),
        *(f"-nomad-token={env['NOMAD_TOKEN']}", "-nomad-ssl", "-nomad-ssl-verify"),
        *(f"-nomad-ssl-ca-cert={ca}", "-nomad-ssl-ca-path=cas"),
        *(f"-nomad-ssl-cert={cert}", f"-nomad-ssl-key={key}"),
        *(f"-nomad-ssl-server-name={NAME}", "-nomad-retry", "-nomad-retry-attempts=1"),
        *("-nomad-retry-backoff=1s", "-nomad-retry-max-backoff=1s"),
        *("-nomad-transport-dial-keep-alive=1s", "-nomad-transport-dial-timeout=1s"),
        "-nomad-transport-disable-keep-alives",
        "-nomad-transport-max-idle-conns-per-host=1",
        "-nomad-transport-max-conns-per-host=2",
        "-nomad-transport-tls-handshake-timeout=1s",
    )
    assert rendered(tmp_path, PASSWORD + "!", *flags, **wrong) == "hunter2!"


def test_a_lock_is_a_variable_without_items(nomad, tmp_path):
    nomad.ask("PUT", "var/lock?lock-acquire&namespace=team", {"Lock": {}})
    env = nomad.env | {"NOMAD_TOKEN": nomad.token}
    text = '{{ with nomadVar "lock@team" }}items{{ else }}none{{ end }}'
    assert rendered(tmp_path, text, **env) == "none"
