"""The service mesh CA of a secondary datacenter.

The roots are replicated from the primary, so services in all datacenters trust each
other. The secondary has its own signing key, with an intermediate certificate from the
active root. That certificate is requested again only when the root changes or half of
its lifetime has passed.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from pyconsul.endpoints.connect.ca_manager import (
    CAManager,
    command,
    key_id_of,
    settings_of,
)
from pyconsul.endpoints.connect.ca_vault import is_same_certificate
from pyconsul.endpoints.federation.replication import PrimaryCall
from pyconsul.mesh.settings import Settings
from pyconsul.state.store import StateStore
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CAProviderState, CARoot, CARoots, CASignRequest
from pyconsul.types.messages import DCSpecificRequest
from pyconsul_client.mesh.names import cluster_of


class CAReplicator:
    """The ``Replicator`` for the CA roots and this datacenter's intermediate CA."""

    name = "authority"
    list_call = "ConnectCA.Roots", DCSpecificRequest()

    def __init__(self, authority: CAManager) -> None:
        self._ca = authority

    async def changes(
        self, state: StateStore, remote: CARoots, ask: PrimaryCall
    ) -> Sequence[bytes]:
        """Return the Raft commands that replicate the primary datacenter's CA roots.

        ``remote`` holds those roots. If this datacenter's intermediate certificate is
        missing or due for renewal, the commands also store a new one. ``ask`` makes the
        RPC call that has the primary sign it.
        """
        active = next((root for root in remote.roots or () if root.active), None)
        if active is None:
            raise ConsulError("the primary datacenter has no CA root yet")
        authority = self._ca
        config = authority.config() or authority.initial_config()
        config = replace(config, cluster_id=cluster_of(remote.trust_domain))
        states = authority.provider_states()
        own = next(
            (
                provider_state
                for provider_state in states
                if _is_current(provider_state, active)
            ),
            None,
        )
        changes: list[bytes] = []
        if own is None:
            settings = settings_of(config)
            own = await _new_intermediate(active, remote.trust_domain, settings, ask)
            changes.append(command("set-provider-state", provider_state=own))
        roots = [
            replace(
                root,
                intermediate_certs=root.intermediate_certs or None,
                create_index=0,
                modify_index=0,
            )
            for root in remote.roots or ()
        ]
        for at, root in enumerate(roots):
            if root.active:
                chain = [own.intermediate_cert, *(root.intermediate_certs or ())]
                key_id = key_id_of(own.intermediate_cert)
                roots[at] = replace(
                    root, intermediate_certs=chain, signing_key_id=key_id
                )
        stored = [
            replace(local, create_index=0, modify_index=0)
            for local in authority.roots()
        ]
        if changes or stored != sorted(roots, key=lambda root: root.id):
            changes.append(await authority.roots_command(roots, config))
        changes += [
            command("delete-provider-state", provider_state=provider_state)
            for provider_state in states
            if provider_state.id != own.id
        ]
        return changes


def _is_current(stored: CAProviderState, active: CARoot) -> bool:
    """Return whether the stored intermediate CA certificate can stay in use.

    The certificate must be signed by the active root and not yet be due for renewal.
    """
    from pyconsul.mesh import certificates

    is_same_root = is_same_certificate(stored.root_cert, active.root_cert)
    if not (is_same_root and stored.intermediate_cert):
        return False
    facts = certificates.certificate_info(stored.intermediate_cert)
    return time.time_ns() < (facts.not_before + facts.not_after) // 2


async def _new_intermediate(
    active: CARoot, trust_domain: str, settings: Settings, ask: PrimaryCall
) -> CAProviderState:
    """Create a signing key and an intermediate CA certificate for this datacenter.

    ``active`` is the active CA root. ``ask`` makes the RPC call that has the primary
    datacenter sign the certificate. Returns the record in which the key and the
    certificate are to be stored.
    """
    key, csr = await asyncio.to_thread(_create_intermediate_csr, settings, trust_domain)
    certificate: Any = await ask("ConnectCA.SignIntermediate", CASignRequest(csr=csr))
    digits = hashlib.sha256(str(certificate).encode()).hexdigest()
    return CAProviderState(
        id=":".join(digits[at : at + 2] for at in range(0, len(digits), 2)),
        private_key=key,
        root_cert=active.root_cert,
        intermediate_cert=str(certificate),
    )


def _create_intermediate_csr(settings: Settings, trust_domain: str) -> tuple[str, str]:
    from pyconsul.mesh import certificates

    return certificates.make_intermediate_request(settings, trust_domain)
