"""The ``vault`` block that the tools share.

Only the types of the values are checked here. Addresses and files are checked at
the first request, so a block that no template uses never stops a run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings import schema
from pyconsul_support.settings.meanings import NO_LIMIT, UNSET
from pyconsul_support.settings.schema import (
    Block,
    boolean,
    duration,
    field,
    integer,
    maybe,
    maybe_nested,
    nested,
    number,
    text,
    words,
)

from . import common

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values

VAULT_GROUP = "Vault Options"
DEFAULT_ADDRESS = "https://127.0.0.1:8200"
NOT_A_PROXY = "this tool is not a Vault API proxy or cache"

_TLS_VARIABLES = {
    "ca_cert": "CACERT",
    "ca_cert_bytes": "CACERT_BYTES",
    "ca_path": "CAPATH",
    "cert": "CLIENT_CERT",
    "key": "CLIENT_KEY",
    "server_name": "TLS_SERVER_NAME",
}
_SUFFIXES = {
    "address": "ADDR",
    "token": "TOKEN",
    "namespace": "NAMESPACE",
    "k8s_auth_role_name": "K8S_AUTH_ROLE_NAME",
    "k8s_service_account_token": "K8S_SERVICE_ACCOUNT_TOKEN",
    "k8s_service_account_token_path": "K8S_SERVICE_ACCOUNT_TOKEN_PATH",
    "k8s_service_mount_path": "K8S_SERVICE_MOUNT_PATH",
    **{f"ssl.{key}": name for key, name in _TLS_VARIABLES.items()},
    "renew_token": "RENEW_TOKEN",
    "unwrap_token": "UNWRAP_TOKEN",
    "ssl.verify": "SKIP_VERIFY",
}
_VARIABLES: dict[str, tuple[str, ...]] = {
    key: (f"VAULT_{name}", f"BAO_{name}") for key, name in _SUFFIXES.items()
}
_VARIABLES["address"] = ("VAULT_AGENT_ADDR", "VAULT_ADDR", "BAO_AGENT_ADDR", "BAO_ADDR")
_AGENT_NAMES = {
    "vault.ca_cert": "ssl.ca_cert",
    "vault.ca_path": "ssl.ca_path",
    "vault.client_cert": "ssl.cert",
    "vault.client_key": "ssl.key",
    "vault.tls_server_name": "ssl.server_name",
    "template_config.static_secret_render_interval": "refresh_interval",
    "template_config.max_connections_per_host": "transport.max_conns_per_host",
    "template_config.lease_renewal_threshold": "lease_renewal_threshold",
}


def _fraction(value: object) -> float:
    try:
        fraction = float(text(value))
    except ValueError:
        fraction = 0.0
    if not 0 < fraction <= 1:
        raise ValueError("expected a number above 0 and at most 1, such as 0.9")
    return fraction


def interval(value: object) -> float:
    """Parse a polling interval in seconds; it must be at least one second."""
    seconds = duration(value)
    if seconds < 1:
        raise ValueError('expected a duration of at least "1s"')
    return seconds


def auto_auth(value: object) -> Values:
    """Parse Vault Agent's ``auto_auth`` block."""
    from .auto_auth import translate

    return translate(value, VaultSettings.keys)


def _proxy_block(_: object) -> None:
    raise ValueError(
        f"{NOT_A_PROXY}; remove this block, or run Vault Proxy for the programs that "
        "use it"
    )


class Sink(NamedTuple):
    """A file to which ``auto_auth`` writes the token; -1 keeps the owner or group."""

    path: str
    mode: int
    owner: int = -1
    group: int = -1


class VaultRetry(common.Retry):
    """The ``vault { retry }`` block: backoff for failed requests to Vault."""

    enabled = field(boolean, True, "Retry failed Vault requests.", flag="vault-retry")
    attempts = maybe(
        common.attempt_limit,
        "Attempts to get the first value of a secret; 0 is unlimited. The default is "
        "12 for pyconsul-template -once and while envconsul starts, and otherwise 0. "
        "If set, it also ends a tool whose only token has become invalid.",
    )
    num_retries = maybe(integer, "Vault Agent's name for attempts.", flag="")


class VaultTls(Block, empty=UNSET):
    """The ``vault { ssl }`` block: TLS settings for the connection to Vault.

    The scheme of the Vault address decides whether TLS is used.
    """

    enabled = field(
        boolean,
        True,
        "Apply the TLS options. A file cannot turn them off for an https address.",
        flag="vault-ssl",
    )
    verify = field(boolean, True, "Verify Vault's certificate.")
    ca_cert = field(text, "", "CA certificate file.", offers="files")
    ca_cert_bytes = field(text, "", "CA certificates in PEM format.", flag="")
    ca_path = field(text, "", "Directory of CA certificates.", offers="folders")
    cert = field(
        text, "", "Client certificate file; can include the key.", offers="files"
    )
    key = field(text, "", "Client key file.", offers="files")
    server_name = field(text, "", "Name to expect in Vault's certificate.")


class VaultTransport(Block):
    """The ``vault { transport }`` block: HTTP connection settings for Vault."""

    dial_keep_alive = field(duration, "15s", "Interval of TCP keepalives.", zero=UNSET)
    dial_timeout = field(
        duration, "10s", "Timeout for opening a connection.", zero=NO_LIMIT
    )
    disable_keep_alives = field(boolean, False, "Use a new connection per request.")
    idle_conn_timeout = field(
        duration, "5s", "How long an idle connection stays open.", flag=""
    )
    max_idle_conns = maybe(number, "Accepted without effect.", flag="")
    max_idle_conns_per_host = maybe(number, "Accepted without effect.")
    max_conns_per_host = field(number, 0, "Maximum concurrent requests; 0 means 10.")
    tls_handshake_timeout = maybe(duration, "Accepted without effect.")


class AppRole(Block, empty=UNSET):
    """``vault { approle }``: log in with the AppRole auth method."""

    role_id = field(text, "", "AppRole role ID.")
    role_id_file = field(text, "", "File with the AppRole role ID.", offers="files")
    secret_id = field(text, "", "AppRole secret ID.", flag="", secrecy=Secrecy.SECRET)
    secret_id_file = field(text, "", "File with the AppRole secret ID.", offers="files")
    secret_id_response_wrapping_path = field(
        text,
        "",
        "The secret ID is a wrapping token that was created at this Vault path.",
        flag="",
    )
    mount_path = field(text, "approle", "Mount path of the AppRole auth method.")


class Jwt(Block, empty=UNSET):
    """``vault { jwt }``: log in with the JWT auth method."""

    role = field(text, "", "Role of the JWT auth method.")
    token_file = field(text, "", "File with the JWT.", offers="files")
    mount_path = field(text, "jwt", "Mount path of the JWT auth method.")


class CertLogin(Block, empty=UNSET):
    """``vault { cert }``: log in with the client certificate of the ``ssl`` block."""

    name = field(text, "", "Role of the TLS certificate auth method.")
    mount_path = field(text, "cert", "Mount path of the TLS certificate auth method.")


class Aws(Block, empty=UNSET):
    """``vault { aws }``: log in with the IAM type of the AWS auth method."""

    role = field(text, "", "Role of the AWS auth method.")
    use_metadata = field(
        boolean, False, "Also get AWS credentials from the EC2 or container metadata."
    )
    region = field(text, "us-east-1", "Region of Vault's STS endpoint.", flag="")
    header_value = field(
        text, "", "Value of X-Vault-AWS-IAM-Server-ID.", flag="", secrecy=Secrecy.SECRET
    )
    access_key = field(text, "", "AWS access key ID.", flag="", secrecy=Secrecy.SECRET)
    secret_key = field(
        text, "", "AWS secret access key.", flag="", secrecy=Secrecy.SECRET
    )
    session_token = field(
        text, "", "AWS session token.", flag="", secrecy=Secrecy.SECRET
    )
    credential_poll_interval = field(
        interval, "60s", "How often to look for new AWS credentials.", flag=""
    )
    mount_path = field(text, "aws", "Mount path of the AWS auth method.", flag="")


class TemplateConfig(Block):
    """Vault Agent's ``template_config`` block, with its names for ``vault`` keys."""

    static_secret_render_interval = maybe(interval, "Sets vault.refresh_interval.")
    max_connections_per_host = maybe(number, "Sets vault.transport.max_conns_per_host.")
    lease_renewal_threshold = maybe(_fraction, "Sets vault.lease_renewal_threshold.")
    exit_on_retry_failure = maybe(boolean, "If true, vault.retry.attempts is 12.")


class VaultSettings(Block, empty=UNSET):
    """``vault``: how to reach Vault, authenticate and refresh secrets."""

    address = field(
        text,
        "",
        "URL of Vault, with its scheme.",
        flag="vault-addr",
        secrecy=Secrecy.URL,
    )
    enabled = field(boolean, True, "If false, reading a secret is an error.", flag="")
    token = field(
        text,
        "",
        "Vault token. Use -vault-agent-token-file to keep it out of the process list.",
        secrecy=Secrecy.SECRET,
    )
    vault_agent_token_file = field(
        text,
        "",
        "File with the Vault token; it is read again when it changes.",
        flag="vault-agent-token-file",
        offers="files",
    )
    renew_token = maybe(
        boolean,
        "Renew the token. The default is true, except with a token file. If you "
        "set it explicitly, the token is renewed even if no secret is read.",
    )
    unwrap_token = field(
        boolean, False, "Treat the Vault token as a response-wrapping token."
    )
    namespace = field(text, "", "Vault namespace.")
    default_lease_duration = field(
        duration,
        "5m",
        "How often to read secrets that have no lease, if no refresh interval is set.",
        zero=UNSET,
    )
    refresh_interval = maybe(
        interval,
        "How often to read KV secrets. Leases and certificates are checked for "
        "revocation as often, but at most once a minute.",
    )
    lease_renewal_threshold = field(
        _fraction,
        0.9,
        "Fraction of a non-renewable secret's lifetime after which the tool replaces "
        "the secret.",
    )
    client_user_agent = field(text, "", "User-Agent header of Vault requests.")
    k8s_auth_role_name = field(text, "", "Role of the Kubernetes auth method.")
    k8s_service_account_token = field(
        text, "", "Service account token.", flag="", secrecy=Secrecy.SECRET
    )
    k8s_service_account_token_path = field(
        text,
        "/run/secrets/kubernetes.io/serviceaccount/token",
        "File with the service account token.",
        offers="files",
    )
    k8s_service_mount_path = field(
        text, "kubernetes", "Mount path of the Kubernetes auth method."
    )
    approle = maybe_nested(AppRole)
    jwt = maybe_nested(Jwt)
    cert = maybe_nested(CertLogin)
    aws = maybe_nested(Aws)
    token_command = field(
        words,
        "",
        "Command that prints a Vault token; it runs when one is needed. It can "
        "also print JSON with token or auth.client_token. It must finish within "
        "60 seconds, and its error output is not logged.",
        zero=UNSET,
    )
    state_file = field(
        text, "", "Encrypted file that keeps leases across restarts.", offers="files"
    )
    state_key_file = field(
        text, "", "File with the state file's key: 32 bytes in base64.", offers="files"
    )
    revoke_on_exit = field(
        boolean, False, "Revoke the leases on exit. Ignored with -once."
    )
    replace_on_reload = field(
        boolean, False, "Replace all credentials and certificates on a reload."
    )
    ssl = nested(VaultTls)
    retry = nested(VaultRetry)
    transport = nested(VaultTransport)
    grace = maybe(duration, "Accepted without effect.", flag="")
    ca_cert = maybe(
        text, "Vault Agent's name for ssl.ca_cert.", flag="", offers="files"
    )
    ca_path = maybe(text, "Vault Agent's name for ssl.ca_path.", flag="")
    client_cert = maybe(
        text, "Vault Agent's name for ssl.cert.", flag="", offers="files"
    )
    client_key = maybe(text, "Vault Agent's name for ssl.key.", flag="", offers="files")
    tls_server_name = maybe(text, "Vault Agent's name for ssl.server_name.", flag="")
    tls_skip_verify = maybe(boolean, "Vault Agent's opposite of ssl.verify.", flag="")

    sinks: tuple[Sink, ...] = ()
    """The files to which ``auto_auth`` writes the token."""
    reauthenticates = False
    """Whether ``auto_auth`` logs in again as soon as the credential changes."""
    removes_login_file = False
    """Whether ``auto_auth`` removes the secret ID or JWT file after reading it."""
    wrap_ttl = ""
    """The value of ``VAULT_WRAP_TTL``, which asks for wrapped secrets."""
    home = ""
    """The directory that contains ``.vault-token``."""
    exported: dict[str, str] = {}  # noqa: RUF012 - replaced for each instance
    """The variables that pass Vault's address and TLS settings to commands."""


class VaultKeys(common.Common):
    """The top-level keys of a tool that can use Vault."""

    auto_auth = maybe(
        auto_auth,
        "Vault Agent's block for logging in.",
        flag="",
        secrecy=Secrecy.SECRET,
    )
    api_proxy = maybe(_proxy_block, "Vault Agent's block; it is an error.", flag="")
    listener = maybe(_proxy_block, "Vault Agent's block; it is an error.", flag="")
    template_config = maybe_nested(TemplateConfig, flag="")
    vault = nested(VaultSettings, group=VAULT_GROUP)


def vault_settings(values: Values, environ: Mapping[str, str]) -> VaultSettings:
    """Return the ``vault`` block of ``values``, with defaults from the environment.

    As in consul-template, files and flags override ``VAULT_*`` variables.
    """
    given = schema.without_unset(values.get("vault", {}), VaultSettings.keys)
    defaults = schema.from_environment(VaultSettings.keys, _VARIABLES, environ)
    method = dict(values.get("auto_auth", {}))
    sinks, removes = method.pop("sinks", ()), method.pop("removes_login_file", False)
    reauthenticates = method.pop("reauthenticates", False)
    if method:
        defaults.pop("token", None)  # It would take precedence over a Kubernetes login.
    if sinks or "vault_agent_token_file" in method:
        method["renew_token"] = True
    for layer in (method, _from_agent_names(values)):
        given = schema.merge(layer, given, VaultSettings.keys)
    address = (defaults | given).get("address", DEFAULT_ADDRESS).strip().lower()
    is_flag = schema.get(common.flags_of(values), "vault.ssl.enabled") is not None
    if address.startswith("https://") and not is_flag:
        # Observed: the originals ignore this key in a file, so many files have it.
        given.get("ssl", {}).pop("enabled", None)
    settings = VaultSettings(schema.merge(defaults, given, VaultSettings.keys))
    settings.sinks = tuple(Sink(*sink) for sink in sinks)
    settings.removes_login_file, settings.reauthenticates = removes, reauthenticates
    settings.wrap_ttl = environ.get("VAULT_WRAP_TTL") or environ.get("BAO_WRAP_TTL", "")
    settings.home = environ.get("HOME", "")
    settings.exported = _exported(given) if settings.enabled else {}
    return settings


def _from_agent_names(values: Values) -> Values:
    """Return the ``vault`` values that are set under Vault Agent's names."""
    translated: Values = {}
    for name, key in _AGENT_NAMES.items():
        if value := schema.get(values, name):
            schema.put(translated, key, value)
    if schema.get(values, "vault.tls_skip_verify"):
        schema.put(translated, "ssl.verify", False)
    if schema.get(values, "template_config.exit_on_retry_failure"):
        schema.put(translated, "retry.attempts", common.DEFAULT_ATTEMPTS)
    if retries := schema.get(values, "vault.retry.num_retries"):
        schema.put(translated, "retry.attempts", max(retries, 1))  # -1 means none.
    return translated


def _exported(given: Values) -> dict[str, str]:
    variables = {"VAULT_ADDR": given.get("address", "")}
    variables["VAULT_NAMESPACE"] = given.get("namespace", "")
    tls = given.get("ssl", {})
    if tls.get("enabled", True):
        for key, name in _TLS_VARIABLES.items():
            variables[f"VAULT_{name}"] = tls.get(key, "")
        if "verify" in tls:
            variables["VAULT_SKIP_VERIFY"] = str(not tls["verify"]).lower()
    return {name: value for name, value in variables.items() if value}
