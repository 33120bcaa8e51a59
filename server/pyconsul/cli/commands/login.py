"""``pyconsul login`` and ``logout``: obtain and delete auth method tokens."""

from __future__ import annotations

import json
from typing import Any

from pyconsul.cli.agent_client import AgentClient
from pyconsul.cli.base import command
from pyconsul.cli.errors import CommandError
from pyconsul.cli.input_files import read_text
from pyconsul_client.commandline import BOOL, FILE, PAIR, Flag, Flags


def _no_operands(flags: Flags) -> None:
    if flags.operands:
        raise CommandError("Should have no non-flag arguments.")


@command(
    "Usage: pyconsul login [options]\n\n"
    "  Logs in with an auth method and writes the ACL token's SecretID to a file that\n"
    "  only you can read. 'pyconsul logout' deletes the token.\n\n"
    "      $ pyconsul login -method=ci -bearer-token-file=jwt -token-sink-file=token\n"
    "      $ pyconsul login -method=sso -type=oidc -token-sink-file=token",
    Flag("method", "Name of the auth method."),
    Flag(
        "bearer-token-file",
        "File that contains the credential to log in with, such as a JWT.",
        FILE,
    ),
    Flag("token-sink-file", "File to write the new token's SecretID to.", FILE),
    Flag(
        "meta",
        "Metadata to include in the token's description.",
        PAIR,
        multiple=True,
    ),
    Flag(
        "type",
        "Type of the auth method. With oidc and no bearer token, you log in with a "
        "browser.",
    ),
    Flag(
        "oidc-callback-listen-addr",
        "Address at which the command waits for the browser during an OIDC login.",
        default="localhost:8550",
    ),
    Flag(
        "aws-auto-bearer-token",
        "Create the bearer token for an aws-iam auth method from AWS credentials.",
        BOOL,
    ),
    Flag(
        "aws-include-entity",
        "Also sign a request for the IAM role or user, which EnableIAMEntityDetails "
        "needs.",
        BOOL,
    ),
    Flag("aws-server-id-header-value", "The auth method's ServerIDHeaderValue."),
    Flag("aws-region", "Region of STS. Default: AWS_REGION, or else us-east-1."),
    Flag("aws-sts-endpoint", "URL of STS. Default: that of the region."),
    Flag("aws-access-key-id", "AWS access key ID. Default: the usual AWS sources."),
    Flag("aws-secret-access-key", "AWS secret access key."),
    Flag("aws-session-token", "AWS session token."),
    Flag(
        "aws-use-metadata",
        "Also ask the metadata service for the role of the instance or container.",
        BOOL,
    ),
    server=True,
    namespaced=True,
)
def _login(flags: Flags) -> int:
    from pyconsul_support.system.atomic_files import replace_file

    _no_operands(flags)
    for name in ("method", "token-sink-file"):
        if not flags.text(name):
            raise CommandError(f"Missing required '-{name}' flag")
    if flags.text("type") == "oidc" and not flags.text("bearer-token-file"):
        from pyconsul.cli.commands.login_oidc import log_in

        token = log_in(flags)
    else:
        token = _log_in_with_bearer_token(flags)
    replace_file(flags.text("token-sink-file"), str(token["SecretID"]).encode())
    return 0


def _bearer_token(flags: Flags) -> str:
    source = flags.text("bearer-token-file")
    if flags.switch("aws-auto-bearer-token"):
        if source:
            raise CommandError(
                "Cannot use '-bearer-token-file' with '-aws-auto-bearer-token'"
            )
        from pyconsul.cli.commands.login_aws import bearer_token

        return bearer_token(flags)
    if any(name.startswith("aws-") for name in flags.given):
        raise CommandError("Missing '-aws-auto-bearer-token' flag")
    if not source:
        raise CommandError("Missing required '-bearer-token-file' flag")
    bearer = read_text(source, "").strip()
    if not bearer:
        raise CommandError(f"No bearer token found in {source}")
    return bearer


def _log_in_with_bearer_token(flags: Flags) -> dict[str, Any]:
    body = {
        "AuthMethod": flags.text("method"),
        "BearerToken": _bearer_token(flags),
        "Meta": flags.mapping("meta"),
    }
    response = AgentClient(flags).send(
        "POST",
        "/v1/acl/login",
        {},
        json.dumps(body).encode(),
        failing="Error logging in",
    )
    return response.record() or {}


@command(
    "Usage: pyconsul logout [options]\n\n"
    "  Deletes the ACL token that this command is run with. The token must come\n"
    "  from 'pyconsul login'.\n\n"
    "      $ pyconsul logout -token-file=token",
    server=True,
)
def _logout(flags: Flags) -> int:
    _no_operands(flags)
    failing = "Error destroying token"
    AgentClient(flags).send("POST", "/v1/acl/logout", {}, b"", failing=failing)
    return 0
