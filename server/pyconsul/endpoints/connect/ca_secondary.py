"""The authority of a datacenter that is not the primary one.

Its roots are copies of the primary's, so that services of all datacenters trust each
other. The key that signs here is its own: the active root vouches for it, and has only
to be asked again when it changes, or when half of that certificate's time is over.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from pyconsul.endpoints.connect.ca_manager import CAManager, command, settings_of
from pyconsul.endpoints.federation.replication import Ask
from pyconsul.mesh.names import cluster_of
from pyconsul.mesh.settings import Settings
from pyconsul.state.store import StateStore
from pyconsul.types.errors import ConsulError
from pyconsul.types.mesh import CAProviderState, CARoot, CARoots, CASignRequest
from pyconsul.types.messages import DCSpecificRequest


class CAReplicator:
    """``replication.Replicator``: roots, and a certificate that signs below them."""

    name = "authority"
    question = "ConnectCA.Roots", DCSpecificRequest()

    def __init__(self, authority: CAManager) -> None:
        self._authority = authority

    async def changes(
        self, state: StateStore, theirs: CARoots, ask: Ask
    ) -> Sequence[bytes]:
        """See ``Replicator``."""
        active = next((root for root in theirs.roots or () if root.active), None)
        if active is None:
            raise ConsulError("the primary datacenter has no root yet")
        authority = self._authority
        config = authority.config() or authority.initial_config()
        config = replace(config, cluster_id=cluster_of(theirs.trust_domain))
        states = authority.states()
        own = next((one for one in states if _still_signs(one, active)), None)
        changes: list[bytes] = []
        if own is None:
            settings = settings_of(config)
            own = await _signed(active, theirs.trust_domain, settings, ask)
            changes.append(command("set-provider-state", provider_state=own))
        roots = [
            replace(
                root,
                intermediate_certs=root.intermediate_certs or None,
                create_index=0,
                modify_index=0,
            )
            for root in theirs.roots or ()
        ]
        for at, root in enumerate(roots):
            if root.active:
                chain = [own.intermediate_cert, *(root.intermediate_certs or ())]
                roots[at] = replace(root, intermediate_certs=chain)
        held = [
            replace(one, create_index=0, modify_index=0) for one in authority.roots()
        ]
        if changes or held != sorted(roots, key=lambda root: root.id):
            changes.append(authority.roots_command(roots, config))
        changes += [
            command("delete-provider-state", provider_state=one)
            for one in states
            if one.id != own.id
        ]
        return changes


def _still_signs(held: CAProviderState, active: CARoot) -> bool:
    """Tell whether a key is vouched for by the active root, and for long enough."""
    from pyconsul.mesh import certificates

    if held.root_cert != active.root_cert or not held.intermediate_cert:
        return False
    facts = certificates.facts_of(held.intermediate_cert)
    return time.time_ns() < (facts.not_before + facts.not_after) // 2


async def _signed(
    active: CARoot, trust_domain: str, settings: Settings, ask: Ask
) -> CAProviderState:
    """Return a new key with the certificate that the primary datacenter gives it."""
    key, csr = await asyncio.to_thread(_ask_for_authority, settings, trust_domain)
    answer: Any = await ask("ConnectCA.SignIntermediate", CASignRequest(csr=csr))
    digits = hashlib.sha256(str(answer).encode()).hexdigest()
    return CAProviderState(
        id=":".join(digits[at : at + 2] for at in range(0, len(digits), 2)),
        private_key=key,
        root_cert=active.root_cert,
        intermediate_cert=str(answer),
    )


def _ask_for_authority(settings: Settings, trust_domain: str) -> tuple[str, str]:
    from pyconsul.mesh import certificates

    return certificates.ask_for_authority(settings, trust_domain)
