"""The ``kubernetes`` auth method, for logins with a service account token."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from pyconsul.acl import method_config
from pyconsul.acl.bindings import IdentityAttributes
from pyconsul.endpoints.authmethod.http_client import check_url, fetch_json
from pyconsul.types.errors import ConsulError
from pyconsul_support.redaction import SecretStr, hide_secrets

_API: Final = "authentication.k8s.io/v1"
_NAME: Final = "consul.hashicorp.com/service-name"
"""The service account annotation that overrides the service name."""


@hide_secrets
class AccountConfig(msgspec.Struct, frozen=True):
    """The ``Config`` of a ``kubernetes`` auth method.

    ``token`` is the credential with which the server calls the Kubernetes API.
    """

    host: str = msgspec.field(name="Host", default="")
    ca_cert: str = msgspec.field(name="CACert", default="")
    token: SecretStr = msgspec.field(name="ServiceAccountJWT", default="")


class _User(msgspec.Struct, frozen=True):
    username: str = ""
    uid: str = ""


class _Status(msgspec.Struct, frozen=True):
    authenticated: bool = False
    error: str = ""
    user: _User = _User()


class _Review(msgspec.Struct, frozen=True):
    status: _Status = _Status()


class _Meta(msgspec.Struct, frozen=True):
    annotations: dict[str, str] | None = None


class _Account(msgspec.Struct, frozen=True):
    metadata: _Meta = _Meta()


def read_config(given: Mapping[str, Any] | None) -> AccountConfig:
    """Parse and validate a ``kubernetes`` method's config; raises ``ConsulError``."""
    config = method_config.read(given, AccountConfig)
    if not config.host:
        raise ConsulError("Config.Host is required")
    if "://" not in config.host:  # Kubernetes clients accept HOST:PORT.
        config = msgspec.structs.replace(config, host=f"https://{config.host}")
    check_url("Config.Host", config.host, config.ca_cert)
    if not config.token:
        raise ConsulError("Config.ServiceAccountJWT is required")
    return config


def account_attributes(namespace: str, name: str, uid: str) -> IdentityAttributes:
    """Return a service account's identity attributes for binding rules."""
    return {"serviceaccount": {"namespace": namespace, "name": name, "uid": uid}}


async def identify(config: AccountConfig, token: str) -> IdentityAttributes:
    """Return the attributes of the service account that a bearer token belongs to.

    The Kubernetes TokenReview API validates the token. Raises ``ConsulError`` on
    failure.
    """
    if not token:
        raise ConsulError("missing jwt")
    host, bearer = config.host.rstrip("/"), f"Bearer {config.token}"
    review = {"apiVersion": _API, "kind": "TokenReview", "spec": {"token": token}}
    url = f"{host}/apis/{_API}/tokenreviews"
    reviewed = await fetch_json(url, config.ca_cert, authorization=bearer, body=review)
    status = _read(reviewed, _Review, url).status
    if status.error or not status.authenticated:
        reason = status.error or "service account jwt not valid"
        raise ConsulError(f"lookup failed: {reason}")
    parts = status.user.username.split(":")
    if len(parts) != 4 or parts[:2] != ["system", "serviceaccount"]:
        raise ConsulError(
            "lookup failed: the token does not belong to a service account"
        )
    namespace, name = parts[2:]
    url = f"{host}/api/v1/namespaces/{namespace}/serviceaccounts/{name}"
    response = await fetch_json(url, config.ca_cert, authorization=bearer)
    annotations = _read(response, _Account, url).metadata.annotations or {}
    return account_attributes(
        namespace, annotations.get(_NAME) or name, status.user.uid
    )


def _read[T](response: dict[str, Any], kind: type[T], url: str) -> T:
    try:
        return msgspec.convert(response, kind)
    except msgspec.ValidationError as error:
        raise ConsulError(f"{url} returned an unexpected response: {error}") from None
