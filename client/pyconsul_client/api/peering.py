"""Client methods for cluster peerings, ``/v1/peering``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from pyconsul_support.redaction import SecretStr, hide_secrets

from ..arguments import name_in, strings
from ..caller import PLAIN, Caller, Found, Read, encode
from ..records import Peering, Record


@hide_secrets
class _Token(Record, frozen=True):
    peering_token: SecretStr


_TOKEN = msgspec.json.Decoder(_Token)
_PEERINGS = msgspec.json.Decoder(list[Peering])
_ANY = msgspec.json.Decoder(object)


class PeeringApi:
    """Creates, lists and deletes the peerings with other clusters."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    async def generate_token(
        self,
        name: str,
        *,
        meta: Mapping[str, str] | None = None,
        server_external_addresses: Sequence[str] = (),
    ) -> str:
        """Create the peering ``name``, and return the token that the peer redeems."""
        body = {
            "PeerName": name,
            "Meta": dict(meta or {}),
            "ServerExternalAddresses": strings(server_external_addresses) or None,
        }
        path = "/v1/peering/token"
        token = await self._caller.write("POST", path, _TOKEN, body=encode(body))
        return token.peering_token

    async def establish(
        self, name: str, token: str, *, meta: Mapping[str, str] | None = None
    ) -> None:
        """Redeem another cluster's token; ``name`` is the local name of that peer."""
        body = {"PeerName": name, "PeeringToken": token, "Meta": dict(meta or {})}
        await self._caller.write(
            "POST", "/v1/peering/establish", _ANY, body=encode(body)
        )

    async def list(self, how: Read = PLAIN) -> Found[list[Peering]]:
        """Return all peerings. A change of a stream's state does not end a wait."""
        return await self._caller.read("/v1/peerings", _PEERINGS, (), how)

    async def delete(self, name: str) -> None:
        """Delete a peering and its imported services, if it exists."""
        await self._caller.done(name_in("/v1/peering/", name), method="DELETE")
