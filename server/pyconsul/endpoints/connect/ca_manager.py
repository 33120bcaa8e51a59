"""The leader's certificate authority: what it keeps in the log, and its changes.

Roots, settings and the private key are Consul's own records, so that a cluster that
came from Consul goes on with the root it has, and one that goes back does, too.
Keys are made in a thread: those of RSA take seconds.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import time
import uuid
from asyncio import Future, Task
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from pyconsul.endpoints.connect.ca_vault import VAULT, Provider, provider_of
from pyconsul.endpoints.context import Context
from pyconsul.mesh.names import trust_domain
from pyconsul.mesh.settings import (
    BUILT_IN,
    Settings,
    SettingsError,
    from_file,
    read_settings,
    unknown,
    with_key,
)
from pyconsul.state import commands
from pyconsul.state.tables.declared import CA_CONFIG, CA_PROVIDER_STATES, CA_ROOTS
from pyconsul.types.durations import HOUR
from pyconsul.types.errors import BadRequestError, ConnectDisabledError, ConsulError
from pyconsul.types.gomsgpack import from_plain, to_plain
from pyconsul.types.gotime import Time
from pyconsul.types.mesh import CAConfiguration, CAProviderState, CARequest, CARoot

if TYPE_CHECKING:
    from pyconsul.mesh.certificates import Issuer

_log = logging.getLogger("server.connect")
_COMMAND = 13
_RETRY_S, _RETRY_S_MAX = 1.0, 60.0
_PRUNING_S = 3600.0
_DAY = 24 * HOUR
_SOON = 30 * _DAY
_ROOT_NAME = "Consul CA Primary Cert"


@dataclass(frozen=True, slots=True, kw_only=True)
class Signer:
    """The certificate that signs others at the moment, with its key."""

    trust_domain: str
    settings: Settings
    certificate: str
    private_key: str
    chain: str
    """Certificates between those it signs and the roots that others may know."""


class CrossSignError(ConsulError):
    """The old root cannot sign the new one."""


class CAManager:
    """A duty of the leader: there is a root, and it changes when it is asked to."""

    def __init__(self, server: Context) -> None:
        self._server = server
        self._duties: list[Task[None]] = []
        self._told = 0
        self._configured = asyncio.Event()
        self._changing = asyncio.Lock()

    # -- what is there

    def check_enabled(self) -> None:
        """Raise ``ConnectDisabledError`` unless the mesh is on."""
        if not self._server.options.connect.enabled:
            raise ConnectDisabledError

    @property
    def is_primary(self) -> bool:
        """Whether the root is this datacenter's to make."""
        options = self._server.options
        return options.primary_datacenter in ("", options.datacenter)

    def config(self) -> CAConfiguration | None:
        """Return the stored configuration, ``None`` before there is any."""
        found = self._server.state.table(CA_CONFIG).all()
        return from_plain(found[0], CAConfiguration) if found else None

    def roots(self) -> list[CARoot]:
        """Return the roots, by id."""
        found = self._server.state.table(CA_ROOTS).all()
        return [from_plain(root, CARoot) for root in found]

    def signer(self) -> Signer:
        """Return what signs; raises ``ConsulError`` before there is anything."""
        self.check_enabled()
        config, active = self.config(), self.active()
        if config is None:
            raise ConsulError("CA has not finished initializing")
        state = self._state_of(active)
        if state is None:
            raise ConsulError(f"the key of the active root is not here: {active.id}")
        return Signer(
            trust_domain=trust_domain(config.cluster_id),
            settings=settings_of(config),
            certificate=state.intermediate_cert or state.root_cert,
            private_key=state.private_key,
            chain="".join(active.intermediate_certs or ()),
        )

    def active(self) -> CARoot:
        """Return the root below which we sign; raises ``ConsulError`` before it is."""
        found = self._active()
        if found is None:
            raise ConsulError("CA has not finished initializing")
        return found

    def _active(self) -> CARoot | None:
        return next((root for root in self.roots() if root.active), None)

    def _state_of(self, active: CARoot) -> CAProviderState | None:
        """Return what signs for a root; with Consul's servers that may be in Vault."""
        known = active.root_cert, *(active.intermediate_certs or ())
        for state in self.states():
            certificate = state.intermediate_cert or state.root_cert
            if state.private_key and certificate in known:
                return state
        return None

    async def next_serial(self) -> int:
        """Return a serial number that no certificate has."""
        return int(str(await self._propose("increment-provider-serial")))

    # -- the duty

    def start(self) -> None:
        """Make a root unless there is one, and keep what signs below it valid."""
        self.stop()
        if self._server.options.connect.enabled and self.is_primary:
            loop = asyncio.get_running_loop()
            self._duties = [
                loop.create_task(self._keep()),
                loop.create_task(self._stay_welcome()),
            ]

    def stop(self) -> None:
        """Another server leads, or this one ends."""
        for duty in self._duties:
            duty.cancel()
        self._duties = []

    async def _keep(self) -> None:
        pause_s = _RETRY_S
        if self.config() is None:
            _warn(self._server.options.connect.ca_config)
        while True:
            try:
                if self._active() is None:
                    await self.make_first()
                await self.prune()
                await self.renew()
                self.tell_end()
            except (ConsulError, ValueError) as error:
                _log.warning('failed to look after the authority: error="%s"', error)
                active = self._active()
                signs = active is not None and self._state_of(active) is not None
                await asyncio.sleep(_PRUNING_S if signs else pause_s)
                pause_s = min(2 * pause_s, _RETRY_S_MAX)
            else:
                await asyncio.sleep(_PRUNING_S)

    def tell_end(self) -> None:
        """Say once a day that the root ends soon, and with it all that it signed.

        Of Vault, Consul 1.8 gets one for 32 days.
        """
        now, active = time.time_ns(), self.active()
        left = active.not_after - now
        if left < _SOON and now - self._told >= _DAY:
            self._told = now
            text = "the root ends soon, set up another: root=%s days=%d"
            _log.warning(text, active.id, left // _DAY)

    async def _stay_welcome(self) -> None:
        """Renew the token of who has the root's key, before it ends."""
        while True:
            wait_s, self._configured = _PRUNING_S, asyncio.Event()
            try:
                if (provider := self.provider()) is not None:
                    left_s = await asyncio.to_thread(provider.renew_token)
                    wait_s = min(max(left_s, _RETRY_S), _PRUNING_S)
            except (ConsulError, ValueError) as error:
                _log.warning('failed to renew the access: error="%s"', error)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._configured.wait(), wait_s)

    async def make_first(self) -> None:
        """Make the first root; raises ``ConsulError`` or ``ValueError``."""
        async with self._changing:
            config = self.initial_config()
            if self.config() is None:
                # Discovery chains have its name, and a root takes a while to make. The
                # rest is kept with the root: else a mistake in the files would stay.
                named = CAConfiguration(
                    cluster_id=config.cluster_id, provider=BUILT_IN, config={}
                )
                await self._propose("set-config", config=named)
            held = self.config() or config
            # By the index of the old one: else servers of Consul refuse it.
            config = replace(
                config, cluster_id=held.cluster_id, modify_index=held.modify_index
            )
            root, state = await self._made(config, settings_of(config))
            await self._propose("set-provider-state", provider_state=state)
            await self._replace_roots([root], config)
        _log.info("initialized the certificate authority: root=%s", root.id)

    def initial_config(self) -> CAConfiguration:
        """Return what the configuration of the agent says."""
        given = self._server.options.connect
        config = from_file(given.ca_config)
        cluster = next((config[k] for k in _CLUSTER_ID if config.get(k)), None)
        return CAConfiguration(
            cluster_id=str(cluster or uuid.uuid4()),
            provider=given.provider,
            config=config,
        )

    def provider(self) -> Provider | None:
        """Return who has the key of the root, ``None``: we do."""
        config = self.config()
        return None if config is None else provider_of(config)

    async def _made(
        self, config: CAConfiguration, settings: Settings
    ) -> tuple[CARoot, CAProviderState]:
        """Return the root of a configuration, and what signs for it."""
        provider = provider_of(config)
        if provider is not None:
            return await asyncio.to_thread(
                _signed_elsewhere, provider, config.cluster_id, settings
            )
        issuer = await self._issuer(config, settings)
        root = await asyncio.to_thread(_root_of, issuer.certificate, config.cluster_id)
        return root, _held(issuer, settings)

    async def _issuer(self, config: CAConfiguration, settings: Settings) -> Issuer:
        """Return the root that was brought along, or a new one."""
        serial = 0 if settings.root_cert else await self.next_serial()
        domain = trust_domain(config.cluster_id)
        return await asyncio.to_thread(_make_issuer, domain, settings, serial)

    # -- changes

    async def configure(self, given: CAConfiguration) -> None:
        """Take a configuration; raises ``ConsulError``."""
        if not self.is_primary:
            primary = self._server.options.primary_datacenter
            raise ConsulError(
                f'the authority is configured in the primary datacenter, "{primary}"'
            )
        async with self._changing:
            held = self.config()
            if held is None or self._active() is None:
                raise ConsulError('CA is already in state "INITIALIZING"')
            if given.state and given.state != (held.state or {}):
                raise BadRequestError(
                    "Bad request: Provider State is read-only. It must be omitted "
                    "or identical to the current value"
                )
            wanted = replace(
                given,
                cluster_id=held.cluster_id,
                config=with_key(given.config or {}, held.config),
                state=held.state,
                modify_index=held.modify_index,
            )
            settings = settings_of(wanted)
            _warn(given.config)
            if _is_same(wanted, held):
                await self._propose("set-config", config=wanted)
            else:
                is_forced = given.force_without_cross_signing
                await self._change_root(wanted, settings, is_vouched=not is_forced)
            self._configured.set()

    async def _change_root(
        self, config: CAConfiguration, settings: Settings, *, is_vouched: bool
    ) -> None:
        """Make another root the active one, vouched for by the old one.

        It may be the same: then it is what signs below it that changes.
        """
        now, active = time.time_ns(), self.active()
        try:
            root, new = await self._made(config, settings)
            vouching: list[str] = []
            if active.id == root.id:
                vouching = await asyncio.to_thread(_vouching, active, now)
            elif is_vouched:
                vouching = [await self._cross_signed(root)]
        except ValueError as error:
            raise ConsulError(str(error)) from None
        chain = [*(root.intermediate_certs or ()), *vouching]
        root = replace(root, intermediate_certs=chain or None)
        earlier = [
            replace(one, active=False, rotated_out_at=Time(now)) if one.active else one
            for one in self.roots()
            if one.id != root.id
        ]
        await self._propose("set-provider-state", provider_state=new)
        await self._replace_roots([*earlier, root], config)
        for state in self.states():
            if state.id != new.id:
                await self._propose("delete-provider-state", provider_state=state)
        what = "another root" if root.id != active.id else "another certificate"
        _log.info("%s signs: root=%s", what, root.id)

    async def _cross_signed(self, new: CARoot) -> str:
        """Return a root as signed by the one that is active."""
        if (provider := self.provider()) is None:
            by, serial = self.signer(), await self.next_serial()
            return await asyncio.to_thread(_cross_sign, by, new.root_cert, serial)
        old = self.active().root_cert
        try:
            return await asyncio.to_thread(provider.cross_sign, old, new.root_cert)
        except ValueError as error:
            raise CrossSignError(
                f"the old root does not vouch for the new one: {error}; "
                "ForceWithoutCrossSigning does without"
            ) from None

    async def prune(self) -> None:
        """Remove the roots of which no certificate can be valid any more."""
        async with self._changing:
            config, roots = self.config(), self.roots()
            if config is None:
                return
            # Twice: the time to live may have been longer a while ago.
            since = time.time_ns() - 2 * settings_of(config).leaf_ttl
            left = [one for one in roots if one.active or one.rotated_out_at > since]
            if len(left) < len(roots):
                await self._replace_roots(left, config)

    async def renew(self) -> None:
        """Have our certificate signed again once half of its time is over.

        A cluster that comes from Consul, where Vault itself signs, has none yet.
        """
        async with self._changing:
            config = self.config()
            if config is None or self.provider() is None:
                return
            state = self._state_of(self.active())
            if state is not None:
                ends = await asyncio.to_thread(_half_of, state.intermediate_cert)
                if time.time_ns() < ends:
                    return
            settings = settings_of(config)
            try:
                await self._change_root(config, settings, is_vouched=True)
            except CrossSignError as error:
                # Vault has another root now, and time makes it no better.
                _log.warning("%s", error)
                await self._change_root(config, settings, is_vouched=False)

    def states(self) -> list[CAProviderState]:
        """Return the keys that sign, or did."""
        found = self._server.state.table(CA_PROVIDER_STATES).all()
        return [from_plain(state, CAProviderState) for state in found]

    async def _replace_roots(
        self, roots: list[CARoot], config: CAConfiguration
    ) -> None:
        done = await self._server.log.propose(self.roots_command(roots, config))
        if done is not True:
            raise ConsulError("the roots have changed meanwhile: try again")

    def roots_command(self, roots: list[CARoot], config: CAConfiguration) -> bytes:
        """Return what replaces the roots that there are now."""
        index = self._server.state.table_index(CA_ROOTS.name)
        index = 0 if index == 1 else index
        return command("set-roots-config", index=index, roots=roots, config=config)

    def _propose(self, op: str, **fields: Any) -> Future[object]:
        return self._server.log.propose(command(op, **fields))


def command(op: str, **fields: Any) -> bytes:
    """Return the log's command for a change of the authority."""
    return commands.encode_plain(_COMMAND, to_plain(CARequest(op=op, **fields)))


_CLUSTER_ID = ("cluster_id", "ClusterID")


def _warn(given: Mapping[str, Any] | None) -> None:
    for text in unknown(given):
        _log.warning("%s", text)


def settings_of(config: CAConfiguration) -> Settings:
    """Return a configuration's settings; raises ``ConsulError``."""
    if config.provider not in (BUILT_IN, VAULT):
        raise ConsulError(
            f'could not initialize provider: unknown CA provider "{config.provider}"'
        )
    try:
        provider_of(config)
        return read_settings(config.config)
    except SettingsError as error:
        raise ConsulError(f"error configuring provider: {error}") from None


def _provider_id(settings: Settings) -> str:
    """Return the id of the provider's state, as Consul finds it."""
    text = f"{settings.private_key},{settings.root_cert},true"
    return hashlib.sha256(text.encode()).hexdigest()


def _is_same(wanted: CAConfiguration, held: CAConfiguration) -> bool:
    """Tell whether the root stays, and how it is asked."""
    if wanted.provider != held.provider:
        return False
    new, old = provider_of(wanted), provider_of(held)
    if new is None or old is None:
        return _provider_id(settings_of(wanted)) == _provider_id(settings_of(held))
    # By force, Vault is looked at again: it may have lost the root.
    return new.identity == old.identity and not wanted.force_without_cross_signing


def _held(issuer: Issuer, settings: Settings) -> CAProviderState:
    return CAProviderState(
        id=":".join(_pairs(_provider_id(settings))),
        private_key=issuer.private_key,
        root_cert=issuer.certificate,
    )


def _pairs(digits: str) -> list[str]:
    return [digits[at : at + 2] for at in range(0, len(digits), 2)]


# -- in threads


def _make_issuer(domain: str, settings: Settings, serial: int) -> Issuer:
    from pyconsul.mesh import certificates

    if settings.root_cert:
        return certificates.brought_along(settings)
    return certificates.make_root(domain, settings, serial, time.time_ns())


def _cross_sign(old: Signer, new: str, serial: int) -> str:
    from pyconsul.mesh import certificates

    by = certificates.Issuer(certificate=old.certificate, private_key=old.private_key)
    return certificates.cross_sign(by, new, serial, time.time_ns())


def _half_of(certificate: str) -> int:
    from pyconsul.mesh import certificates

    facts = certificates.facts_of(certificate)
    return (facts.not_before + facts.not_after) // 2


def _vouching(root: CARoot, now: int) -> list[str]:
    """Return the certificates by which earlier roots vouch for one, and still do."""
    from pyconsul.mesh import certificates

    found = [(one, certificates.facts_of(one)) for one in root.intermediate_certs or ()]
    return [
        one
        for one, facts in found
        if facts.key_id == root.signing_key_id and facts.not_after > now
    ]


def _signed_elsewhere(
    provider: Provider, cluster_id: str, settings: Settings
) -> tuple[CARoot, CAProviderState]:
    from pyconsul.mesh import certificates

    domain = trust_domain(cluster_id)
    root = provider.root(domain, settings)
    key, request = certificates.ask_for_authority(settings, domain)
    signed = provider.sign(root, request, domain, settings.intermediate_ttl)
    state = CAProviderState(
        id=":".join(_pairs(hashlib.sha256(signed.encode()).hexdigest())),
        private_key=key,
        root_cert=root,
        intermediate_cert=signed,
    )
    return replace(_root_of(root, cluster_id), intermediate_certs=[signed]), state


def _root_of(certificate: str, cluster_id: str) -> CARoot:
    from pyconsul.mesh import certificates

    facts = certificates.facts_of(certificate)
    return CARoot(
        id=facts.id,
        name=_ROOT_NAME,
        # Those of other authorities are longer than the record's field.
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
