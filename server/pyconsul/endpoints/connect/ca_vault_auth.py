"""The Vault CA provider's ``AuthMethod`` setting, which describes a login."""

from __future__ import annotations

from pyconsul.mesh.settings import SettingsError, block_of, plain_names
from pyconsul_support import vault_login
from pyconsul_support.vault_login import LOGIN_FIELDS, login_path, read_file

POD_TOKEN = "/var/run/secrets/kubernetes.io/serviceaccount/token"
_REQUIRED = {"approle": "role_id", "jwt": "jwt", "kubernetes": "role"}


class UnsupportedLoginError(SettingsError):
    """``AuthMethod`` has a type that pyconsul does not implement."""


class CredentialFileError(ValueError):
    """A file that a login needs is missing, unreadable or empty."""


class AuthMethod:
    """A validated ``AuthMethod`` block; raises ``SettingsError``."""

    def __init__(self, block: object) -> None:
        given = plain_names(block_of(block))
        self.type = kind = str(given.get("type") or "")
        if not kind:
            raise SettingsError("AuthMethod must be an object with a Type")
        if kind not in LOGIN_FIELDS:
            raise UnsupportedLoginError(
                f"the AuthMethod type {kind!r} is not supported; use one of "
                f"{', '.join(LOGIN_FIELDS)}, or replace AuthMethod with a Token"
            )
        self.path = login_path(str(given.get("mountpath") or kind))
        params = block_of(given.get("params"))
        self._fields: dict[str, str] = {}
        self.files: dict[str, str] = {}
        """The path of the file for each field that has no inline value."""
        for name, file_key in LOGIN_FIELDS[kind].items():
            default = POD_TOKEN if file_key == "token_path" else ""
            if params.get(name):
                self._fields[name] = str(params[name])
            elif path := file_key and (params.get(file_key) or default):
                self.files[name] = str(path)
            elif name == _REQUIRED[kind]:
                keys = " or ".join(filter(None, (name, file_key)))
                raise SettingsError(f"AuthMethod of type {kind} needs {keys} in Params")
        if kind == "approle" and self._fields and self.files:  # Consul cannot mix them.
            raise SettingsError("role_id and secret_id must both be inline or in files")
        self.identity = self.path, self._fields, self.files

    def read(self) -> dict[str, str]:
        """Return the body of a login. This reads the files, so it can block."""
        try:
            return self._fields | {
                name: read_file(f"AuthMethod {LOGIN_FIELDS[self.type][name]}", path)
                for name, path in self.files.items()
            }
        except vault_login.UnavailableError as error:
            raise CredentialFileError(str(error)) from None
