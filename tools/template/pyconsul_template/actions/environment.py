"""The environment with which commands and children reach the tool's servers."""

from __future__ import annotations

import os
from pathlib import Path

from pyconsul_client.options import Options
from pyconsul_template.settings.plans import Settings
from pyconsul_toolkit.environ import with_variables

_OWN_DESCRIPTORS = ("/dev/stdin", "/dev/fd/", "/proc/self/")
"""Paths that name another file in another process."""


def server_environment(settings: Settings) -> dict[str, str]:
    """Return the tool's environment, with its Consul and Vault settings.

    It omits each inherited variable that a file or a flag overrides, because that
    variable would select another token or connection than the tool's.
    """
    overridden = settings.overridden_variables
    inherited = {k: v for k, v in os.environ.items() if k not in overridden}
    consul = consul_environment(settings.options, settings.consul.address)
    return with_variables(inherited, consul | settings.vault.exported)


def consul_environment(consul: Options, address: str = "") -> dict[str, str]:
    """Return the connection options as ``CONSUL_*`` environment variables.

    ``address`` stays as it was given, because scripts put ``http://`` before it. With
    TLS it gets ``https://``, so that no script sends a token in plain text.
    """
    address = address.rstrip("/")  # Consul's commands would escape the slash.
    is_as_given = address and not consul.tls
    environment = {"CONSUL_HTTP_ADDR": address if is_as_given else consul.url}
    if consul.socket_path:
        environment["CONSUL_HTTP_ADDR"] = f"unix://{consul.socket_path}"
    more = (
        *_token_variable(consul).items(),
        ("CONSUL_HTTP_AUTH", consul.auth),
        ("CONSUL_NAMESPACE", consul.namespace),
        ("CONSUL_CACERT", consul.ca_file),
        ("CONSUL_CAPATH", consul.ca_path),
        ("CONSUL_CLIENT_CERT", consul.client_cert),
        ("CONSUL_CLIENT_KEY", consul.client_key),
        ("CONSUL_TLS_SERVER_NAME", consul.server_name),
    )
    environment |= {name: value for name, value in more if value}
    if consul.tls:
        environment["CONSUL_HTTP_SSL"] = "true"
        environment["CONSUL_HTTP_SSL_VERIFY"] = str(consul.verify).lower()
    return environment


def _token_variable(consul: Options) -> dict[str, str]:
    if consul.token_source:  # The token would expire while a child is using it.
        return {}
    # The mode of a file protects its token, but a pipe cannot be read again.
    if os.path.isfile(consul.token_file):
        # abspath would resolve ".." as text, which is wrong after a link.
        path = str(Path(consul.token_file).absolute())
        if not path.startswith(_OWN_DESCRIPTORS):
            return {"CONSUL_HTTP_TOKEN_FILE": path}
    return {"CONSUL_HTTP_TOKEN": consul.token}
