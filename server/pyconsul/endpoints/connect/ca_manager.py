"""The leader's service mesh CA: initialization, root rotation and renewal.

The roots, configuration and private key use Consul's record formats, so a cluster keeps
its root when it migrates from or back to Consul. Keys are generated in a thread,
because RSA keys take seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import uuid
from asyncio import Future
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from pyconsul.endpoints.connect.ca_token_renewal import TokenRenewal
from pyconsul.endpoints.connect.ca_vault import (
    VAULT,
    Vault,
    check_files,
    check_required,
    first_certificate,
    is_same_certificate,
    provider_of,
)
from pyconsul.endpoints.connect.ca_vault_session import VaultSession
from pyconsul.endpoints.context import Context
from pyconsul.endpoints.mesh_enabled import is_mesh_enabled, wait_for_mesh
from pyconsul.lib.operations import RETRYABLE, Operation
from pyconsul.lib.tasks import Tasks, wait_for_event
from pyconsul.mesh.settings import (
    BUILT_IN,
    Settings,
    SettingsError,
    check_names,
    from_file,
    initial_state,
    plain_names,
    read_settings,
    restore_secrets,
    with_api_names,
)
from pyconsul.state import commands
from pyconsul.state.apply_acl_mesh import config_indexes
from pyconsul.state.tables.declared import CA_CONFIG, CA_PROVIDER_STATES, CA_ROOTS
from pyconsul.types.errors import BadRequestError, ConnectDisabledError, ConsulError
from pyconsul.types.gomsgpack import to_plain
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import CAConfiguration, CAProviderState, CARequest, CARoot
from pyconsul_client.backoff import Backoff
from pyconsul_client.mesh.names import trust_domain
from pyconsul_support.redaction import SecretStr, hide_secrets

if TYPE_CHECKING:
    from pyconsul.mesh.certificates import Issuer

_log = logging.getLogger("server.connect")
_COMMAND = 13
_RETRY_S, _RETRY_S_MAX = 1.0, 60.0
_RENEWAL_RETRY_S_MAX = 600.0
"""The maximum seconds between retries of failed CA maintenance.

This applies while the CA can still sign leaf certificates.
"""
_PRUNING_S = 3600.0
_ROOT_NAME = "Consul CA Primary Cert"


@hide_secrets
class Signer(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate and private key that currently sign leaf certificates."""

    trust_domain: str
    settings: Settings
    certificate: str
    private_key: SecretStr
    chain: str
    """The intermediate certificates that link a leaf to the trusted roots, as PEM."""


class CrossSignError(ConsulError):
    """The old CA root cannot cross-sign the new root."""


class CAManager:
    """A leader routine that initializes the CA and manages its roots and config."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._tasks = Tasks()
        self._reconfigured = asyncio.Event()
        self.change_lock = asyncio.Lock()
        self.vault_session = VaultSession(server)

    # -- current state

    def check_enabled(self) -> None:
        """Raise ``ConnectDisabledError`` unless Connect is enabled."""
        if not is_mesh_enabled(self._server):
            raise ConnectDisabledError

    @property
    def is_primary(self) -> bool:
        """Whether this is the primary datacenter, which owns the CA root."""
        options = self._server.options
        return options.primary_datacenter in ("", options.datacenter)

    @property
    def uses_vault(self) -> bool:
        """Whether the stored configuration selects Vault, even if it is invalid."""
        return (config := self.config()) is not None and config.provider == VAULT

    def config(self) -> CAConfiguration | None:
        """Return the stored CA configuration, or ``None`` before initialization."""
        configs = self._server.state.table(CA_CONFIG).all()
        return configs[0] if configs else None

    def roots(self) -> list[CARoot]:
        """Return the stored CA roots, sorted by ID."""
        return self._server.state.table(CA_ROOTS).all()

    def signer(self) -> Signer:
        """Return the key and certificate that currently sign leaf certificates.

        Raises ``ConsulError`` if the CA is not initialized or its key is not stored.
        """
        self.check_enabled()
        config, active = self.config(), self.active_root()
        if config is None:
            raise ConsulError("CA has not finished initializing")
        state = self._state_of(active)
        if state is None:
            raise ConsulError(
                f"no private key is stored for the active CA root {active.id}"
            )
        return Signer(
            trust_domain=trust_domain(config.cluster_id),
            settings=settings_of(config),
            certificate=state.intermediate_cert or state.root_cert,
            private_key=state.private_key,
            chain="".join(active.intermediate_certs or ()),
        )

    def active_root(self) -> CARoot:
        """Return the active CA root; raises ``ConsulError`` before initialization."""
        root = self._active()
        if root is None:
            raise ConsulError("CA has not finished initializing")
        return root

    def has_external_root(self) -> bool:
        """Return whether another datacenter or Vault holds the active root's key."""
        active = self._active()
        return active is not None and not any(
            state.root_cert == active.root_cert and not state.intermediate_cert
            for state in self.provider_states()
        )

    def _active(self) -> CARoot | None:
        return next((root for root in self.roots() if root.active), None)

    def _state_of(self, active: CARoot) -> CAProviderState | None:
        """Return the stored record that holds the CA signing key for the root
        ``active``.

        Returns ``None`` if no such key is stored. After a migration from Consul, the
        key may exist only in Vault.
        """
        known = active.root_cert, *(active.intermediate_certs or ())
        for state in self.provider_states():
            certificate = state.intermediate_cert or state.root_cert
            if state.private_key and certificate in known:
                return state
        return None

    async def next_serial(self) -> int:
        """Allocate a unique certificate serial number through Raft."""
        return int(str(await self._propose("increment-provider-serial")))

    # -- leader routine

    def start(self) -> None:
        """Start the tasks that set up and maintain the primary datacenter's CA."""
        self.stop()
        if self._server.options.connect.enabled and self.is_primary:
            self._tasks.start(self._maintain())
            renewal = TokenRenewal(self._server.state, self._provider_in_use)
            self._tasks.start(renewal.run())

    def stop(self) -> None:
        """Cancel the CA maintenance tasks."""
        self._tasks.cancel()

    async def _maintain(self) -> None:
        backoff = Backoff(_RETRY_S, _RETRY_S_MAX)
        renewal_backoff = Backoff(_RETRY_S, _RENEWAL_RETRY_S_MAX)
        maintenance = Operation(
            "ca-maintenance", "CA maintenance failed", log=_log, reveals="acl"
        )
        await wait_for_mesh(self._server)
        given, stored = self._server.options.connect, self.config()
        if (
            stored
            and self._active()
            and given.provider not in (BUILT_IN, stored.provider)
        ):
            _log.warning(
                "connect.ca_provider has no effect, because the cluster already has a "
                "CA; use 'pyconsul connect ca set-config' to change it: provider=%s",
                stored.provider,
            )
        while True:
            self._reconfigured.clear()
            try:
                if self._active() is None:
                    await self.initialize_root()
                await self.prune()
                await self.renew()
            except (*RETRYABLE, ValueError) as error:
                maintenance.failed(error)
                active = self._active()
                signs = active is not None and self._state_of(active) is not None
                wait_s = (renewal_backoff if signs else backoff).next_delay()
            else:
                backoff.reset()
                renewal_backoff.reset()
                maintenance.succeeded()
                wait_s = _PRUNING_S
            await wait_for_event(self._reconfigured, wait_s)

    async def _provider_in_use(self) -> Vault | None:
        """Return the external CA provider, or ``None`` for the built-in CA.

        Until a CA root exists, the agent's config files select the provider. After
        that, the stored CA configuration selects it.
        """
        is_new = self._active() is None
        provider = provider_of(self.initial_config()) if is_new else self.provider()
        if provider is not None:
            await self.vault_session.authenticate(provider)
        return provider

    async def initialize_root(self) -> None:
        """Create and store the first CA root; raises ConsulError or ValueError."""
        async with self.change_lock:
            config = self.initial_config()
            if self.config() is None:
                # Store the cluster ID first, because discovery chains need it and
                # creating a root is slow. The other settings are stored with the root,
                # so that an error in the config files is not persisted.
                named = CAConfiguration(
                    cluster_id=config.cluster_id, provider=BUILT_IN, config={}
                )
                await self._propose("set-config", config=named)
            stored = self.config() or config
            # Consul's servers reject the write unless it has the stored modify index.
            config = replace(
                config, cluster_id=stored.cluster_id, modify_index=stored.modify_index
            )
            root, state = await self._create_root(config, settings_of(config))
            await self._propose("set-provider-state", provider_state=state)
            await self._replace_roots([root], config)
        _log.info("initialized the certificate authority: root=%s", root.id)

    def initial_config(self) -> CAConfiguration:
        """Return the CA configuration from the agent's config files."""
        given = self._server.options.connect
        check_names(given.ca_config, {})
        config = from_file(given.ca_config)
        return CAConfiguration(
            cluster_id=self.configured_cluster_id() or str(uuid.uuid4()),
            provider=given.provider,
            config=config,
            state=initial_state(config) if given.provider == BUILT_IN else None,
        )

    def configured_cluster_id(self) -> str:
        """Return the cluster ID in the agent's config files, or ``""``."""
        config = from_file(self._server.options.connect.ca_config)
        return next((str(config[key]) for key in _CLUSTER_ID if config.get(key)), "")

    def provider(self) -> Vault | None:
        """Return the external CA provider, or ``None`` for the built-in CA."""
        config = self.config()
        return None if config is None else provider_of(config)

    async def _create_root(
        self, config: CAConfiguration, settings: Settings
    ) -> tuple[CARoot, CAProviderState]:
        """Return the root certificate for a CA configuration and its signing key
        record.

        If the configuration selects an external provider such as Vault, the root comes
        from that provider. Otherwise the built-in CA uses the configured root, or
        generates a root if none is configured.
        """
        provider = provider_of(config)
        if provider is not None:
            create = partial(_root_from_provider, provider, config.cluster_id, settings)
            return await self.vault_session.run(provider, create)
        issuer = await self._issuer(config, settings)
        root = await asyncio.to_thread(_root_of, issuer.certificate, config.cluster_id)
        return root, _provider_state(issuer, settings)

    async def _issuer(self, config: CAConfiguration, settings: Settings) -> Issuer:
        """Return the root certificate and private key for the built-in CA.

        If the CA settings have no root certificate, a new root is generated.
        """
        serial = 0 if settings.root_cert else await self.next_serial()
        domain = trust_domain(config.cluster_id)
        return await asyncio.to_thread(
            _make_issuer, domain, settings, serial, self._server.clock.now_ns()
        )

    # -- changes

    async def configure(self, given: CAConfiguration) -> None:
        """Apply a new CA configuration, rotating the root if necessary.

        A secondary datacenter has its own settings, but not its own root.
        Raises ``ConsulError``.
        """
        async with self.change_lock:
            stored = self.config()
            if stored is None or self._active() is None:
                raise ConsulError('CA is already in state "INITIALIZING"')
            if given.state and given.state != (stored.state or {}):
                raise BadRequestError(
                    "Provider State is read-only. It must be omitted "
                    "or identical to the current value"
                )
            wanted = replace(
                given,
                cluster_id=stored.cluster_id,
                config=restore_secrets(given.config or {}, stored.config),
                state=initial_state(given.config or {}) or stored.state,
                modify_index=stored.modify_index,
            )
            settings = settings_of(wanted)
            check_names(wanted.config or {}, stored.config or {})
            if wanted.provider == VAULT:
                wanted = replace(wanted, config=with_api_names(wanted.config or {}))
                self._check_vault(wanted.config or {}, stored)
            needs_key = self.is_primary and _needs_new_key(wanted, self.active_root())
            if _is_same(wanted, stored, is_primary=self.is_primary) and not needs_key:
                wanted = await self._with_agreed_index(wanted)
                await self._propose("set-config", config=wanted)
                self._reconfigured.set()  # Vault's issuer might have been replaced.
            elif not self.is_primary:
                raise ConsulError(
                    "the CA provider and root can be changed only in the primary "
                    f'datacenter, "{self._server.options.primary_datacenter}"'
                )
            else:
                is_forced = given.force_without_cross_signing
                await self._change_root(
                    wanted, settings, should_cross_sign=not is_forced
                )

    def _check_vault(self, wanted: Mapping[str, Any], stored: CAConfiguration) -> None:
        """Validate new Vault settings. A secondary only stores them, for Consul."""
        # The built-in provider stores any setting, without checking it.
        in_use = stored.config if stored.provider == VAULT else None
        check_files(wanted, in_use or {}, self._server.options.connect.ca_config)
        try:
            if self.is_primary:
                Vault(wanted)
            else:
                check_required(wanted, is_primary=False)
        except SettingsError as error:
            raise ConsulError(f"error configuring provider: {error}") from None

    async def _change_root(
        self, config: CAConfiguration, settings: Settings, *, should_cross_sign: bool
    ) -> None:
        """Make the CA root that ``config`` selects the active root.

        With ``should_cross_sign``, the old root cross-signs the new root. If the root
        stays the same, only the intermediate signing certificate changes.
        """
        now, active = self._server.clock.now_ns(), self.active_root()
        try:
            root, new = await self._create_root(config, settings)
            cross_signed: list[str] = []
            if active.id == root.id:
                if config.provider == VAULT and root.root_cert in active.root_cert:
                    # Keep the stored chain if Vault did not return it this time.
                    root = replace(root, root_cert=active.root_cert)
                cross_signed = await asyncio.to_thread(
                    _valid_cross_certificates, active, now
                )
            elif should_cross_sign:
                cross_signed = [await self._cross_signed(root)]
        except ValueError as error:
            raise ConsulError(str(error)) from None
        chain = [*(root.intermediate_certs or ()), *cross_signed]
        root = replace(root, intermediate_certs=chain or None)
        earlier = [
            replace(stored, active=False, rotated_out_at=Time(now))
            if stored.active
            else stored
            for stored in self.roots()
            if stored.id != root.id
        ]
        if (old := self._state_of(active)) and old.id == new.id:
            # Generated keys share one ID, and the old key must survive a failure here.
            kept = replace(old, id=f"{old.id}:previous")
            await self._propose("set-provider-state", provider_state=kept)
        await self._propose("set-provider-state", provider_state=new)
        await self._replace_roots([*earlier, root], config)
        for state in self.provider_states():
            if state.id != new.id:
                await self._propose("delete-provider-state", provider_state=state)
        what = "root" if root.id != active.id else "signing certificate"
        _log.info("rotated the CA %s: root=%s", what, root.id)

    async def _cross_signed(self, new: CARoot) -> str:
        """Return the new root's certificate, cross-signed by the active root."""
        if not self.uses_vault:
            by, serial = self.signer(), await self.next_serial()
            return await asyncio.to_thread(
                _cross_sign, by, new.root_cert, serial, self._server.clock.now_ns()
            )
        old = self.active_root().root_cert
        try:
            provider = Vault((self.config() or CAConfiguration()).config or {})
            sign = partial(provider.cross_sign, old, new.root_cert)
            return await self.vault_session.run(provider, sign)
        except ValueError as error:
            raise CrossSignError(
                f"the old CA root cannot cross-sign the new root: {error}; set "
                "ForceWithoutCrossSigning to rotate without cross-signing"
            ) from None

    async def prune(self) -> None:
        """Remove the inactive roots whose leaf certificates have all expired."""
        async with self.change_lock:
            config, roots = self.config(), self.roots()
            if config is None:
                return
            # Use twice the leaf TTL, because the TTL may have been longer earlier.
            ttl, clock = 2 * settings_of(config).leaf_ttl, self._server.clock
            left = [
                root
                for root in roots
                if root.active or not clock.has_passed(root.rotated_out_at + ttl, ttl)
            ]
            if len(left) < len(roots):
                await self._replace_roots(left, config)

    async def renew(self) -> None:
        """Renew the Vault-signed intermediate certificate after half of its lifetime.

        Consul has Vault sign each leaf certificate. A cluster that was migrated from
        Consul therefore has no intermediate certificate yet, and this method requests
        the first one. If Vault has another default issuer, that becomes the root.
        """
        if (provider := self.provider()) is None:
            return
        known, chain = self.active_root(), ""
        # Without the lock, so that an unreachable Vault delays no change.
        with contextlib.suppress(ValueError):  # The token's renewal reports an outage.
            chain = await asyncio.to_thread(provider.read_root)
        chain = chain or known.root_cert
        async with self.change_lock:
            config, active = self.config(), self.active_root()
            if config is None or not self.uses_vault or active.id != known.id:
                return
            state = self._state_of(active)
            if state is not None and is_same_certificate(chain, active.root_cert):
                await self._correct_root(state, config, chain)
                ends = await asyncio.to_thread(_half_life, state.intermediate_cert)
                if self._server.clock.now_ns() < ends:
                    return
            config = self.config() or config  # Its index might have changed.
            settings = settings_of(config)
            try:
                await self._change_root(config, settings, should_cross_sign=True)
            except CrossSignError as error:
                # Vault's root was replaced, so a retry would fail again.
                _log.warning("%s", error)
                await self._change_root(config, settings, should_cross_sign=False)

    async def _correct_root(
        self, state: CAProviderState, config: CAConfiguration, chain: str
    ) -> None:
        """Correct the active CA root's ``SigningKeyID`` and chain, without a rotation.

        The field must identify the intermediate certificate that signs leaf
        certificates. Earlier pyconsul versions stored the root certificate's key ID in
        it, and only the first certificate of Vault's ``chain``.
        """
        key_id = await asyncio.to_thread(key_id_of, state.intermediate_cert)
        active = self.active_root()
        right = replace(active, signing_key_id=key_id)
        if chain != first_certificate(chain):  # Otherwise, Vault has returned no chain.
            right = replace(right, root_cert=chain)
        if right != active:
            roots = [right if root.active else root for root in self.roots()]
            await self._replace_roots(roots, config)

    def provider_states(self) -> list[CAProviderState]:
        """Return the stored CA provider states.

        A provider state is the record that holds a current or former CA signing key.
        """
        return self._server.state.table(CA_PROVIDER_STATES).all()

    async def _replace_roots(
        self, roots: list[CARoot], config: CAConfiguration
    ) -> None:
        done = await self._server.log.propose(await self.roots_command(roots, config))
        if done is not True:
            raise ConsulError("the CA roots were changed concurrently, try again")

    async def roots_command(
        self, roots: list[CARoot], config: CAConfiguration
    ) -> bytes:
        """Return a check-and-set Raft command that sets the CA roots and config."""
        config = await self._with_agreed_index(config)
        index = self._server.state.table_index(CA_ROOTS.name)
        index = 0 if index == 1 else index
        return command("set-roots-config", index=index, roots=roots, config=config)

    async def _with_agreed_index(self, config: CAConfiguration) -> CAConfiguration:
        """Return ``config`` with a check-and-set index that every server accepts.

        If Consul servers can have another index, the stored configuration is rewritten.
        """
        stored = self.config()
        if stored is None or stored.modify_index != config.modify_index:
            return config
        if len(config_indexes(stored, self.roots())) > 1:
            await self._propose("set-config", config=replace(stored, modify_index=0))
        return replace(config, modify_index=(self.config() or stored).modify_index)

    def _propose(self, op: str, **fields: Any) -> Future[object]:
        return self._server.log.propose(command(op, **fields))


def command(op: str, **fields: Any) -> bytes:
    """Encode a Raft command that changes the CA state."""
    return commands.encode_plain(_COMMAND, to_plain(CARequest(op=op, **fields)))


_CLUSTER_ID = ("cluster_id", "ClusterID")


def settings_of(config: CAConfiguration) -> Settings:
    """Return the settings that all providers share; raises ``ConsulError``."""
    if config.provider not in (BUILT_IN, VAULT):
        raise ConsulError(
            f'could not initialize provider: unknown CA provider "{config.provider}"'
        )
    try:
        return read_settings(config.config)
    except SettingsError as error:
        raise ConsulError(f"error configuring provider: {error}") from None


def _provider_id(settings: Settings) -> str:
    """Return the ID of the stored record that holds the built-in CA's signing key.

    The ID is a hash of the configured private key and root certificate. Consul looks up
    the record under the same ID.
    """
    text = f"{settings.private_key},{settings.root_cert},true"
    return hashlib.sha256(text.encode()).hexdigest()


def _is_same(
    wanted: CAConfiguration, stored: CAConfiguration, *, is_primary: bool
) -> bool:
    """Return whether the new CA configuration ``wanted`` keeps the ``stored`` root.

    Both configurations must select the same provider. For the built-in CA, they must
    have the same key and root certificate. For Vault in the primary datacenter, they
    must have the same address and credentials. ``stored`` can be invalid.
    """
    if wanted.provider != stored.provider:
        return False
    new, old = plain_names(wanted.config or {}), plain_names(stored.config or {})
    if wanted.provider == BUILT_IN:
        keys = "privatekey", "rootcert"
        return all((new.get(key) or "") == (old.get(key) or "") for key in keys)
    if wanted.force_without_cross_signing:
        return False  # Check Vault again, because it may have lost the root.
    if not is_primary:
        paths = new.get("rootpkipath"), old.get("rootpkipath")
        return not all(paths) or paths[0] == paths[1]
    try:
        return Vault(new).identity == Vault(old).identity
    except SettingsError:
        return False


def _needs_new_key(wanted: CAConfiguration, active: CARoot) -> bool:
    """Return whether ``wanted`` sets a key type or size that the generated root lacks.

    Omitted settings keep the root, so that a partial update cannot shorten its key.
    """
    settings, given = settings_of(wanted), plain_names(wanted.config or {})
    if wanted.provider != BUILT_IN or settings.private_key:
        return False
    # The roots of early Consul versions have the default key, and do not record it.
    key_type, key_bits = active.private_key_type or "ec", active.private_key_bits or 256
    return bool(
        (given.get("privatekeytype") and settings.key_type != key_type)
        or (given.get("privatekeybits") and settings.key_bits != key_bits)
    )


def _provider_state(issuer: Issuer, settings: Settings) -> CAProviderState:
    return CAProviderState(
        id=":".join(_pairs(_provider_id(settings))),
        private_key=issuer.private_key,
        root_cert=issuer.certificate,
    )


def _pairs(digits: str) -> list[str]:
    return [digits[at : at + 2] for at in range(0, len(digits), 2)]


# -- functions that run in worker threads


def _make_issuer(domain: str, settings: Settings, serial: int, now: int) -> Issuer:
    from pyconsul.mesh import certificates

    if settings.root_cert:
        return certificates.configured_root(settings)
    return certificates.make_root(domain, settings, serial, now)


def _cross_sign(old: Signer, new: str, serial: int, now: int) -> str:
    from pyconsul.mesh import certificates

    by = certificates.Issuer(certificate=old.certificate, private_key=old.private_key)
    return certificates.cross_sign(by, new, serial, now)


def _half_life(certificate: str) -> int:
    from pyconsul.mesh import certificates

    facts = certificates.certificate_info(certificate)
    return (facts.not_before + facts.not_after) // 2


def _valid_cross_certificates(root: CARoot, now: int) -> list[str]:
    """Return the unexpired certificates in which older roots cross-signed this root."""
    from pyconsul.mesh import certificates

    parsed = [
        (pem, certificates.certificate_info(pem))
        for pem in root.intermediate_certs or ()
    ]
    key_id = key_id_of(root.root_cert)
    return [
        pem for pem, info in parsed if info.key_id == key_id and info.not_after > now
    ]


def key_id_of(certificate: str) -> str:
    """Return the subject key ID of a PEM certificate.

    Callers store the result in the ``SigningKeyID`` field of a CA root. That field must
    identify the certificate that signs leaf certificates in this datacenter. If it does
    not, Consul's agents assume a CA rotation and keep renewing their leaf certificates.
    """
    from pyconsul.mesh import certificates

    return certificates.certificate_info(certificate).key_id


def _root_from_provider(
    provider: Vault, cluster_id: str, settings: Settings
) -> tuple[CARoot, CAProviderState]:
    from pyconsul.mesh import certificates

    domain = trust_domain(cluster_id)
    root = provider.root(domain, settings)
    key, request = certificates.make_intermediate_request(settings, domain)
    signed = provider.sign(root, request, domain, settings.intermediate_ttl)
    state = CAProviderState(
        id=":".join(_pairs(hashlib.sha256(signed.encode()).hexdigest())),
        private_key=key,
        root_cert=root,
        intermediate_cert=signed,
    )
    record = replace(
        _root_of(root, cluster_id),
        signing_key_id=key_id_of(signed),
        intermediate_certs=[signed],
    )
    return record, state


def _root_of(certificate: str, cluster_id: str) -> CARoot:
    from pyconsul.mesh import certificates

    facts = certificates.certificate_info(certificate)
    return CARoot(
        id=facts.id,
        name=_ROOT_NAME,
        # Serial numbers from external CAs can exceed the record's 64-bit field.
        serial_number=facts.serial_number & (1 << 64) - 1,
        signing_key_id=facts.key_id,
        external_trust_domain=cluster_id,
        not_before=Time(facts.not_before),
        not_after=Time(facts.not_after),
        root_cert=certificate,
        active=True,
        private_key_type=facts.key_type,
        private_key_bits=facts.key_bits,
    )
