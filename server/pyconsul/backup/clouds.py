"""Select the endpoint and the credentials for each cloud's object store.

obstore falls back to the instance metadata service if it has no credentials. Every
store is therefore given explicit credentials, or is not created, unless the user has
set ``instance_metadata``.
"""

from __future__ import annotations

import importlib
import json
import os
import re
import time
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import urlsplit

import jwt
from obstore.store import AzureStore, GCSStore, S3Store

from pyconsul.backup.config import (
    AZURE_CLOUDS,
    AzureSettings,
    CloudSettings,
    GoogleSettings,
    S3Settings,
)
from pyconsul.backup.errors import BackupError
from pyconsul.backup.listing import Endpoint
from pyconsul_client.errors import SettingsError
from pyconsul_support.outbound import aws_client, aws_session
from pyconsul_support.system.text_file import read_text

if TYPE_CHECKING:
    from obstore.store import (
        AzureConfig,
        ClientConfig,
        GCSConfig,
        RetryConfig,
        S3Config,
        S3Credential,
    )

# The snapshot agent retries a failed backup, so a request gives up early.
_RETRIES: RetryConfig = {"max_retries": 2, "retry_timeout": timedelta(minutes=2)}
_AWS_DOMAIN = "amazonaws.com"
"""The domain that obstore assumes for every region."""
_AWS_REFRESH = timedelta(minutes=10)
_AWS_CONTAINER_VARIABLES = (
    "AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",
    "AWS_CONTAINER_CREDENTIALS_FULL_URI",
)
_GCLOUD_FILE = "~/.config/gcloud/application_default_credentials.json"
_GOOGLE_SCOPE = "https://www.googleapis.com/auth/devstorage.read_only"
_OPT_IN = "or allow the machine's identity with instance_metadata"


def open_store(
    settings: CloudSettings, *, instance_metadata: bool, s3_checksums: bool = False
) -> S3Store | AzureStore | GCSStore:
    """Return the store for ``settings``; raise BackupError if it has no credentials."""
    match settings:
        case S3Settings():
            return _s3(settings, instance_metadata, s3_checksums)
        case AzureSettings():
            return _azure(settings, instance_metadata)
        case GoogleSettings():
            return _google(settings, instance_metadata)


def listing_endpoint(
    settings: CloudSettings, store: S3Store | AzureStore | GCSStore
) -> Endpoint | None:
    """Return the access for a strict listing, or ``None`` to rely on obstore.

    obstore is strict for Azure, and does not share its Google access tokens.
    """
    if isinstance(settings, S3Settings):
        credentials = cast("_AwsCredentials", store.credential_provider)
        endpoint, is_virtual = _s3_endpoint(settings, credentials)
        url = endpoint or f"https://s3.{credentials.region}.{_AWS_DOMAIN}"
        if is_virtual:
            url = url.replace("://", f"://{settings.s3_bucket}.", 1) + "/"
        else:
            url += f"/{settings.s3_bucket}"
        cas = credentials.ca_bundle and _read_ca_bundle(credentials.ca_bundle)
        return Endpoint(url, credentials.signed_headers, cas)
    if isinstance(settings, GoogleSettings) and (token := _google_token(settings)):
        url = _google_endpoint(settings) or "https://storage.googleapis.com"

        def headers_for(_url: str) -> dict[str, str]:
            return {"Authorization": f"Bearer {token}"}

        return Endpoint(f"{url}/{settings.bucket}", headers_for)
    return None


def _s3_endpoint(
    settings: S3Settings, credentials: _AwsCredentials
) -> tuple[str, bool]:
    """Return the endpoint, if any, and whether the bucket is part of the host name."""
    endpoint = _with_scheme(
        settings.s3_endpoint or _env("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL")
    )
    if not endpoint and (domain := credentials.domain()) != _AWS_DOMAIN:
        endpoint = f"https://s3.{credentials.region}.{domain}"
    # Host names cannot address a bucket at an IP address or, over TLS, with a dot.
    host = urlsplit(endpoint).hostname or ""
    return endpoint, not (
        settings.s3_force_path_style
        or "." in settings.s3_bucket
        or (host and ("." not in host or host[-1].isdigit()))
    )


def _s3(settings: S3Settings, instance_metadata: bool, checksums: bool) -> S3Store:
    credentials = _AwsCredentials(settings, instance_metadata)
    endpoint, is_virtual = _s3_endpoint(settings, credentials)
    client_options = _client_options(endpoint)
    if credentials.ca_bundle:
        client_options["root_certificate"] = _read_ca_bundle(credentials.ca_bundle)
    config: S3Config = {
        "region": credentials.region,
        "virtual_hosted_style_request": is_virtual,
        "disable_bulk_delete": True,  # Some compatible stores do not have it.
    }
    if endpoint:
        prefix = f"://{settings.s3_bucket}." if is_virtual else "://"
        # This key overrides both of the environment variables.
        config["aws_endpoint_url_s3"] = endpoint.replace("://", prefix, 1)
    if checksums:
        config["checksum_algorithm"] = "SHA256"
    if settings.s3_enable_kms:
        config["server_side_encryption"] = "aws:kms"
        if settings.s3_kms_key:
            config["sse_kms_key_id"] = settings.s3_kms_key
    elif settings.s3_server_side_encryption:
        config["server_side_encryption"] = "AES256"
    return S3Store(
        settings.s3_bucket,
        prefix=settings.s3_key_prefix.strip("/") or None,
        config=config,
        client_options=client_options,
        retry_config=_RETRIES,
        credential_provider=credentials,
    )


def _read_ca_bundle(path: str) -> str:
    try:
        text = read_text(path)
    except SettingsError as error:
        raise BackupError(f"AWS_CA_BUNDLE or ca_bundle: {error}") from None
    if "-----BEGIN CERTIFICATE-----" not in text:
        raise BackupError(f"AWS_CA_BUNDLE or ca_bundle: no certificates in {path}")
    return text


class _AwsCredentials:
    """An obstore credential provider that uses boto3, for profiles and roles."""

    def __init__(self, settings: S3Settings, instance_metadata: bool) -> None:
        if not instance_metadata:
            # Only the environment also covers profiles that name a credential_source.
            os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
            for name in _AWS_CONTAINER_VARIABLES:
                os.environ.pop(name, None)
        boto3: Any = importlib.import_module("boto3")
        errors: Any = importlib.import_module("botocore.exceptions")
        self._settings = settings
        self.errors: tuple[type[Exception], ...] = (
            errors.BotoCoreError,
            errors.ClientError,
        )
        try:
            profile = self._profile = aws_session()
            self._session = boto3.session.Session(
                botocore_session=profile,
                aws_access_key_id=settings.access_key_id or None,
                aws_secret_access_key=settings.secret_access_key or None,
                aws_session_token=settings.session_token or None,
                region_name=settings.s3_region or _env("AWS_REGION") or None,
            )
            self.region: str = self._session.region_name or ""
            # obstore loads the host's CAs itself, so it needs only a configured file.
            configured = profile.get_scoped_config().get("ca_bundle", "")
            self.ca_bundle: str = _env("AWS_CA_BUNDLE") or configured
        except self.errors as error:
            raise BackupError(f"cannot load the AWS profile: {error}") from None
        if not self.region:
            raise BackupError("no region: set s3_region or AWS_REGION")
        # An exception inside obstore's callback would lose its message.
        self._current = self._fetch()
        self._fetched = datetime.now(UTC)

    def __call__(self) -> S3Credential:
        if datetime.now(UTC) - self._fetched > _AWS_REFRESH / 4:
            self._current, self._fetched = self._fetch(), datetime.now(UTC)
        return self._current

    def domain(self) -> str:
        """Return the domain of the region's partition, such as China's."""
        for partition in self._profile.get_data("partitions")["partitions"]:
            if re.match(partition["regionRegex"], self.region):
                return partition["outputs"]["dnsSuffix"]
        return _AWS_DOMAIN

    def signed_headers(self, url: str) -> dict[str, str]:
        """Return the headers that authorize a GET request to S3."""
        auth, requests, credentials = (
            importlib.import_module(f"botocore.{name}")
            for name in ("auth", "awsrequest", "credentials")
        )
        current = self()
        keys = credentials.Credentials(
            current["access_key_id"], current["secret_access_key"], current.get("token")
        )
        request = requests.AWSRequest("GET", url)
        auth.S3SigV4Auth(keys, "s3", self.region).add_auth(request)
        return dict(request.headers)

    def _fetch(self) -> S3Credential:
        try:
            if self._settings.role_arn:
                key, secret, token = self._assume_role()
            elif credentials := self._session.get_credentials():
                key, secret, token = credentials.get_frozen_credentials()[:3]
            else:
                raise BackupError(
                    "no AWS credentials: set access_key_id and secret_access_key, the "
                    f"AWS environment variables or a profile, {_OPT_IN}"
                )
        except self.errors as error:
            source = "role_arn" if self._settings.role_arn else "the AWS profile"
            raise BackupError(f"no credentials from {source}: {error}") from None
        return {
            "access_key_id": key,
            "secret_access_key": secret,
            "token": token,
            "expires_at": datetime.now(UTC) + _AWS_REFRESH,
        }

    def _assume_role(self) -> tuple[str, str, str]:
        settings = self._settings
        role = {
            "RoleArn": settings.role_arn,
            "RoleSessionName": settings.role_session_name or "consul-snapshot",
        }
        sts = aws_client(self._session, "sts", _with_scheme(settings.sts_endpoint))
        try:
            if path := settings.web_identity_token_file:
                token = read_text(path).strip()
                got = sts.assume_role_with_web_identity(WebIdentityToken=token, **role)
            else:
                got = sts.assume_role(**role)
        except SettingsError as error:
            raise BackupError(f"web_identity_token_file: {error}") from None
        finally:
            sts.close()
        credentials = got["Credentials"]
        return (
            credentials["AccessKeyId"],
            credentials["SecretAccessKey"],
            credentials["SessionToken"],
        )


def _azure(settings: AzureSettings, instance_metadata: bool) -> AzureStore:
    account = settings.account_name or _env(
        "AZURE_STORAGE_ACCOUNT_NAME", "AZURE_STORAGE_ACCOUNT"
    )
    if not account:
        raise BackupError("no account: set account_name or AZURE_STORAGE_ACCOUNT")
    domain, login = AZURE_CLOUDS[settings.environment.upper() or "AZUREPUBLICCLOUD"]
    endpoint = _with_scheme(
        settings.endpoint
        or _env("AZURE_STORAGE_ENDPOINT")
        or f"{account}.blob.{domain}"
    )
    config = _azure_credentials(settings, instance_metadata)
    config["account_name"] = account
    config["endpoint"] = endpoint
    config["authority_host"] = _with_scheme(_env("AZURE_AUTHORITY_HOST") or login)
    return AzureStore(
        settings.container_name,
        prefix=settings.prefix.strip("/") or None,
        config=config,
        client_options=_client_options(endpoint),
        retry_config=_RETRIES,
    )


def _azure_credentials(settings: AzureSettings, instance_metadata: bool) -> AzureConfig:
    """Return the Azure credentials from ``settings`` or from environment variables.

    The result names one credential type explicitly, so that the obstore library does
    not search for credentials itself. A managed identity is used only if
    ``instance_metadata`` is true. Raises BackupError if there are no credentials.
    """
    client = settings.service_principal_id or _env("AZURE_CLIENT_ID")
    tenant = settings.tenant_id or _env("AZURE_TENANT_ID")
    secret = settings.service_principal_secret or _env("AZURE_CLIENT_SECRET")
    key, signature = settings.account_key, ""
    if not settings.service_principal_secret:
        key = key or _env("AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_KEY")
        signature = _env("AZURE_STORAGE_SAS_TOKEN")
    if key:
        return {"credential_type": "access_key", "account_key": key}
    if signature:
        return {"credential_type": "sas_token", "sas_key": signature}
    config: AzureConfig = {"client_id": client} if client else {}
    if client and tenant:
        config["tenant_id"] = tenant
        if secret:
            config["client_secret"] = secret
            config["credential_type"] = "client_secret"
            return config
        if path := _env("AZURE_FEDERATED_TOKEN_FILE"):
            config["federated_token_file"] = path
            config["credential_type"] = "workload_identity"
            return config
    if not instance_metadata:
        raise BackupError(
            "no Azure credentials: set account_key, a service principal or the Azure "
            f"environment variables, {_OPT_IN}"
        )
    config["credential_type"] = "managed_identity"
    if endpoint := _env("IDENTITY_ENDPOINT"):
        config["msi_endpoint"] = endpoint
    return config


def _google(settings: GoogleSettings, instance_metadata: bool) -> GCSStore:
    config: GCSConfig = {}
    if path := _google_credentials_file(settings):
        config["application_credentials"] = path
    elif not instance_metadata:
        raise BackupError(
            "no Google credentials: set credentials_file or "
            f"GOOGLE_APPLICATION_CREDENTIALS, {_OPT_IN}"
        )
    if endpoint := _google_endpoint(settings):
        config["base_url"] = endpoint
    return GCSStore(
        settings.bucket,
        prefix=settings.prefix.strip("/") or None,
        config=config,
        client_options=_client_options(endpoint),
        retry_config=_RETRIES,
    )


def _google_endpoint(settings: GoogleSettings) -> str:
    return _with_scheme(settings.endpoint or _env("GOOGLE_BASE_URL"))


def _google_credentials_file(settings: GoogleSettings) -> str:
    if path := settings.credentials_file or _env("GOOGLE_APPLICATION_CREDENTIALS"):
        return path
    path = os.path.expanduser(_GCLOUD_FILE)
    return path if os.path.isfile(path) else ""


def _google_token(settings: GoogleSettings) -> str:
    """Return a self-signed JWT of the service account, or ``""`` without its key."""
    if not (path := _google_credentials_file(settings)):
        return ""
    try:
        account, now = json.loads(read_text(path)), int(time.time())
        claims = dict.fromkeys(("iss", "sub"), account["client_email"])
        claims |= {"scope": _GOOGLE_SCOPE, "iat": now, "exp": now + 3600}
        headers = {"kid": account["private_key_id"]}
        key = jwt.Key.load(account["private_key"], "RS256")
        return jwt.encode(claims, key, "RS256", headers)
    except SettingsError, ValueError, KeyError, TypeError, jwt.PyJWTError:
        return ""


def _client_options(endpoint: str) -> ClientConfig:
    # The default limit of 30 s for a whole request would cut off large downloads.
    return {
        "allow_http": endpoint.startswith("http://"),
        "timeout": timedelta(hours=1),
        "read_timeout": timedelta(minutes=2),
    }


def _with_scheme(endpoint: str) -> str:
    if endpoint and "://" not in endpoint:
        endpoint = f"https://{endpoint}"
    return endpoint.rstrip("/")


def _env(*names: str) -> str:
    """Return the first non-empty value among the environment variables ``names``.

    Return ``""`` if all of them are unset or empty.
    """
    return next(filter(None, map(os.environ.get, names)), "")
