"""Build the CA provider from the stored settings, as a pyconsul leader would."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from typing import Any

from pyconsul.cli.commands.migrate.finding import Finding, Severity, listed
from pyconsul.config.model import AgentConfig
from pyconsul.endpoints.connect import ca_vault
from pyconsul.endpoints.connect.ca_manager import settings_of
from pyconsul.entry_kinds.malformed import as_map
from pyconsul.mesh.settings import SettingsError, plain_names
from pyconsul.state.tables.declared import CA_CONFIG, CA_ROOTS
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CAConfiguration


class MeshCA:
    """What the sources of a check show about the CA. A later source overrides."""

    RECORDS = CA_CONFIG.number, CA_ROOTS.number

    def __init__(self) -> None:
        self._is_enabled, self._is_secondary, self._root = True, False, ""
        self._config: CAConfiguration | None = None

    def add_files(self, config: AgentConfig) -> None:
        """Use a server's files. Their ``ca_config`` applies only to a new cluster."""
        self._is_enabled = config.raw.get("connect", {}).get("enabled", True)
        self._is_secondary = config.primary_datacenter not in ("", config.datacenter)

    def add(self, number: int, body: Any) -> None:
        """Remember a snapshot record if it is the CA's configuration or active root."""
        if number == CA_CONFIG.number:
            self._config = CA_CONFIG.read(body)
        elif number == CA_ROOTS.number and as_map(body).get("Active"):
            self._root = str(body.get("RootCert"))

    def add_agent(self, about: Mapping[str, object]) -> None:
        """Use a response to ``/v1/agent/self``, which reflects the flags too."""
        config = as_map(about.get("Config"))
        own, primary = config.get("Datacenter"), config.get("PrimaryDatacenter")
        # A client agent without the setting names its own datacenter.
        if primary and (primary != own or config.get("Server")):
            self._is_secondary = primary != own

    def findings(self, *, is_in_place: bool = False) -> Iterator[Finding]:
        """Validate the settings. With ``is_in_place``, also try them with Vault."""
        if self._config is None or not self._is_enabled:
            return
        given = plain_names(self._config.config or {})
        # A snapshot does not name its primary, but only a secondary can lack the path.
        is_primary = given.get("rootpkipath") and not self._is_secondary
        try:
            settings_of(self._config)
            vault = ca_vault.provider_of(self._config) if is_primary else None
        except (ConsulError, SettingsError) as error:
            is_from_vault = isinstance(error, SettingsError)
            where = " if this is the primary datacenter" if is_from_vault else ""
            yield _blocker(f"{error}. Use 'consul connect ca set-config'{where}")
            return
        if self._config.provider == ca_vault.VAULT:
            text = "pyconsul stores an intermediate CA's private key in Raft. Protect "
            yield Finding(Severity.NOTE, text + "snapshots, also after a hand-back")
        if vault and is_in_place and self._root:
            has_cas = bool(given.get("cafile") or given.get("capath"))
            yield from _environment(has_cas=has_cas)
            yield from _try_vault(vault, self._root, has_cas=has_cas)
        elif vault:
            text = "Vault was not contacted. That needs -in-place, and a server's data"
            yield Finding.unchecked(text)


def _blocker(reason: str) -> Finding:
    return Finding(Severity.BLOCKER, f"pyconsul could not issue certificates: {reason}")


def _environment(*, has_cas: bool) -> Iterator[Finding]:
    text = "Vault was tried with the caller's environment, which the server also needs"
    yield Finding(Severity.NOTE, text)
    obeyed = () if has_cas else ca_vault.CA_VARIABLES
    if ignored := [n for n in os.environ if n.startswith("VAULT_") and n not in obeyed]:
        text = "pyconsul ignores these variables, so use the CA's settings instead"
        yield Finding(Severity.NOTE, f"{text}: {listed(ignored, 20)}")


def _try_vault(
    vault: ca_vault.Vault, active_root: str, *, has_cas: bool
) -> Iterator[Finding]:
    """Log in once, read the root, and ask whether the token may sign."""
    path, has_token = f"{vault.path}/root/sign-intermediate", False
    try:
        vault.log_in()
        has_token = True
        if not (root := vault.read_root()):
            yield _blocker(f"Vault has no CA at RootPKIPath {vault.path}")
            return
        if not ca_vault.is_same_certificate(root, active_root):
            text = f"Vault has a new CA at {vault.path}, so the mesh's root will change"
            yield Finding(Severity.WARNING, text)
        if {"update", "root"} & {*vault.capabilities(path)}:
            yield Finding(Severity.NOTE, f"Vault's token may sign at {path}")
        else:
            yield _blocker(f"Vault's token lacks the capability update on {path}")
    except ValueError as error:
        # Only this text tells an expired token from one that may not ask (observed).
        is_invalid = not has_token or "invalid token" in str(error)
        if isinstance(error, ca_vault.DeniedError) and is_invalid:
            yield _blocker(f"{error}. Correct the Token or AuthMethod of the CA")
        elif has_cas and "failed to verify certificate" in str(error):
            # With its own CAs, the provider does not depend on the environment.
            yield _blocker(f"{error}. Correct the CA's CAFile, CAPath or TLSServerName")
        else:
            yield Finding.unchecked(f"The Vault CA was not fully checked: {error}")
