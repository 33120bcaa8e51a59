"""Configuration files of Vault Agent and the AWS login, against a real Vault."""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import re
import signal
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
from foreign import Site
from real_vault import needs_vault
from template_process import until

pytestmark = needs_vault

ARN = "arn:aws:iam::123456789012:user/shop"
KEYS = {"AKIDONE": "first", "AKIDTWO": "second"}
NEVER = "2999-01-01T00:00:00Z"
SINK = 'sink "file" { config = { path = "sink" } }'


def run(start, tmp_path, vault, text, *flags, **env):
    (tmp_path / "agent.hcl").write_text(f'vault {{ address = "{vault.url}" }}\n{text}')
    return start("-config=agent.hcl", *flags, **env)


def token_in(tmp_path, vault, other_than=""):
    """Wait for a new token in the sink; return it and its data."""
    until("a token", lambda: (tmp_path / "sink").read_text() != other_than)
    token = (tmp_path / "sink").read_text()
    return token, vault.ask("PUT", "auth/token/lookup", token=token)["data"]


def approle(extra="", config=""):
    files = 'role_id_file_path = "role"  secret_id_file_path = "secret"'
    method = f'method "approle" {{ config = {{ {files} {config} }} }}'
    return f"auto_auth {{ {method} {extra} }}\n"


@pytest.fixture
def new_secret_id(vault, tmp_path):
    vault.ask("PUT", "auth/approle/role/agent", token_policies=["app"], role_id="agent")
    (tmp_path / "role").write_text("agent")

    def write(wrapped_at=""):
        path = wrapped_at or "auth/approle/role/agent/secret-id"
        headers = {"X-Vault-Wrap-TTL": "5m"} if wrapped_at else {}
        _, reply = vault.request("PUT", path, {}, headers)
        text = reply["wrap_info"]["token"] if wrapped_at else reply["data"]["secret_id"]
        (tmp_path / "new").write_text(text)
        (tmp_path / "new").rename(tmp_path / "secret")

    write()
    return write


def test_exit_after_auth_fills_the_sink_first(vault, start, tmp_path, new_secret_id):
    owner = 4321 if os.getuid() == 0 else os.getuid()
    sink = f'sink "file" {{ config = {{ path = "sink" owner = {owner} }} }}'
    top = 'exit_after_auth = true\ncache {}\nlog_file = "a.log"\nlog_level = "info"\n'
    tool = run(start, tmp_path, vault, top + approle(sink))
    assert tool.process.wait(60) == 0, tool.text()
    assert "app" in token_in(tmp_path, vault)[1]["policies"]
    assert (tmp_path / "sink").stat().st_uid == owner
    assert "obtained a Vault token" in next(tmp_path.glob("a*.log")).read_text()

    tool = run(start, tmp_path, vault, top + approle(SINK.replace('"sink"', '"no/x"')))
    assert (tool.process.wait(60), "no/x" in tool.text()) == (14, True)
    (tmp_path / "secret").write_text("wrong")
    assert run(start, tmp_path, vault, top + approle(SINK)).process.wait(60) == 14


def test_wrapped_secret_ids_and_new_credentials(vault, start, tmp_path, new_secret_id):
    path = "auth/approle/role/agent/secret-id"
    text = approle(
        f"{SINK} enable_reauth_on_new_credentials = true",
        f'secret_id_response_wrapping_path = "{path}"',
    )
    new_secret_id(path)
    tool = run(start, tmp_path, vault, text)
    first, _ = token_in(tmp_path, vault)
    new_secret_id("sys/tools/random")
    tool.said("the token was created at sys/tools/random")
    assert (tmp_path / "sink").read_text() == first
    new_secret_id(path)
    second, _ = token_in(tmp_path, vault, first)
    # This login needs the secret ID again, and its wrapping token is used up.
    vault.ask("PUT", "auth/token/revoke", token=second)
    tool.send(signal.SIGHUP)
    token_in(tmp_path, vault, second)
    assert (tmp_path / "secret").read_text() not in tool.text()
    assert tool.end() == 0


class Aws(BaseHTTPRequestHandler):
    """STS, which verifies the signature, and the metadata service of a container."""

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        key, scope, names, signature = re.search(
            r"Credential=(\w+)/(\S+), SignedHeaders=(\S+), Signature=(\w+)",
            self.headers["Authorization"],
        ).groups()
        headers = "".join(f"{name}:{self.headers[name]}\n" for name in names.split(";"))
        request = f"POST\n/\n\n{headers}\n{names}\n{hashlib.sha256(body).hexdigest()}"
        digest = hashlib.sha256(request.encode()).hexdigest()
        text = f"AWS4-HMAC-SHA256\n{self.headers['X-Amz-Date']}\n{scope}\n{digest}"
        expected = f"AWS4{KEYS[key]}".encode()
        for part in (*scope.split("/"), text):
            expected = hmac.digest(expected, part.encode(), "sha256")
        self.server.seen[key, self.headers["Host"]] = True  # Vault asks twice.
        self.respond(
            200 if expected.hex() == signature else 403,
            "text/xml",
            '<GetCallerIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/">'
            f"<GetCallerIdentityResult><Arn>{ARN}</Arn><UserId>AIDA1</UserId>"
            "<Account>123456789012</Account></GetCallerIdentityResult>"
            "</GetCallerIdentityResponse>",
        )

    def do_GET(self):
        self.server.seen["metadata"] = True
        keys = {"AccessKeyId": "AKIDTWO", "SecretAccessKey": "second", "Token": "t"}
        self.respond(200, "text/plain", json.dumps(keys | {"Expiration": NEVER}))

    do_PUT = do_GET

    def respond(self, status, kind, text):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def aws(vault, tmp_path):
    with Site("").open() as site:
        site.RequestHandlerClass, site.seen = Aws, {}
        url = f"http://127.0.0.1:{site.server_port}"
        vault.request("PUT", "sys/auth/aws", {"type": "aws"})
        client = {"access_key": "a", "secret_key": "b", "sts_region": "us-east-1"}
        client |= dict.fromkeys(("endpoint", "iam_endpoint", "sts_endpoint"), url)
        vault.ask(
            "PUT", "auth/aws/config/client", iam_server_id_header_value="v", **client
        )
        role = {"auth_type": "iam", "bound_iam_principal_arn": ARN, "policies": "app"}
        vault.ask("PUT", "auth/aws/role/shop", resolve_aws_unique_ids=False, **role)
        site.environ = {
            "AWS_ACCESS_KEY_ID": "",
            "AWS_EC2_METADATA_SERVICE_ENDPOINT": url,
            "AWS_CONTAINER_CREDENTIALS_FULL_URI": url,
            "AWS_CONFIG_FILE": str(tmp_path / "aws-config"),
            "AWS_SHARED_CREDENTIALS_FILE": str(tmp_path / "aws-keys"),
            "AWS_ENDPOINT_URL": url,
        }
        yield site


def aws_method(config="", extra=""):
    config = f'type = "iam" role = "shop" header_value = "v" {config}'
    method = f'method {{ type = "aws" config = {{ {config} }} }}'
    return f"auto_auth {{ {method} {SINK} {extra} }}\n"


def test_the_aws_login_is_signed_and_follows_new_keys(vault, start, tmp_path, aws):
    def write_keys(key):
        text = f"aws_access_key_id={key}\naws_secret_access_key={KEYS[key]}"
        (tmp_path / "aws-keys").write_text(f"[default]\n{text}")

    write_keys("AKIDONE")
    text = aws_method(
        'region = "eu-west-1" credential_poll_interval = 1',
        "enable_reauth_on_new_credentials = true",
    )
    run(start, tmp_path, vault, text, **aws.environ)
    first, data = token_in(tmp_path, vault)
    assert "app" in data["policies"]
    write_keys("AKIDTWO")
    token_in(tmp_path, vault, first)
    assert [*aws.seen] == [(key, "sts.eu-west-1.amazonaws.com") for key in KEYS]

    text = aws_method('access_key = "AKIDONE" secret_key = "hunter2"')
    tool = run(start, tmp_path, vault, text, "-once", **aws.environ)
    assert tool.process.wait(60) == 14
    assert "cannot log in to Vault (vault.aws)" in tool.text()
    assert "hunter2" not in tool.text()


@pytest.mark.parametrize("source", ["", "Ec2InstanceMetadata", "EcsContainer"])
def test_metadata_is_not_used_by_default(vault, start, tmp_path, aws, source):
    role = f"role_arn={ARN}\ncredential_source={source}" if source else ""
    (tmp_path / "aws-config").write_text(f"[default]\ndefaults_mode=auto\n{role}")
    flags = "-once", "-vault-retry=false"
    tool = run(start, tmp_path, vault, aws_method(), *flags, **aws.environ)
    assert tool.process.wait(60) == 14
    assert "use_metadata = true" in tool.text()
    assert [*aws.seen] == []


def test_metadata_is_used_on_request(vault, start, tmp_path, aws):
    flags = "-once", "-vault-aws-use-metadata"
    tool = run(start, tmp_path, vault, aws_method(), *flags, **aws.environ)
    assert tool.process.wait(60) == 0, tool.text()
    assert [*aws.seen] == ["metadata", ("AKIDTWO", "sts.amazonaws.com")]


def test_envconsul_logs_in_with_the_aws_block(vault, start, tmp_path, aws):
    (tmp_path / "c.hcl").write_text("""vault { aws {
      role = "unused"  region = "cn-north-1"  header_value = "v"  mount_path = "aws"
      access_key = "AKIDONE"  secret_key = "first"  session_token = "t"
      use_metadata = false  credential_poll_interval = "1m"
    } }""")
    tool = start(
        *("-config=c.hcl", "-vault-aws-role=shop", "-secret=kv2/app/db", "-once"),
        *("-pristine", "/usr/bin/env"),
        program=(str(Path(sys.executable).with_name("envconsul")),),
        VAULT_ADDR=vault.url,
        **aws.environ,
    )
    assert tool.process.wait(60) == 0, tool.text()
    assert "kv2_app_db_password=" in tool.text()
    assert [*aws.seen] == [("AKIDONE", "sts.cn-north-1.amazonaws.com.cn")]
