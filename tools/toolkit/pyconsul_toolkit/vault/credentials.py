"""Read the credential from which a tool gets its Vault token.

The credential is a token in a setting or a file, a command that prints one, or
the parameters of a login.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
from typing import NamedTuple

from pyconsul_support.platform.shell import system_argv
from pyconsul_support.vault_login import FILE_BYTES_MAX, login_path
from pyconsul_support.vault_login import read_file as read_file

from ..vault_settings import VaultSettings
from .errors import RejectedError, UnavailableError

COMMAND_TIMEOUT_S = 60.0

_removed_files: dict[str, str] = {}
"""The content of the files that ``auto_auth`` has removed, for later logins."""


class Credential(NamedTuple):
    """The tool's credential: a token, a command or login parameters."""

    setting: str
    """The name of the setting that supplied the credential, for error messages."""
    token: str = ""
    is_wrapped: bool = False
    login_path: str = ""
    login_fields: tuple[tuple[str, str], ...] = ()
    command: tuple[str, ...] = ()

    def __repr__(self) -> str:
        return f"<Credential from {self.setting}>"

    @property
    def logs_in(self) -> bool:
        """Whether the tool can obtain a new token whenever it needs one."""
        return bool(self.login_path or self.command)

    @property
    def identity(self) -> str:
        """A hash that identifies the credential.

        If the hash changes, the tool needs a new Vault token. The hash covers the
        configured token, the login path and the role. It omits the JWT and the AppRole
        secret ID, because an existing token stays valid when they are rotated.
        """
        names = ("role", "role_id", "name")
        role = [value for name, value in self.login_fields if name in names]
        return digest(json.dumps([self.token, self.login_path, role, *self.command]))


def digest(text: str) -> str:
    """Return a secret's SHA-256 hash, for comparison without storing the secret."""
    return hashlib.sha256(text.encode("utf-8", "surrogateescape")).hexdigest()


def read_credential(settings: VaultSettings, *, for_login: bool) -> Credential:
    """Return the credential with which the tool authenticates to Vault.

    If ``settings`` configures several credentials, the one with the highest precedence
    is used. Raises ``VaultError`` if it cannot be read. A file that holds a JWT or an
    AppRole secret ID is read only if ``for_login`` is true, because such a file can be
    removed after the login.
    """

    def secret(setting: str, value: str, path: str) -> str:
        if value or not (for_login and path):
            return value
        if path in _removed_files and not os.path.exists(path):
            return _removed_files[path]
        value = read_file(setting, path)
        if settings.removes_login_file:
            _removed_files[path] = value
            with contextlib.suppress(OSError):
                os.unlink(path)
        return value

    if path := settings.vault_agent_token_file:
        setting = "vault.vault_agent_token_file"
        return _token(settings, setting, read_file(setting, path))
    if command := settings.token_command:
        argv = system_argv(command) if isinstance(command, str) else command
        return Credential("vault.token_command", command=tuple(argv))
    if approle := settings.approle:
        if not (approle.role_id or approle.role_id_file):
            raise RejectedError("vault.approle needs role_id or role_id_file")
        role = approle.role_id or read_file(
            "vault.approle.role_id_file", approle.role_id_file
        )
        secret_id = secret(
            "vault.approle.secret_id_file", approle.secret_id, approle.secret_id_file
        )
        return _login(
            "vault.approle", approle.mount_path, role_id=role, secret_id=secret_id
        )
    if jwt := settings.jwt:
        if not jwt.token_file:
            raise RejectedError("vault.jwt needs token_file")
        text = secret("vault.jwt.token_file", "", jwt.token_file)
        return _login("vault.jwt", jwt.mount_path, role=jwt.role, jwt=text)
    if cert := settings.cert:
        if not (settings.ssl.enabled and settings.ssl.cert):
            raise RejectedError(
                "vault.cert needs a client certificate in vault.ssl.cert"
            )
        return _login("vault.cert", cert.mount_path, name=cert.name)
    if aws := settings.aws:
        if not aws.role:
            raise RejectedError("vault.aws needs role")
        return _login("vault.aws", aws.mount_path, role=aws.role)
    if settings.token.strip():
        return _token(settings, "vault.token or VAULT_TOKEN", settings.token.strip())
    if role := settings.k8s_auth_role_name:
        text = secret(
            "vault.k8s_service_account_token_path",
            settings.k8s_service_account_token,
            settings.k8s_service_account_token_path,
        )
        mount = settings.k8s_service_mount_path
        return _login("vault.k8s_auth_role_name", mount, role=role, jwt=text)
    path = os.path.join(settings.home, ".vault-token")
    if settings.home and os.path.isfile(path) and os.path.getsize(path):
        return _token(settings, path, read_file("the default token file", path))
    # A local Vault agent or proxy can add the token.
    return Credential("vault.token or VAULT_TOKEN")


def login_digest(settings: VaultSettings) -> str:
    """Return a hash of the secret with which the next login would be made.

    This can block, and raises ``VaultError``.
    """
    credential = read_credential(settings, for_login=True)
    parts = [value for _, value in credential.login_fields]
    if credential.setting == "vault.cert":
        parts.append(read_file("vault.ssl.cert", settings.ssl.cert))
    elif credential.setting == "vault.aws" and settings.aws:
        from .aws import find_credentials

        parts.append(find_credentials(settings.aws).access_key)
    return digest(json.dumps(parts))


async def run_command(settings: VaultSettings, credential: Credential) -> Credential:
    """Run ``token_command`` and return the token that it prints."""
    from pyconsul_client.process import Tail, run

    output = Tail(FILE_BYTES_MAX)
    # Its stderr is captured only to keep secrets out of the log.
    outcome = await run(
        credential.command,
        stdin=b"",
        env={**os.environ, **settings.exported},
        within=COMMAND_TIMEOUT_S,
        output=output,
        errors=Tail(1),
    )
    text = output.text().strip()
    if not (outcome.ok and text):
        reason = "printed no token" if outcome.ok else str(outcome)
        raise UnavailableError(f"{credential.setting}: {reason}")
    return _token(settings, credential.setting, text)


def _login(setting: str, mount: str, **fields: str) -> Credential:
    given = tuple((name, value) for name, value in fields.items() if value)
    return Credential(setting, login_path=login_path(mount), login_fields=given)


def _token(settings: VaultSettings, setting: str, text: str) -> Credential:
    if text.startswith("{"):
        # Vault's agent writes a wrapped token as JSON, and so can `vault login`.
        try:
            fields = json.loads(text)
            text = str(fields.get("token") or fields["auth"]["client_token"])
        except ValueError, KeyError, TypeError, RecursionError:
            raise RejectedError(f'{setting}: expected JSON with "token"') from None
    if not re.fullmatch(r"[!-~]+", text):
        raise RejectedError(f"{setting}: the token contains invalid characters")
    return Credential(setting, text, settings.unwrap_token)
