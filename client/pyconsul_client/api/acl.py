"""Client methods and records for ACLs, ``/v1/acl``."""

from __future__ import annotations

import builtins
from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec
from msgspec.json import Decoder

from pyconsul_support.redaction import SecretStr, hide_secrets

from ..advice import is_unknown_token
from ..arguments import name_in
from ..caller import PLAIN, Caller, Found, Read, encode, merged
from ..errors import ApiError
from ..records import Record

T = TypeVar("T")  # Earlier releases have offered this name.


class ACLLink(Record, frozen=True, kw_only=True):
    """A reference to a policy or a role."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""


class _Object(Record, frozen=True, kw_only=True):
    description: str = ""
    create_index: int = 0
    modify_index: int = 0


class _Grants(_Object, frozen=True, kw_only=True):
    policies: list[ACLLink] | None = None
    service_identities: list[dict[str, Any]] | None = None
    node_identities: list[dict[str, Any]] | None = None
    templated_policies: list[dict[str, Any]] | None = None


@hide_secrets
class ACLToken(_Grants, frozen=True, kw_only=True):
    """An ACL token. Its ``repr`` hides ``secret_id``."""

    accessor_id: str = msgspec.field(name="AccessorID", default="")
    secret_id: SecretStr = msgspec.field(name="SecretID", default="")
    roles: list[ACLLink] | None = None
    local: bool = False
    auth_method: str = ""
    create_time: str = ""
    expiration_time: str | None = None
    name: str = ""


class ACLPolicy(_Object, frozen=True, kw_only=True):
    """An ACL policy. A listing omits ``rules``."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""
    rules: str = ""
    datacenters: list[str] | None = None


class ACLRole(_Grants, frozen=True, kw_only=True):
    """A named set of policies and identities."""

    id: str = msgspec.field(name="ID", default="")
    name: str = ""


@hide_secrets
class ACLAuthMethod(_Object, frozen=True, kw_only=True):
    """An auth method. A listing omits ``config``, and ``repr`` hides it."""

    name: str = ""
    type: str = ""
    display_name: str = ""
    max_token_ttl: str = msgspec.field(name="MaxTokenTTL", default="")
    token_locality: str = ""
    config: dict[str, SecretStr | Any] | None = None
    token_name_format: str = ""


class ACLBindingRule(_Object, frozen=True, kw_only=True):
    """A rule that grants permissions to the logins of an auth method."""

    id: str = msgspec.field(name="ID", default="")
    auth_method: str = ""
    selector: str = ""
    bind_type: str = ""
    bind_name: str = ""
    bind_vars: dict[str, Any] | None = None


_TOKEN = Decoder(ACLToken)
_POLICY = Decoder(ACLPolicy)
_JSON = Decoder(dict[str, Any])
_ANY = Decoder(object)


class ACLObjectsApi[T]:
    """The ACL objects of one type. Definitions use the HTTP API's field names.

    ``id`` is a token's accessor ID, an auth method's name, or another object's ID.
    """

    def __init__(self, caller: Caller, record: type[T], noun: str, plural: str) -> None:
        self._caller = caller
        self._path = f"/v1/acl/{noun}"
        self._list_path = f"/v1/acl/{plural}"
        self.record = record
        self._one = Decoder(record)
        self._many: Decoder[list[T] | None] = Decoder(list[record] | None)

    async def create(self, definition: Mapping[str, Any], *, dc: str = "") -> T:
        """Create an object and return it."""
        body = encode(definition)
        return await self._caller.write("PUT", self._path, self._one, body=body, dc=dc)

    async def get(self, id: str, how: Read = PLAIN) -> Found[T | None]:
        """Return an object; the result's value is ``None`` if it does not exist."""
        return await self._get(name_in(f"{self._path}/", id), how)

    async def _get(self, path: str, how: Read) -> Found[T | None]:
        try:
            return await self._caller.find(path, self._one, how)
        except ApiError as error:
            if not is_unknown_token(error):
                raise
        # This error also means that the caller's own token is unknown. If so, the next
        # read raises it again.
        await self._caller.read("/v1/acl/auth-methods", _ANY, (), Read(dc=how.dc))
        return Found(None, 0)

    async def update(self, id: str, changes: Mapping[str, Any], *, dc: str = "") -> T:
        """Replace the fields in ``changes``, keep the others, and return the object.

        This reads and then writes the object, so it can overwrite a concurrent update.
        """
        path = name_in(f"{self._path}/", id)
        old = await self._caller.read(path, _JSON, (), Read(dc=dc, consistent=True))
        body = encode(merged(old.value, changes))
        return await self._caller.write("PUT", path, self._one, body=body, dc=dc)

    async def delete(self, id: str, *, dc: str = "") -> bool:
        """Delete an object; return ``False`` if it does not exist."""
        path = name_in(f"{self._path}/", id)
        return await self._caller.remove(path, "Cannot find ", method="DELETE", dc=dc)

    async def list(self, how: Read = PLAIN) -> Found[builtins.list[T]]:
        """Return all objects of this type."""
        found = await self._caller.read(self._list_path, self._many, (), how)
        return found.with_value(found.value or [])


class ACLNamedObjectsApi[T](ACLObjectsApi[T]):
    """Policies or roles. Definitions use the HTTP API's field names."""

    async def get_by_name(self, name: str, how: Read = PLAIN) -> Found[T | None]:
        """Return the object with a name; the value is ``None`` if there is none."""
        return await self._get(name_in(f"{self._path}/name/", name), how)


class ACLTokensApi(ACLObjectsApi[ACLToken]):
    """Tokens. ``id`` is the accessor ID, and definitions use the API's field names."""

    async def self(self) -> ACLToken:
        """Return the client's own token."""
        return (await self._caller.read("/v1/acl/token/self", _TOKEN)).value

    async def delete(self, id: str, *, dc: str = "") -> bool:
        """Delete a token; raise ApiError 404 if no token has this accessor ID."""
        # Consul 1.7 reports success for a secret ID, although the token stays valid.
        if (await self.get(id, Read(dc=dc, consistent=True))).value is None:
            raise ApiError(404, "no token has this accessor ID; do not pass a secret")
        return await super().delete(id, dc=dc)

    async def clone(self, id: str, description: str = "", *, dc: str = "") -> ACLToken:
        """Create a token with the same permissions as another one."""
        path = name_in("/v1/acl/token/", id) + "/clone"
        body = encode({"Description": description})
        return await self._caller.write("PUT", path, _TOKEN, body=body, dc=dc)


class ACLApi:
    """Tokens, policies, roles, auth methods, binding rules and logins."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self.token = ACLTokensApi(caller, ACLToken, "token", "tokens")
        self.policy = ACLNamedObjectsApi(caller, ACLPolicy, "policy", "policies")
        self.role = ACLNamedObjectsApi(caller, ACLRole, "role", "roles")
        self.auth_method = ACLObjectsApi(
            caller, ACLAuthMethod, "auth-method", "auth-methods"
        )
        self.binding_rule = ACLObjectsApi(
            caller, ACLBindingRule, "binding-rule", "binding-rules"
        )

    async def bootstrap(self, secret: str = "") -> ACLToken:
        """Create the cluster's first management token, optionally with a given UUID."""
        body = encode({"BootstrapSecret": secret}) if secret else b""
        return await self._caller.write("PUT", "/v1/acl/bootstrap", _TOKEN, body=body)

    async def login(
        self, auth_method: str, bearer_token: str, meta: Mapping[str, str] | None = None
    ) -> ACLToken:
        """Exchange a bearer token for an ACL token. The client's token is unchanged."""
        body = {"AuthMethod": auth_method, "BearerToken": bearer_token, "Meta": meta}
        return await self._caller.write(
            "POST", "/v1/acl/login", _TOKEN, body=encode(body)
        )

    async def logout(self) -> None:
        """Delete the client's own token, which a login must have created."""
        await self._caller.done("/v1/acl/logout", method="POST")

    async def templated_policies(self) -> dict[str, Any]:
        """Return the templated policies by name, as the API's raw JSON."""
        return (await self._caller.read("/v1/acl/templated-policies", _JSON)).value

    async def preview(self, template: str, variables: Mapping[str, Any]) -> ACLPolicy:
        """Return the policy that a templated policy generates from ``variables``."""
        path = name_in("/v1/acl/templated-policy/preview/", template)
        return await self._caller.write("POST", path, _POLICY, body=encode(variables))
