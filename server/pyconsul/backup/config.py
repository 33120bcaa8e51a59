"""The snapshot agent's configuration: Consul's ``snapshot_agent`` object.

The field names are the keys of the JSON files. A key with a description has a flag.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple, cast

from msgspec import Struct, ValidationError, convert

from pyconsul_client import settings
from pyconsul_client.errors import SettingsError, reason_of
from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings import schema
from pyconsul_support.settings.schema import (
    Block,
    boolean,
    duration,
    field,
    many,
    maybe,
    nested,
    number,
    text,
)
from pyconsul_support.system.secret_sources import find_reference
from pyconsul_support.system.text_file import read_text

AZURE_CLOUDS = {
    "AZUREPUBLICCLOUD": ("core.windows.net", "login.microsoftonline.com"),
    "AZURECHINACLOUD": ("core.chinacloudapi.cn", "login.chinacloudapi.cn"),
    "AZUREGERMANCLOUD": ("core.cloudapi.de", "login.microsoftonline.de"),
    "AZUREUSGOVERNMENTCLOUD": ("core.usgovcloudapi.net", "login.microsoftonline.us"),
}
"""The storage domain and the login host of each Azure environment."""
STORAGE_KEYS = ("local_storage", "aws_storage", "azure_blob_storage", "google_storage")

_BUCKET = re.compile(r"[\w$][\w.-]*", re.ASCII)
_ENDPOINT = re.compile(r"(https?://)?[^\s@?#/]*[^\s@?#/:](/[^\s?#/][^\s?#]*|/)?")


def _name(value: object) -> str:
    if value == "":
        raise ValueError("must not be empty")
    return text(value)


def _positive(value: object) -> int:
    if not (count := number(value)):
        raise ValueError("must be at least 1")
    return count


def _metadata(value: Any) -> dict[str, str]:
    try:
        return convert(value, dict[str, str] | None) or {}
    except ValidationError:
        raise ValueError("expected an object with string values") from None


class LocalSettings(Block):
    """The settings for storing snapshots in a local directory."""

    path = field(
        text,
        "",
        "Directory for the archives. The default is the working directory.",
        offers="folders",
    )

    @property
    def url(self) -> str:
        """The directory's location, in the form that ``snapshot restore`` accepts."""
        return os.path.abspath(self.path)

    def problems(self) -> Iterator[str]:
        """Yield ``key: reason`` for each invalid setting."""
        if "://" in self.path or "\0" in self.path:
            yield "path: must be a directory on this machine"


class S3Settings(Block):
    """The settings for storing snapshots in Amazon S3 or in a compatible store."""

    access_key_id = field(text, "", "Access key ID.")
    secret_access_key = field(text, "", "Secret access key.", secrecy=Secrecy.SECRET)
    session_token = field(text, "", "Session token.", secrecy=Secrecy.SECRET)
    iam_endpoint = field(text, "", "Ignored; IAM is never called.", secrecy=Secrecy.URL)
    role_arn = field(text, "", "Role to assume.")
    role_session_name = field(
        text, "", "Session name for the role. The default is consul-snapshot."
    )
    web_identity_token_file = field(
        text, "", "File with the OIDC token to assume the role with.", offers="files"
    )
    sts_endpoint = field(text, "", "URL of the STS service.", secrecy=Secrecy.URL)
    s3_region = field(text, "", "Region of the bucket.")
    s3_endpoint = field(text, "", "URL of an S3-compatible store.", secrecy=Secrecy.URL)
    s3_bucket = field(text, "", "Bucket for the archives.")
    s3_key_prefix = field(text, "consul-snapshot", "Prefix of the object keys.")
    s3_server_side_encryption = field(
        boolean, False, "Request server-side encryption with keys that S3 manages."
    )
    s3_static_snapshot_name = field(
        text,
        "",
        "Fixed S3 object name, which every backup overwrites. Disables -retain. Each "
        "backup first verifies a temporary copy under the usual name. Enable bucket "
        "versioning to keep earlier archives.",
    )
    s3_force_path_style = field(
        boolean,
        False,
        "Put the bucket name in the URL's path instead of its host name. This is "
        "automatic for an endpoint that is an IP address or has no dot, and for a "
        "bucket name with a dot.",
    )
    s3_enable_kms = field(boolean, False, "Request server-side encryption with KMS.")
    s3_kms_key = field(text, "", "KMS key for -aws-s3-enable-kms.")

    @property
    def url(self) -> str:
        """The URL of the stored snapshots, as ``snapshot restore`` accepts it."""
        return _url("s3", self.s3_bucket, self.s3_key_prefix)

    def problems(self) -> Iterator[str]:
        """Yield ``key: reason`` for each invalid setting."""
        yield from _bucket_problems("s3_bucket", self.s3_bucket)
        yield from _endpoint_problems("s3_endpoint", self.s3_endpoint)
        yield from _endpoint_problems("sts_endpoint", self.sts_endpoint)
        if bool(self.access_key_id) != bool(self.secret_access_key):
            yield "access_key_id: must be set together with secret_access_key"
        if self.web_identity_token_file and not self.role_arn:
            yield "web_identity_token_file: requires role_arn"
        if self.s3_kms_key and not self.s3_enable_kms:
            yield "s3_kms_key: requires s3_enable_kms"


class AzureSettings(Block):
    """The settings for storing snapshots in an Azure Blob Storage container."""

    account_name = field(text, "", "Storage account.")
    account_key = field(text, "", "Key of the account.", secrecy=Secrecy.SECRET)
    container_name = field(text, "", "Container for the archives.")
    environment = field(text, "", "Azure cloud. The default is AZUREPUBLICCLOUD.")
    service_principal_id = field(text, "", "Client ID of a service principal.")
    service_principal_secret = field(
        text, "", "Secret of the service principal.", secrecy=Secrecy.SECRET
    )
    tenant_id = field(text, "", "Tenant of the service principal.")
    prefix = field(text, "")
    endpoint = field(text, "", secrecy=Secrecy.URL)

    @property
    def url(self) -> str:
        """The URL of the stored snapshots, as ``snapshot restore`` accepts it."""
        return _url("az", self.container_name, self.prefix)

    def problems(self) -> Iterator[str]:
        """Yield ``key: reason`` for each invalid setting."""
        yield from _bucket_problems("container_name", self.container_name)
        yield from _endpoint_problems("endpoint", self.endpoint)
        if self.environment and self.environment.upper() not in AZURE_CLOUDS:
            yield f"environment: must be one of {', '.join(AZURE_CLOUDS)}"
        if self.service_principal_secret and not (
            self.service_principal_id and self.tenant_id
        ):
            yield (
                "service_principal_secret: requires service_principal_id and tenant_id"
            )


class GoogleSettings(Block):
    """The settings for storing snapshots in a Google Cloud Storage bucket."""

    bucket = field(text, "", "Bucket for the archives.")
    credentials_file = field(text, "")
    prefix = field(text, "")
    endpoint = field(text, "", secrecy=Secrecy.URL)

    @property
    def url(self) -> str:
        """The URL of the stored snapshots, as ``snapshot restore`` accepts it."""
        return _url("gs", self.bucket, self.prefix)

    def problems(self) -> Iterator[str]:
        """Yield ``key: reason`` for each invalid setting."""
        yield from _bucket_problems("bucket", self.bucket)
        yield from _endpoint_problems("endpoint", self.endpoint)


CloudSettings = S3Settings | AzureSettings | GoogleSettings
StorageSettings = LocalSettings | CloudSettings


class Destination(NamedTuple):
    """A storage location for snapshots, and the configuration key that defines it."""

    key: str
    settings: StorageSettings

    def __str__(self) -> str:
        return f"{self.key} ({self.settings.url})"


class Login(Block):
    """The settings with which the snapshot agent logs in through an ACL auth method.

    A login is an alternative to configuring an ACL token in the ``token`` setting.
    """

    auth_method = field(
        text, "", "Auth method to log in with, instead of using a token."
    )
    bearer_token = field(text, "", "Credential to log in with.", secrecy=Secrecy.SECRET)
    bearer_token_file = field(
        text,
        "",
        "File with the credential to log in with. Overrides -login-bearer-token.",
        offers="files",
    )
    meta = maybe(_metadata, "Metadata for the token's description.")


class _Log(Block):
    level = field(
        text,
        "INFO",
        "Minimum log level.",
        offers=("TRACE", "DEBUG", "INFO", "WARN", "ERR"),
    )
    enable_syslog = field(boolean, False, "Also log to syslog.", flag="syslog")
    syslog_facility = field(text, "LOCAL0", "Syslog facility.", flag="syslog-facility")


class _Snapshot(Block):
    interval = field(
        duration,
        "1h",
        "Time between backups; 0 takes one backup and exits. Other values must "
        "be at least 1s.",
    )
    retain = field(number, 30, "Archives to keep in each destination; 0 keeps all.")
    stale = field(boolean, False)
    service = field(_name, "consul-snapshot", "Service name to register.")
    deregister_after = field(
        duration,
        "72h",
        "Time until a dead instance is deregistered; 0 keeps it. Other values "
        "must be at least 1m.",
    )
    lock_key = field(
        _name,
        "consul-snapshot/lock",
        "KV key for leader election. It must be the same on all instances.",
    )
    max_failures = field(
        _positive,
        3,
        "Number of consecutive failed backups after which the leader releases its "
        "lock, so that another instance can take over.",
    )
    local_scratch_path = field(
        text,
        "",
        "Directory for temporary files. The default is the system's temporary "
        "directory. It needs space for two archives and the uncompressed state.",
        offers="folders",
    )
    encryption_key_file = field(text, "")


class _Destinations(Block):
    local_storage = many(LocalSettings)
    aws_storage = many(S3Settings)
    azure_blob_storage = many(AzureSettings)
    google_storage = many(GoogleSettings)


class Config(Block):
    """The snapshot agent's settings, from ``snapshot_agent`` in its JSON files."""

    http_addr = field(text, "", secrecy=Secrecy.URL)
    token = field(text, "", secrecy=Secrecy.SECRET)
    token_file = field(text, "")
    datacenter = field(text, "")
    ca_file = field(text, "")
    ca_path = field(text, "")
    cert_file = field(text, "")
    key_file = field(text, "")
    tls_server_name = field(text, "")
    license_path = field(text, "")
    status_addr = field(
        text,
        "",
        "HOST:PORT or unix:PATH at which to serve /metrics, /status and /ready.",
    )
    instance_metadata = field(boolean, False)
    login = nested(Login)
    log = nested(_Log)
    snapshot = nested(_Snapshot)
    backup_destinations = nested(_Destinations)
    local_storage = nested(LocalSettings)
    aws_storage = nested(S3Settings)
    azure_blob_storage = nested(AzureSettings)
    google_storage = nested(GoogleSettings)

    secret_files: tuple[str, ...] = ()
    """The configuration files that contain a secret, and the files that they name."""

    def key_files(self) -> list[str]:
        """Return the paths of the configured files that hold a key or a token."""
        google = self.google_storage, *self.backup_destinations.google_storage
        paths = [self.snapshot.encryption_key_file, self.key_file, self.token_file]
        paths += [bucket.credentials_file for bucket in google]
        return [*dict.fromkeys(filter(None, [*paths, *self.secret_files]))]

    def destinations(self) -> list[Destination]:
        """Return the destinations; raise SettingsError if one is invalid."""
        listed = [
            Destination(f"backup_destinations.{key}[{at}]", block)
            for key in STORAGE_KEYS
            for at, block in enumerate(getattr(self.backup_destinations, key))
        ]
        # Files that spell out every default contain storage objects that are unused.
        single = [
            Destination(key, getattr(self, key))
            for key in STORAGE_KEYS
            if vars(getattr(self, key)) != vars(getattr(Config, key).default)
        ]
        if listed and single:
            raise SettingsError(
                f"{single[0].key}: this object and its flags cannot be combined with "
                "backup_destinations; move the settings into backup_destinations"
            )
        remote = [block for block in single if block.key != "local_storage"]
        targets = listed or remote or [Destination("local_storage", self.local_storage)]
        for at, target in enumerate(targets):
            for problem in target.settings.problems():
                raise SettingsError(f"{target.key}.{problem}")
            for earlier in targets[:at]:
                if vars(earlier.settings) == vars(target.settings):
                    raise SettingsError(f"{target.key}: duplicate of {earlier.key}")
        return targets


_SECRETS = (
    "account_key",
    "bearer_token",
    "secret_access_key",
    "service_principal_secret",
    "session_token",
    "token",
)


class _File(Struct):
    snapshot_agent: dict[str, Any] | None = None


def load(paths: Iterable[str], overrides: Mapping[str, object]) -> Config:
    """Merge the files and directories in ``paths``, and then apply ``overrides``.

    The keys of ``overrides`` are dotted, such as ``snapshot.retain``. Raises
    SettingsError.
    """
    paths = list(paths)
    layers: list[dict[str, Any]] = []
    secret_files: list[str] = []
    for path in _files(paths):
        source = read_text(path)
        block = settings.parse(source.encode(), _File, path).snapshot_agent
        if block is not None:
            layers.append(schema.check(block, Config.keys, path, text=source))
            secret_files += _secret_files(path, block)
    if paths and not layers:
        raise SettingsError(
            f'no JSON file in {", ".join(paths)} has a "snapshot_agent" object'
        )
    given: dict[str, Any] = {}
    for key, value in overrides.items():
        schema.put(given, key, value)
    layers.append(schema.check(given, Config.keys, "snapshot_agent"))
    merged: dict[str, Any] = {}
    for layer in layers:
        meta = schema.get(merged, "login.meta", {})
        merged = schema.merge(merged, layer, Config.keys)
        if meta:  # Later metadata adds to earlier metadata.
            merged["login"]["meta"] = meta | merged["login"]["meta"]
    config = Config(merged)
    config.secret_files = tuple(secret_files)
    _validate(config)
    return config


def _secret_files(path: str, value: Any, key: str = "") -> Iterator[str]:
    """Yield the files that hold the secrets in a value of the file at ``path``."""
    if key.lower() in _SECRETS:
        if reference := find_reference(value):
            yield from filter(None, [reference.get("from_file")])
        elif value:
            yield path
    elif isinstance(value, dict):
        for name, member in cast("dict[str, Any]", value).items():
            yield from _secret_files(path, member, name)
    elif isinstance(value, list):
        for item in cast("list[Any]", value):
            yield from _secret_files(path, item)


def _files(paths: Iterable[str]) -> Iterator[str]:
    for path in paths:
        if not os.path.isdir(path):
            yield path
            continue
        try:
            names = sorted(os.listdir(path))
        except OSError as error:
            raise SettingsError(f"{path}: {reason_of(error)}") from error
        candidates = (
            os.path.join(path, name) for name in names if name.endswith(".json")
        )
        yield from filter(os.path.isfile, candidates)


def _validate(config: Config) -> None:
    if 0 < config.snapshot.interval < 1:
        raise SettingsError("snapshot.interval: must be 0, or at least 1s")
    if 0 < config.snapshot.deregister_after < 60:
        raise SettingsError("snapshot.deregister_after: must be 0, or at least 1m")
    if config.snapshot.lock_key.startswith("/"):
        raise SettingsError("snapshot.lock_key: must not begin with a slash")
    login = config.login
    if bool(login.auth_method) != bool(login.bearer_token or login.bearer_token_file):
        raise SettingsError(
            "login.auth_method: must be set together with login.bearer_token or "
            "login.bearer_token_file"
        )


def _url(scheme: str, bucket: str, prefix: str) -> str:
    return f"{scheme}://{bucket}/{prefix.strip('/')}".rstrip("/")


def _bucket_problems(key: str, name: str) -> Iterator[str]:
    if not name:
        yield f"{key}: is required"
    elif not _BUCKET.fullmatch(name):
        yield f"{key}: must be a name, without a scheme, slashes or spaces"


def _endpoint_problems(key: str, endpoint: str) -> Iterator[str]:
    if endpoint and not _ENDPOINT.fullmatch(endpoint):
        yield f"{key}: must be an http or https URL without credentials or a query"
