"""The ``nomad`` configuration block, which sets up the connection to Nomad.

This module checks only the types of the values. Addresses and files are checked when a
template first reads from Nomad, so an unused block never causes an error.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from pyconsul_support.secrecy import Secrecy
from pyconsul_support.settings import schema
from pyconsul_support.settings.meanings import UNSET
from pyconsul_support.settings.schema import (
    Block,
    boolean,
    field,
    maybe,
    nested,
    number,
    text,
)
from pyconsul_toolkit import common

if TYPE_CHECKING:
    from pyconsul_support.settings.schema import Values

NOMAD_GROUP = "Nomad Options"
DEFAULT_ADDRESS = "127.0.0.1:4646"
DEFAULT_CONNECTIONS = 50
"""The default maximum number of connections for blocking queries to Nomad.

It is half of a Nomad agent's default limit per client address.
"""

VARIABLES = {
    "address": ("NOMAD_ADDR",),
    "token": ("NOMAD_TOKEN",),
    "namespace": ("NOMAD_NAMESPACE",),
    "region": ("NOMAD_REGION",),
    "ssl.ca_cert": ("NOMAD_CACERT",),
    "ssl.ca_path": ("NOMAD_CAPATH",),
    "ssl.cert": ("NOMAD_CLIENT_CERT",),
    "ssl.key": ("NOMAD_CLIENT_KEY",),
    "ssl.server_name": ("NOMAD_TLS_SERVER_NAME",),
    "ssl.verify": ("NOMAD_SKIP_VERIFY",),
}
"""The environment variable of each key."""


class NomadRetry(common.Retry):
    """The ``nomad { retry }`` block: backoff for failed requests to Nomad."""

    enabled = field(boolean, True, "Retry failed Nomad requests.", flag="nomad-retry")
    attempts = maybe(
        common.attempt_limit,
        "Maximum number of attempts to get the first result of a lookup; 0 is "
        "unlimited. The default is 12 with -once, and otherwise unlimited.",
    )


class NomadTls(common.Tls):
    """The ``ssl`` block inside ``nomad``, which configures TLS.

    If the Nomad address starts with a scheme such as ``https://``, the scheme overrides
    ``enabled``.
    """

    enabled = field(
        boolean, False, "Use TLS if the address has no scheme.", flag="nomad-ssl"
    )


class NomadTransport(common.Transport):
    """The ``transport`` block inside ``nomad``.

    Only ``max_conns_per_host`` and ``dial_keep_alive`` have an effect.
    """

    max_conns_per_host = field(
        number,
        0,
        f"Maximum connections for blocking queries; 0 means {DEFAULT_CONNECTIONS}.",
        flag="nomad-transport-max-conns-per-host",
        zero=DEFAULT_CONNECTIONS,
    )


class NomadSettings(Block, empty=UNSET):
    """The ``nomad`` block, which holds the address and credentials of Nomad's API."""

    address = field(
        text,
        "",
        f"Address of Nomad's HTTP API. The default is {DEFAULT_ADDRESS}.",
        flag="nomad-addr",
        secrecy=Secrecy.URL,
    )
    enabled = field(boolean, True, "If false, a Nomad lookup is an error.", flag="")
    namespace = field(text, "", "Default Nomad namespace for lookups.")
    region = field(text, "", "Default Nomad region for lookups.")
    token = field(
        text,
        "",
        "Nomad ACL token. Use -nomad-token-file to keep it out of the process list.",
        secrecy=Secrecy.SECRET,
    )
    token_file = field(
        text,
        "",
        "File with the Nomad ACL token; it is read again when it changes.",
        offers="files",
    )
    auth_username = field(text, "", "User name for HTTP basic authentication.", flag="")
    auth_password = field(
        text,
        "",
        "Password for HTTP basic authentication.",
        flag="",
        secrecy=Secrecy.SECRET,
    )
    ssl = nested(NomadTls)
    retry = nested(NomadRetry)
    transport = nested(NomadTransport)


def nomad_settings(values: Values, environ: Mapping[str, str]) -> NomadSettings:
    """Return the ``nomad`` block of ``values``, with defaults from the environment.

    As in consul-template, files and flags override ``NOMAD_*`` variables.
    """
    given = schema.without_unset(values.get("nomad", {}), NomadSettings.keys)
    if given.get("ssl"):
        given["ssl"].setdefault("enabled", True)
    defaults = schema.from_environment(NomadSettings.keys, VARIABLES, environ)
    user, _, password = environ.get("NOMAD_HTTP_AUTH", "").partition(":")
    defaults |= {"auth_username": user, "auth_password": password}
    return NomadSettings(schema.merge(defaults, given, NomadSettings.keys))
