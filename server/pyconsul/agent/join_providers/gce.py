"""``provider=gce tag_value=TAG``: finds running Google Compute Engine instances.

Instances are selected by a network tag, by a label (``label_key`` and ``label_value``),
or by both. The result is the private address of each instance's first interface.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

import jwt
import msgspec

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    read_timeout_s,
    reject_unknown_settings,
    rest,
)
from pyconsul.types.errors import format_os_error
from pyconsul_support.formats.goregex import RegexError, compile_regex
from pyconsul_support.redaction import SecretStr, hide_secrets

ENDPOINT = "https://compute.googleapis.com"
METADATA = "http://169.254.169.254"
_SCOPE = "https://www.googleapis.com/auth/compute.readonly"
_GCLOUD_FILE = "~/.config/gcloud/application_default_credentials.json"
_ASSERTION_LIFETIME_S = 600
_FIELDS = (
    "nextPageToken,items/*/instances(status,tags/items,labels,"
    "networkInterfaces/networkIP)"
)


@hide_secrets
class _Credentials(msgspec.Struct):
    """The key file of a service account, or the file that ``gcloud`` writes."""

    type: str
    project_id: str = ""
    token_uri: str = "https://oauth2.googleapis.com/token"
    client_email: str = ""
    private_key: SecretStr = ""
    private_key_id: str = ""
    client_id: str = ""
    client_secret: SecretStr = ""
    refresh_token: SecretStr = ""


class _Tags(msgspec.Struct, frozen=True):
    items: tuple[str, ...] = ()


class _Interface(msgspec.Struct):
    address: str = msgspec.field(name="networkIP", default="")


class _Instance(msgspec.Struct, rename="camel"):
    status: str = ""
    tags: _Tags = _Tags()
    labels: dict[str, str] = {}
    network_interfaces: tuple[_Interface, ...] = ()


class _Zone(msgspec.Struct):
    instances: tuple[_Instance, ...] = ()


class _Page(msgspec.Struct, rename="camel"):
    items: dict[str, _Zone] = {}
    next_page_token: str = ""


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    reject_unknown_settings(
        "gce",
        settings,
        *("tag_value", "label_key", "label_value", "project_name", "zone_pattern"),
        *("credentials_file", "metadata", "endpoint", "timeout"),
    )
    if bool(settings.get("label_key")) != bool(settings.get("label_value")):
        raise DiscoverError("discover-gce: set both label_key and label_value")
    if not settings.get("tag_value") and not settings.get("label_key"):
        raise DiscoverError("discover-gce: tag_value or label_key is missing")
    _zone_matcher(settings.get("zone_pattern", ""))
    rest.metadata_url("gce", settings, METADATA)


async def find(settings: Settings) -> list[str]:
    """Return the addresses of the matching instances; raises ``DiscoverError``."""
    is_wanted_zone = _zone_matcher(settings.get("zone_pattern") or ".*")
    endpoint = (settings.get("endpoint") or ENDPOINT).rstrip("/")
    addresses: list[str] = []
    async with (
        rest.time_limit("gce", read_timeout_s("gce", settings, rest.TIMEOUT_S)),
        rest.connect("gce") as api,
    ):
        token, project = await _log_in(api, settings)
        url = f"{endpoint}/compute/v1/projects/{quote(project, safe=':')}"
        query = {"fields": _FIELDS, "returnPartialSuccess": "true"}
        while True:
            page = await api.fetch(
                f"{url}/aggregated/instances",
                _Page,
                params=query,
                headers=rest.bearer(token),
            )
            for name, zone in page.items.items():
                if is_wanted_zone(name.removeprefix("zones/")):
                    addresses += (
                        _address(instance, settings) for instance in zone.instances
                    )
            if not page.next_page_token:
                return [address for address in addresses if address]
            query["pageToken"] = page.next_page_token


def _zone_matcher(pattern: str) -> Callable[[str], object]:
    try:
        return compile_regex(f"^(?:{pattern})$").search
    except RegexError as error:
        raise DiscoverError(f"discover-gce: zone_pattern: {error}") from None


def _address(instance: _Instance, settings: Settings) -> str:
    """Return the IP address of a Compute Engine instance for cloud auto-join.

    Return ``""`` if the instance is not running, has no network interface, or lacks the
    tag or label that ``settings`` requires.
    """
    tag, label = settings.get("tag_value"), settings.get("label_key")
    if (
        instance.status != "RUNNING"
        or not instance.network_interfaces
        or (tag and tag not in instance.tags.items)
        or (label and instance.labels.get(label) != settings["label_value"])
    ):
        return ""
    return instance.network_interfaces[0].address


async def _log_in(api: rest.Api, settings: Settings) -> tuple[str, str]:
    """Return an access token and the project ID."""
    metadata = rest.metadata_url("gce", settings, METADATA)
    credentials = await asyncio.to_thread(_read_credentials, settings)
    project = settings.get("project_name", "")
    if credentials is not None:
        form = await asyncio.to_thread(_token_request, credentials)
        token = await api.fetch(credentials.token_uri, rest.Token, "POST", data=form)
        project = project or credentials.project_id
        if not project:
            raise DiscoverError("discover-gce: project_name is missing")
        return token.access_token, project
    if not metadata:
        raise DiscoverError(
            "discover-gce: no credentials: set credentials_file, or set metadata=true "
            "to use the instance's service account"
        )
    base, headers = f"{metadata}/computeMetadata/v1", {"Metadata-Flavor": "Google"}
    async with rest.connect("gce", proxies=False) as local:
        url = f"{base}/instance/service-accounts/default/token"
        token = await local.fetch(url, rest.Token, headers=headers)
        if not project:
            own = await local.fetch_bytes(f"{base}/project/project-id", headers=headers)
            project = own.decode(errors="replace").strip()
    return token.access_token, project


def _read_credentials(settings: Settings) -> _Credentials | None:
    path = settings.get("credentials_file") or os.environ.get(
        "GOOGLE_APPLICATION_CREDENTIALS"
    )
    if not path and not os.path.exists(path := os.path.expanduser(_GCLOUD_FILE)):
        return None
    try:
        return msgspec.json.decode(Path(path).read_bytes(), type=_Credentials)
    except OSError as error:
        raise DiscoverError(f"discover-gce: {format_os_error(error)}") from None
    except msgspec.DecodeError as error:
        text = f"discover-gce: {path} is not a credentials file: {error}"
        raise DiscoverError(text) from None


def _token_request(credentials: _Credentials) -> dict[str, str]:
    """Return the form fields of the OAuth 2.0 request for a Google access token."""
    if credentials.type == "authorized_user":
        return {
            "grant_type": "refresh_token",
            "client_id": credentials.client_id,
            "client_secret": credentials.client_secret,
            "refresh_token": credentials.refresh_token,
        }
    if credentials.type != "service_account":
        raise DiscoverError(
            f'discover-gce: credentials of type "{credentials.type}" are not '
            "supported: use a service account key or metadata=true"
        )
    now = int(time.time())
    claims = {
        "iss": credentials.client_email,
        "scope": _SCOPE,
        "aud": credentials.token_uri,
        "iat": now,
        "exp": now + _ASSERTION_LIFETIME_S,
    }
    try:
        assertion = jwt.encode(
            claims,
            jwt.Key.load(credentials.private_key, "RS256"),
            "RS256",
            {"kid": credentials.private_key_id},
        )
    except jwt.PyJWTError, ValueError, TypeError, AttributeError:
        text = "discover-gce: private_key in the credentials file is not an RSA key"
        raise DiscoverError(text) from None
    grant = "urn:ietf:params:oauth:grant-type:jwt-bearer"  # RFC 7523
    return {"grant_type": grant, "assertion": assertion}
