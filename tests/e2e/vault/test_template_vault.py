"""pyconsul-template against a real Vault."""

from __future__ import annotations

import base64
import http.server
import json
import os
import signal
import socket
import subprocess
import threading
import time
import urllib.error
import urllib.request

import jwt
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from real_vault import needs_vault
from template_process import PROGRAM, run, until

pytestmark = needs_vault

PASSWORD = '{{ (secret "kv2/app/db").Data.data.password }}'
LONG = '{{ (secret "consul/creds/long").Data.token }}'
SHORT = '{{ (secret "consul/creds/short").Data.token }}'
STATUS = "-status-addr=unix:s.sock"


def once(folder, *argv, **env):
    done = run(folder, "-once", *argv, **env)
    assert done.returncode == 0, done.stderr
    return done


def text_of(path, other_than=None):
    until(f"a new {path}", lambda: path.read_text() != other_than)
    return path.read_text()


def page(folder, path):
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(folder / "s.sock"))
        sock.sendall(f"GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        reply = b"".join(iter(lambda: sock.recv(65536), b"")).decode()
    return reply.partition("\r\n\r\n")[2]


def lease_status(folder):
    status = json.loads(page(folder, "/status"))["vault"]
    return next(s for s in status["secrets"] if s["path"].startswith("consul/"))


def works(consul, token):
    url = f"{consul.url}/v1/acl/token/self"
    request = urllib.request.Request(url, headers={"X-Consul-Token": token})
    try:
        urllib.request.urlopen(request, timeout=30).close()
    except urllib.error.HTTPError as error:
        error.close()
        return False
    return True


def issued(vault):
    return len(vault.ask("LIST", "pki/certs")["data"]["keys"])


def belong_together(certificate, key):
    public = x509.load_pem_x509_certificate(certificate.encode()).public_key()
    return public == serialization.load_pem_private_key(key.encode(), None).public_key()


def test_kv_secrets_in_both_languages(tmp_path, vault, configure):
    vault.ask("PUT", "kv1/shop", user="ann", limit=12345678)
    for name in ("deleted", "destroyed"):
        vault.ask("PUT", f"kv2/data/old/{name}", data={"a": "b"})
    vault.ask("DELETE", "kv2/data/old/deleted")
    vault.ask("PUT", "kv2/destroy/old/destroyed", versions=[1])
    go = """{{ with secret " /kv1/shop/ " }}{{ .Data.limit }} {{ .Data | toJSON }}
{{ eq .Data.limit "12345678" }} {{ not .Data.nope }} {{ .Auth }}{{ end }}
{{ not (secret "kv2/app/db?version=1").Data.password }}
{{ secrets "kv2/old" }} {{ secrets "kv2/nothing" }}
{{ secretExists "kv2/old/deleted" }} {{ secretExists "kv2/old/destroyed" }}
{{ secretOrDefault "kv2/app/db" "password" "x" }} {{ secretOrDefault "kv1/no" "y" }}
{{ (secret "kv2/written" "a = b=c").Data.version }}
{{ not (secret "kv1/written" "a=1") }}"""
    (tmp_path / "t.j2").write_text(
        "{{ secret('kv1/shop').data.limit + 1 }} "
        "{{ secret('kv2/app/db').Data.data.password }} "
        "{{ secret('kv1/no', optional=true) is none }} {{ secrets('kv2/app') }} "
        "{{ pki_cert('pki/issue/web', common_name='a.test', ttl='1h').cert[:10] }}"
    )
    done = once(tmp_path, configure(go=go), "-template=t.j2:jinja")
    assert (tmp_path / "go").read_text().splitlines() == [
        '12345678 {"limit":12345678,"user":"ann"}',
        "true true <nil>",
        "true",
        "[deleted destroyed] []",
        "false false",
        "hunter2 y",
        "1",
        "true",
    ]
    assert "use .Data.data.password" in done.stderr
    assert (tmp_path / "jinja").read_text() == "12345679 hunter2 True ['db'] -----BEGIN"
    assert vault.ask("GET", "kv2/data/written")["data"]["data"] == {"a": "b=c"}


def test_reads_are_refreshed_but_writes_are_not_repeated(
    tmp_path, vault, configure, start
):
    vault.ask("PUT", "transit/keys/k", type="aes256-gcm96")
    vault.ask("PUT", "kv1/slow", v="1")
    config = configure(
        fast='{{ (secret "kv1/fast?refresh=1s").Data.v }}',
        slow='{{ (secret "kv1/slow").Data.v }}',
        cipher='{{ (secret "transit/encrypt/k" "plaintext=YQ==").Data.ciphertext }}',
    )
    tool = start(config)
    cipher = text_of(tmp_path / "cipher")
    tool.wrote("slow", "1")
    vault.ask("PUT", "kv1/slow", v="2")
    for value in "12":
        vault.ask("PUT", "kv1/fast", v=value)
        tool.wrote("fast", value)
    assert (tmp_path / "slow").read_text() == "1"
    tool.send(signal.SIGHUP)
    tool.wrote("slow", "2")
    assert (tmp_path / "cipher").read_text() == cipher


def test_a_deleted_secret_or_field_keeps_its_value(tmp_path, vault, configure, start):
    def put(name, **fields):
        vault.ask("PUT", f"kv1/{name}", **fields)

    put("lost", v="a b")
    put("other", v="1")
    text = '{{ (secret "kv1/%s?refresh=1s").Data.v | urlquery }}'
    tool = start(configure(out=text % "lost" + text % "other"), STATUS)
    tool.wrote("out", "a+b1")
    vault.ask("DELETE", "kv1/lost")
    tool.said("it was deleted")
    put("other", v="2")
    tool.wrote("out", "a+b2")
    assert "kv1/lost" in page(tmp_path, "/health")
    put("lost", w="c")
    tool.said("urlquery got a missing value")
    assert (tmp_path / "out").read_text() == "a+b2"
    put("lost", v="d")
    tool.wrote("out", "d2")


def test_a_lease_is_renewed_and_replaced_before_its_maximum_ttl(
    tmp_path, consul, configure, start
):
    tool = start(configure(out=SHORT), "-log-level=debug")
    first = text_of(tmp_path / "out")
    second = text_of(tmp_path / "out", first)
    assert works(consul, second)
    # The tool logs a write after it has replaced the file.
    tool.said("wrote ", 2)
    between_writes = tool.text().split("wrote ")[1]
    assert "renewed for 4s" in between_writes
    assert "[WARN]" not in tool.text()
    assert first not in tool.text()


def test_credentials_survive_reloads_a_seal_and_a_restart_of_vault(
    tmp_path, vault, consul, configure, start
):
    tool = start(configure(out=LONG + PASSWORD), STATUS)
    first = text_of(tmp_path / "out")
    vault.ask("PUT", "sys/seal")
    try:
        # A changed address makes the tool renew the lease immediately.
        configure({"address": vault.url + "/"}, out=LONG + PASSWORD)
        tool.send(signal.SIGHUP)
        tool.said("consul/creds/long: sys/leases/renew: Vault is sealed")
        vault.stop()
        tool.said("consul/creds/long: cannot reach Vault")
        vault.start()
    finally:
        vault.unseal()
    until("a renewal", lambda: lease_status(tmp_path)["renewals"])
    assert 3000 < lease_status(tmp_path)["expires_at"] - time.time() <= 3601
    assert 'secret_expiry_timestamp_seconds{path="consul/' in page(tmp_path, "/metrics")
    for wrong, words in (
        ({"address": "vault:8200"}, 'VAULT_ADDR: "vault:8200" is not a URL'),
        ({"token": "wrong"}, "invalid or has expired; check vault.token"),
    ):
        configure(wrong, out=LONG + PASSWORD)
        tool.send(signal.SIGHUP)
        tool.said(words)
    configure(out=LONG + PASSWORD + "!")
    tool.send(signal.SIGHUP)
    tool.wrote("out", first + "!")
    assert works(consul, first.removesuffix("hunter2"))


def test_the_state_file_keeps_the_login_and_its_leases_until_they_are_revoked(
    tmp_path, vault, consul, configure, start
):
    role = "auth/approle/role/state"
    vault.ask("PUT", role, token_policies=["app"], secret_id_num_uses=1)
    (tmp_path / "key").write_bytes(base64.b64encode(os.urandom(32)))
    settings = {
        "approle": {
            "role_id": vault.ask("GET", f"{role}/role-id")["data"]["role_id"],
            "secret_id": vault.ask("PUT", f"{role}/secret-id")["data"]["secret_id"],
        },
        "state_file": "state/vault",
        "state_key_file": "key",
    }
    (tmp_path / "key").chmod(0o644)
    done = once(tmp_path, configure(settings, first=LONG), "-vault-revoke-on-exit")
    assert "key contains secrets and is world-readable" in done.stderr
    token = (tmp_path / "first").read_text()
    assert (tmp_path / "state/vault").stat().st_mode & 0o777 == 0o600
    assert token not in (tmp_path / "state/vault").read_text()
    tool = start(configure(settings, second=LONG), "-vault-revoke-on-exit")
    tool.wrote("second", token)
    assert works(consul, token)
    assert tool.end() == 0
    until("the revocation", lambda: not works(consul, token))


def test_an_expiring_token_is_replaced_by_a_login_and_so_are_its_leases(
    tmp_path, vault, consul, configure, start
):
    key = ec.generate_private_key(ec.SECP256R1())
    public = key.public_key().public_bytes(
        serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    vault.ask("PUT", "sys/auth/jwt", type="jwt")
    vault.ask("PUT", "auth/jwt/config", jwt_validation_pubkeys=[public.decode()])
    role = {"role_type": "jwt", "user_claim": "sub", "bound_subject": "app"}
    limits = {"token_ttl": 4, "token_max_ttl": 7}
    vault.ask("PUT", "auth/jwt/role/app", token_policies=["app"], **role, **limits)
    claims = {"sub": "app", "iat": int(time.time()), "exp": int(time.time()) + 3600}
    (tmp_path / "jwt").write_text(jwt.encode(claims, key, "ES256"))
    settings = {"jwt": {"role": "app", "token_file": "jwt"}}
    tool = start(configure(settings, out=LONG), "-log-level=debug", STATUS)
    first = text_of(tmp_path / "out")
    assert lease_status(tmp_path)["expires_at"] < time.time() + 8
    assert works(consul, text_of(tmp_path / "out", first))
    assert "renewed the Vault token" in tool.text()
    assert "[WARN]" not in tool.text()
    # The Kubernetes login sends the same request as the JWT login.
    settings = {"token": "", "k8s_auth_role_name": "app"}
    once(
        tmp_path,
        configure(settings, k8s=PASSWORD),
        VAULT_K8S_SERVICE_MOUNT_PATH="jwt",
        BAO_K8S_SERVICE_ACCOUNT_TOKEN_PATH="jwt",
    )
    assert (tmp_path / "k8s").read_text() == "hunter2"


def test_a_token_file_can_appear_late_and_each_wrapped_token_is_unwrapped_once(
    tmp_path, vault, configure, start
):
    def write_token():
        request = urllib.request.Request(
            f"{vault.url}/v1/auth/token/create",
            b'{"policies": ["app"]}',
            {"X-Vault-Token": vault.token, "X-Vault-Wrap-TTL": "5m"},
        )
        with urllib.request.urlopen(request, timeout=30) as response:
            (tmp_path / "new").write_text(json.dumps(json.load(response)["wrap_info"]))
        (tmp_path / "new").rename(tmp_path / "token")

    settings = {"vault_agent_token_file": "token", "unwrap_token": True}
    tool = start(configure(settings, out=LONG))
    tool.said("vault.vault_agent_token_file: token: no such file")
    write_token()
    first = text_of(tmp_path / "out")
    configure(settings, out=LONG + PASSWORD)
    tool.send(signal.SIGHUP)
    tool.wrote("out", first + "hunter2")
    write_token()
    assert text_of(tmp_path / "out", first + "hunter2").endswith("hunter2")
    assert "unwrap" not in tool.text()
    (tmp_path / "token").write_text("not-a-wrapping-token")
    tool.said("cannot unwrap the token (vault.vault_agent_token_file)")


@pytest.mark.parametrize("call", ['"pki/issue/web"', '"pki/sign/web" "key_type=ec"'])
def test_a_certificate_is_reused_only_with_its_key_and_names(
    tmp_path, vault, configure, call
):
    def render(names):
        before = issued(vault)
        cert = f'(pkiCert {call} "common_name=a.test" "ttl=1h" {names})'
        templates = {"key": f"{{{{ {cert}.Key }}}}"}
        templates["crt"] = f"{{{{ {cert}.Data.Cert }}}}{{{{ {cert}.CA }}}}"
        once(tmp_path, configure(**templates))
        pems = [(tmp_path / name).read_text() for name in ("crt", "key")]
        assert belong_together(*pems)
        assert pems[0].count("BEGIN CERTIFICATE") == 2
        return issued(vault) - before

    more = '"alt_names=b.test" "ip_sans=127.0.0.1"'
    assert [render('""'), render(more), render(more)] == [1, 1, 0]
    (tmp_path / "key").unlink()
    assert render(more) == 1


def test_no_command_sees_a_new_certificate_with_the_old_key(tmp_path, configure, start):
    call = '(secret "pki/issue/web" "common_name=a.test" "ttl=3s").Data'
    blocks = [
        {"contents": f"{{{{ {call}.{field} }}}}\n", "destination": name, **more}
        for name, field, more in (
            ("crt", "certificate", {"command": "cat crt key >>seen; echo @ >>seen"}),
            ("key", "private_key", {"wait": "1m"}),
        )
    ]
    start(configure(top={"template": blocks, "syntax": "gotemplate"}))
    until("two commands", lambda: (tmp_path / "seen").read_text().count("@") >= 2)
    first, second, *_ = (tmp_path / "seen").read_text().split("@")
    assert first.strip() != second.strip()
    assert belong_together(first, first)
    assert belong_together(second, second)


def test_no_value_appears_in_errors_or_on_the_status_pages(tmp_path, configure, start):
    config = configure(
        top={"template_error_fatal": False},
        good=PASSWORD,
        bad='{{ (secret "kv2/app/db").Data.data.password | toUpper | parseInt }}',
        rejected='{{ secret "pki/issue/web" "common_name=a.test" "ip_sans=hunter2" }}',
    )
    (tmp_path / "t.j2").write_text(
        "{{ parse_int(secret('kv2/app/db').data.data.password) }}"
    )
    tool = start(config, "-template=t.j2:jinja", STATUS, "-log-level=trace")
    tool.wrote("good", "hunter2")
    tool.said("keeping the previous output", 2)
    tool.said("(status 400)")
    assert "error calling parseInt: the message is hidden" in tool.text()
    assert "<ip_sans>" in tool.text()
    assert "hidden" in page(tmp_path, "/render/0")
    shown = [page(tmp_path, path) for path in ("/status", "/metrics", "/render/0")]
    explained = run(tmp_path, "-explain", config)
    assert "secret kv2/app/db" in explained.stdout
    for text in (*shown, tool.text(), explained.stdout, explained.stderr):
        assert "hunter2" not in text.lower()


@pytest.mark.parametrize(
    ("call", "is_root", "words"),
    [
        ('secret "kv2/app/none"', False, "no secret exists at kv2/data/app/none"),
        ('secret "none/a"', True, "no secrets engine is mounted at none/a"),
        ('secretExists "kv2/other"', False, "needs read on kv2/data/other"),
        ('secret "pki/issue/web"', True, "(status 405)"),
    ],
)
def test_an_error_names_the_path_and_keeps_the_file(
    tmp_path, vault, configure, call, is_root, words
):
    narrow = vault.ask("PUT", "auth/token/create", policies=["app"])["auth"]
    settings = {} if is_root else {"token": narrow["client_token"]}
    (tmp_path / "out").write_text("old")
    config = configure(settings, out=f"{{{{ {call} }}}}")
    done = run(tmp_path, "-once", config, "-vault-retry-attempts=2")
    assert (done.returncode, (tmp_path / "out").read_text()) == (14, "old")
    assert words in done.stderr.splitlines()[-1]


def test_a_set_of_files_and_a_diff_hide_secrets(tmp_path, configure, start):
    block = {"contents": PASSWORD, "destination": "out", "atomic_dir": "set"}
    top = {"template": [block], "atomic_dir": {"set": {"path": "set"}}, "syntax": "go"}
    start(configure(top=top), STATUS).wrote("set/out", "hunter2")
    assert page(tmp_path, "/render/0").startswith("(the output is hidden")
    reader, terminal = os.openpty()
    with open(reader, "rb", 0) as screen, open(terminal, "wb") as output:
        argv = [PROGRAM, "-once", "-dry", configure(new=PASSWORD)]
        subprocess.run(argv, cwd=tmp_path, stdout=output, timeout=60, check=True)
        assert b"+1 -0 lines (the output is hidden" in screen.read(4096)


def test_a_key_from_write_to_file_counts_and_stays_inside_destination_root(
    tmp_path, vault, configure
):
    text = """{{ with pkiCert "pki/issue/web" "common_name=a.test" "ttl=1h" }}
{{ .Cert }}{{ .Key | writeToFile "tls/key" "" "" "0600" }}{{ end }}"""
    before = issued(vault)
    for _ in range(2):
        once(tmp_path, configure(crt=text))
    assert issued(vault) == before + 1
    assert belong_together(*((tmp_path / n).read_text() for n in ("crt", "tls/key")))
    done = run(tmp_path, "-once", configure(**{"in/crt": text}), "-destination-root=in")
    assert "tls/key is outside" in done.stderr


def test_check_advises_permissions_and_finds_a_wrong_address(tmp_path, configure):
    done = run(tmp_path, "check", configure({"address": "x:1"}, out=PASSWORD))
    assert done.returncode == 14
    assert 'set perms = "0600"' in done.stderr
    assert "vault.address" in done.stderr
    once(tmp_path, configure({"address": "x:1", "renew_token": False}, out="unused"))


def test_a_reload_replaces_revoked_leases_and_on_request_all(
    tmp_path, vault, consul, configure, start
):
    tool = start(configure(out=LONG))
    first = text_of(tmp_path / "out")
    vault.ask("PUT", "sys/leases/revoke-prefix/consul/creds/long", sync=True)
    tool.send(signal.SIGHUP)
    second = text_of(tmp_path / "out", first)
    assert works(consul, second)
    configure({"replace_on_reload": True}, out=LONG)
    tool.send(signal.SIGHUP)
    assert works(consul, text_of(tmp_path / "out", second))


@pytest.fixture
def terse_vault(vault):
    """The address of a proxy that words every 403 as OpenBao does."""

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            data = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
            request = urllib.request.Request(
                vault.url + self.path, data, dict(self.headers), method=self.command
            )
            try:
                response = urllib.request.urlopen(request, timeout=30)
            except urllib.error.HTTPError as error:
                response = error
            with response:
                body = response.read()
            if response.status == 403:
                body = b'{"errors": ["permission denied"]}'
            self.send_response(response.status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        do_PUT = do_GET

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("has_default", [True, False])
def test_a_bare_denial_replaces_only_a_dead_token(
    tmp_path, vault, terse_vault, configure, start, has_default
):
    role = "auth/approle/role/terse"
    policies = {"token_policies": ["app"], "token_no_default_policy": not has_default}
    vault.ask("PUT", role, role_id="terse", **policies)
    secret_id = vault.ask("PUT", f"{role}/secret-id")["data"]["secret_id"]
    settings = {"approle": {"role_id": "terse", "secret_id": secret_id}}
    templates = {"out": LONG, "denied": '{{ secret "kv2/other" }}', "kv": PASSWORD}
    config = configure({"address": terse_vault, **settings}, **templates)
    tool = start(config, "-log-level=info")
    first = text_of(tmp_path / "out")
    tool.said("the policy needs read on kv2/")
    if not has_default:
        tool.said("obtained a Vault token", 4)  # Candidates, which are denied too.
    assert (tmp_path / "out").read_text() == first
    vault.ask("PUT", "sys/leases/revoke-prefix/auth/approle/login", sync=True)
    tool.send(signal.SIGHUP)
    text_of(tmp_path / "out", first)


def test_explicit_attempts_end_a_run_whose_token_is_revoked(
    vault, terse_vault, configure, start
):
    token = vault.ask("PUT", "auth/token/create", policies=["app"])["auth"]
    settings = {"token": token["client_token"], "address": terse_vault}
    settings |= {"refresh_interval": "1s", "retry": {"attempts": 2, "backoff": "50ms"}}
    tool = start(configure(settings, out=PASSWORD))
    tool.wrote("out", "hunter2")
    vault.ask("PUT", "auth/token/revoke", token=token["client_token"])
    assert tool.process.wait(30) == 14


def test_status_400_is_retried(tmp_path, vault, configure, start):
    config = configure(
        out='{{ (pkiCert "pki/issue/late" "common_name=a.b" "ttl=1h").CA }}'
    )
    done = run(tmp_path, "-once", config, "-vault-retry-attempts=2")
    assert done.returncode == 14
    assert "gave up after 2 attempts" in done.stderr
    start(config).said("unknown role")
    vault.ask("PUT", "pki/roles/late", allow_any_name=True, key_type="ec")
    assert "CERTIFICATE" in text_of(tmp_path / "out")


def test_the_end_of_an_outage_ends_the_backoff(vault, configure, start):
    config = configure({"retry": {"backoff": "1h", "max_backoff": "1h"}}, out=PASSWORD)
    vault.ask("PUT", "sys/seal")
    try:
        tool = start(config, "-log-level=debug")
        tool.said("sys/health")
    finally:
        vault.unseal()
    tool.wrote("out", "hunter2")


def test_a_token_is_still_renewed_after_its_period_was_lowered(vault, configure, start):
    vault.ask("PUT", "auth/token/roles/periodic", token_period=600)
    token = vault.ask("PUT", "auth/token/create/periodic", policies=["app"])["auth"]
    vault.ask("PUT", "auth/token/roles/periodic", token_period=6)
    vault.ask("PUT", "auth/token/renew", token=token["client_token"])
    vault.ask("PUT", "auth/token/roles/periodic", token_period=4)
    settings = {"token": token["client_token"], "renew_token": True}
    tool = start(configure(settings, out="x"), "-log-level=debug")
    tool.said("renewed the Vault token for 4s", 2)
    assert "maximum TTL" not in tool.text()


def test_go_values_and_the_variables_of_vaults_client(tmp_path, vault, configure):
    text = """{{ with secret "sys/seal-status" }}{{ .Data.sealed }} {{ .Warnings }}
{{ .Data.t.Int64 | add 1 }} {{ .Data.t.Float64 }} {{ sprig_kindOf .Data.t }}
{{ .WrapInfo }} {{ toJSON .Auth }} {{ toJSON .Warnings }}{{ end }}"""
    config = configure({"address": ""}, out=text)
    once(tmp_path, config, VAULT_AGENT_ADDR=vault.url, VAULT_ADDR="unused")
    assert (tmp_path / "out").read_text() == "false []\n2 1 string\n<nil> null null"
    config = configure(out='{{ (secret "kv2/app/db").WrapInfo.TTL }}')
    once(tmp_path, config, VAULT_WRAP_TTL="90s")
    assert (tmp_path / "out").read_text() == "90"


def test_a_data_file_stands_in_for_vault_and_nomad(tmp_path, configure):
    nomad = {"variables": {"a/b": {"k": "v"}}, "services": {"web": [{"port": 80}]}}
    data = {"secrets": {"kv2/app/db": {"data": {"password": "test"}}}, "nomad": nomad}
    (tmp_path / "data.json").write_text(json.dumps(data))
    text = """ {{ secrets "kv2" }} {{ secretExists "consul/creds/long" }}
{{ range nomadService "web" }}{{ .Port }}{{ end }} {{ with (nomadVar "a/b").k }}
{{- .String }} {{ .Parent.Items.Keys }} {{ .Parent.Metadata }}
{{ .Metadata.ModifyTime.Time.Year }}{{ end }}"""
    once(tmp_path, configure(out=PASSWORD + text), "-data=data.json")
    assert (tmp_path / "out").read_text() == "test [app/] false\n80 v [k] a/b\n1970"


def test_the_token_command_runs_again_for_a_revoked_token(
    tmp_path, vault, configure, start
):
    def write_token():
        response = vault.ask("PUT", "auth/token/create", policies=["app"])
        (tmp_path / "login.json").write_text(json.dumps(response))
        return response["auth"]["client_token"]

    token = write_token()
    tool = start(configure({"token_command": ["cat", "login.json"]}, out=LONG))
    first = text_of(tmp_path / "out")
    vault.ask("PUT", "auth/token/revoke", token=token)
    tool.send(signal.SIGHUP)
    tool.said("invalid or has expired; check vault.token_command")
    write_token()
    text_of(tmp_path / "out", first)
