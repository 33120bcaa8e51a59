"""Authenticated operations on secrets and leases, including KV version 2 paths."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qsl

import msgspec

from .context import Context
from .core import kv2_path
from .errors import (
    DeniedError,
    InvalidTokenError,
    MissingMountError,
    MissingSecretError,
    NotReadyError,
    RejectedError,
    UnavailableError,
    VaultError,
)
from .records import NO_CONTENT, Request, Secret
from .responses import not_from_vault
from .revocation import certificate_path, certificate_time_left, lease_time_left
from .tokens import Token, TokenKeeper, invalid_token

NO_KEYS = msgspec.Raw(b'{"keys": []}')
WRAP_TTL = "5m"
"""The default of Vault's own client for a write to ``sys/wrapping/wrap``."""
CERTIFICATE_TIMEOUT_S = 5.0
_LIMITED = "it is not looked up, because the token has a limited number of uses"
_CAPABILITIES = {"read": "read", "list": "list", "write": "create or update"}


class Api:
    """Vault's secret and lease operations, authenticated with the tool's current token.

    Failed requests raise ``VaultError``.
    """

    def __init__(self, context: Context, tokens: TokenKeeper) -> None:
        self._context = context
        self._tokens = tokens
        self._mounts: dict[str, bool] = {}
        """Maps each known mount path, such as ``secret/``, to whether it is KV version
        2.
        """
        self._mount_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)

    @property
    def is_token_lost(self) -> bool:
        """Whether Vault refuses the token and nothing can supply another."""
        return self._tokens.is_lost

    def forget_mounts(self) -> None:
        """Forget which Vault secrets engine mount each secret path belongs to.

        Each mount is looked up in Vault again when it is next needed.
        """
        self._mounts.clear()

    async def fetch(
        self, request: Request, *, has_existed: bool = False
    ) -> tuple[Secret, Token]:
        """Read, write or list a secret; return the response and the token used.

        A secret that ``has_existed`` counts as missing only after a new lookup of its
        mount, because its path changes with the mount's KV version.
        """
        try:
            if has_existed and request.operation != "write":
                with suppress(MissingSecretError):
                    return await self._fetch(request)
                self._mounts.pop(self._known_mount(request.path), None)
            return await self._fetch(request)
        except MissingSecretError as error:
            is_unmounted = isinstance(error, MissingMountError)
            if request.operation != "list" or (is_unmounted and has_existed):
                raise
            warnings = [str(error)] if is_unmounted else None
            return Secret(data=NO_KEYS, warnings=warnings), await self._tokens.current()

    async def _fetch(self, request: Request) -> tuple[Secret, Token]:
        mount = await self._mount_of(request.path)
        is_kv2 = self._mounts.get(mount, False)
        path = kv2_path(request, mount) if is_kv2 else request.path
        arguments, query, key = dict(request.arguments), request.query, None
        if request.local_key:
            from .certificates import LocalKey

            key = await asyncio.to_thread(LocalKey, arguments)
            arguments = key.arguments
        body: Mapping[str, Any] | None = None
        if request.operation == "write":
            is_data = is_kv2 and path.startswith(f"{mount}data/")
            body = {"data": arguments} if is_data else arguments
        elif request.operation == "list":
            query = f"{query}&list=true".removeprefix("&")
        # A wrapped list would look like an empty one.
        wrap_ttl = self._context.settings.wrap_ttl * (request.operation != "list")
        if body is not None and path == "sys/wrapping/wrap":
            wrap_ttl = wrap_ttl or WRAP_TTL
        private = dict(parse_qsl(request.query)) | arguments
        try:
            secret, token = await self._send(
                path, query, body, private, wrap_ttl=wrap_ttl
            )
        except RejectedError as error:
            if error.status != 400:
                raise
            self._mounts.pop(mount, None)  # It might be in the middle of an upgrade.
            raise NotReadyError(str(error), 400) from None
        except MissingSecretError as error:
            if "versioned" in str(error) or isinstance(error, MissingMountError):
                self._mounts.pop(mount, None)  # It was upgraded or removed.
            raise
        except DeniedError as error:
            if isinstance(error, InvalidTokenError) or error.status != 403:
                raise
            token = await self._tokens.current()
            needs = f"the policy needs {_CAPABILITIES[request.operation]} on {path}"
            if not mount:
                needs += " (with data/ or metadata/ after a KV version 2 mount)"
            if not token.value:
                needs = f"no token is set; check {token.credential.setting}"
            elif token.is_refused:
                needs += f", or the token is invalid; check {token.credential.setting}"
            raise DeniedError(f"permission denied (403): {needs}", 403) from None
        return (secret if key is None else key.added_to(secret)), token

    async def renew(self, secret: Secret) -> int:
        """Renew a lease and return its new duration in seconds."""
        response = await self._on_lease(secret, "renew")
        if response is NO_CONTENT:
            raise not_from_vault("sys/leases/renew", 204)
        return (response.auth or response).lease_duration

    async def time_left(self, request: Request, secret: Secret) -> float:
        """Ask for how many seconds a lease or certificate is valid, with one request.

        The result is 0 only if Vault says that it is revoked or has expired.
        """
        if path := certificate_path(request, secret):
            # The path needs no token. A start must not wait long for a saved file.
            outcome = await self._ask("GET", path, "", timeout_s=CERTIFICATE_TIMEOUT_S)
            return certificate_time_left(outcome)
        if secret.auth is None:
            return await self._lease_time_left(secret)
        if secret.auth.num_uses:
            raise RejectedError(_LIMITED)
        path, token = "auth/token/lookup-self", secret.auth.client_token
        outcome = await self._ask("GET", path, token)
        return 0 if isinstance(outcome, InvalidTokenError) else lease_time_left(outcome)

    async def _lease_time_left(self, secret: Secret) -> float:
        token = await self._tokens.current()
        if token.num_uses:
            raise RejectedError(_LIMITED)
        body = {"lease_id": secret.lease_id}
        outcome = await self._ask("PUT", "sys/leases/lookup", token.value, body)
        if isinstance(outcome, InvalidTokenError):
            self._tokens.revoked(token)
        elif isinstance(outcome, Secret):
            token.accepted()
        return lease_time_left(outcome)

    async def _ask(
        self,
        method: str,
        path: str,
        token: str,
        body: Mapping[str, str] | None = None,
        timeout_s: float | None = None,
    ) -> Secret | VaultError:
        request = self._context.connection.request
        try:
            async with asyncio.timeout(timeout_s):
                return await request(
                    method, path, token=token, body=body, private=body, is_urgent=True
                )
        except VaultError as error:
            return error
        except TimeoutError:
            return UnavailableError(f"Vault has not responded within {timeout_s:g}s")

    async def revoke(self, secret: Secret) -> None:
        """Revoke a lease."""
        await self._on_lease(secret, "revoke")

    async def _on_lease(self, secret: Secret, action: str) -> Secret:
        if secret.auth is None:
            body = {"lease_id": secret.lease_id}
            path = f"sys/leases/{action}"
            return (await self._send(path, "", body, body, is_urgent=True))[0]
        try:
            return await self._context.connection.request(
                "PUT",
                f"auth/token/{action}-self",
                token=secret.auth.client_token,
                is_urgent=True,
            )
        except InvalidTokenError:
            raise RejectedError("the issued token has expired", 403) from None

    async def _send(
        self,
        path: str,
        query: str = "",
        body: Mapping[str, Any] | None = None,
        private: Mapping[str, str] | None = None,
        *,
        is_urgent: bool = False,
        wrap_ttl: str = "",
    ) -> tuple[Secret, Token]:
        """Send a request to Vault; return the response and the token that was used.

        If the token might be dead and a new one is available, the request is
        repeated once.

        ``private`` maps names to the secret values that must be hidden in error
        messages. If ``is_urgent`` is true, the request bypasses the limit on concurrent
        requests.
        """

        async def send(token: Token) -> tuple[Secret, Token]:
            response = await self._context.connection.request(
                "GET" if body is None else "PUT",
                path,
                token=token.value,
                query=query,
                body=body,
                private=private,
                is_urgent=is_urgent,
                wrap_ttl=wrap_ttl,
            )
            token.accepted()
            return response, token

        token = await self._tokens.current()
        try:
            return await send(token)
        except DeniedError as error:
            other = await self._tokens.after_denial(token, error)
        try:
            result = await send(other)
        except InvalidTokenError:
            self._tokens.revoked(other)
            raise invalid_token(other) from None
        except MissingSecretError, RejectedError:
            self._tokens.confirm(other)
            raise
        self._tokens.confirm(other)
        return result

    async def _mount_of(self, path: str) -> str:
        """Return the mount of a secret path, or ``""`` if the lookup is denied."""
        if mount := self._known_mount(path):
            return mount
        first = path.partition("/")[0]
        async with self._mount_locks[first]:
            if mount := self._known_mount(path):
                return mount
            try:
                response, _ = await self._send(f"sys/internal/ui/mounts/{path}")
            except (DeniedError, RejectedError, MissingSecretError) as error:
                if isinstance(error, InvalidTokenError) or not error.status:
                    raise
                # The request itself reports the problem. This result is not
                # cached, because the mount or the policy can be created later.
                return ""
            fields = response.fields()
            options: dict[str, Any] = fields.get("options") or {}
            mount = str(fields.get("path", ""))
            if first == "auth":
                mount = "auth/"  # Vault reports auth mounts without this prefix.
            if not mount or not f"{path}/".startswith(mount):
                mount = self._relative_mount(path, mount)
            is_kv = fields.get("type") == "kv"
            self._mounts[mount] = is_kv and options.get("version") == "2"
            return mount

    @staticmethod
    def _relative_mount(path: str, mount: str) -> str:
        """Return a secret's mount path, including the Vault namespace in ``path``.

        For example, the path ``team/kv/app`` and the mount ``kv/`` give ``team/kv/``.
        """
        namespace, separator, _ = f"{path}/".partition(f"/{mount}")
        return f"{namespace}/{mount}" if separator and mount else f"{path}/"

    def _known_mount(self, path: str) -> str:
        prefix = ""
        for segment in path.split("/"):
            prefix += f"{segment}/"
            if prefix in self._mounts:
                return prefix
        return ""
