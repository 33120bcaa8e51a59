"""Find the address of a Kubernetes API server and the credentials for it.

They come from the current context of a kubeconfig file or, inside a pod, from the
pod's service account. Both are read on every join attempt, because tokens expire.
"""

from __future__ import annotations

import asyncio
import os
import ssl
from dataclasses import dataclass
from pathlib import Path

import msgspec
import yaml

from pyconsul.agent.join_providers import DiscoverError
from pyconsul.types.errors import format_os_error
from pyconsul_client.process import Tail, run
from pyconsul_support.formats.host_port import join_host_port
from pyconsul_support.outbound import tls_context
from pyconsul_support.redaction import SecretStr, hide_secrets
from pyconsul_support.system.memory_certs import secret_file

SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_DEFAULT_FILE = "~/.kube/config"
_OUTPUT_BYTES_MAX = 64 << 10
_STDERR_MAX = 200


@hide_secrets
@dataclass(frozen=True, slots=True)
class Access:
    """An API server's address, and the credentials to present to it."""

    url: str
    tls: ssl.SSLContext
    token: SecretStr
    server_name: str


class _Cluster(msgspec.Struct, rename="kebab"):
    server: str
    certificate_authority: str = ""
    certificate_authority_data: bytes = b""
    insecure_skip_tls_verify: bool = False
    tls_server_name: str = ""


class _Variable(msgspec.Struct):
    name: str
    value: str


class _Exec(msgspec.Struct, rename="camel"):
    """A credential plugin, such as those of EKS, GKE and AKS."""

    api_version: str
    command: str
    args: list[str] | None = None
    env: list[_Variable] | None = None


@hide_secrets
class _User(msgspec.Struct, rename="kebab"):
    token: SecretStr = ""
    token_file: str = msgspec.field(name="tokenFile", default="")
    client_certificate: str = ""
    client_certificate_data: bytes = b""
    client_key: str = ""
    client_key_data: bytes = b""
    exec: _Exec | None = None


class _Context(msgspec.Struct):
    cluster: str
    user: str = ""


class _Named(msgspec.Struct):
    name: str
    cluster: _Cluster | None = None
    user: _User | None = None
    context: _Context | None = None


class _File(msgspec.Struct, rename="kebab"):
    current_context: str = ""
    clusters: list[_Named] | None = None
    users: list[_Named] | None = None
    contexts: list[_Named] | None = None


@hide_secrets
class _Credential(msgspec.Struct, rename="camel"):
    token: SecretStr = ""
    client_certificate_data: str = ""
    client_key_data: str = ""


class _PluginOutput(msgspec.Struct):
    status: _Credential


async def load(path: str) -> Access:
    """Return the Kubernetes API server's address and credentials from a kubeconfig
    file.

    Without ``path``, the sources are ``KUBECONFIG``, ``~/.kube/config`` and the pod's
    service account, in this order. Raises ``DiscoverError``.
    """
    try:
        cluster, user = await asyncio.to_thread(_select, path)
        if user.exec is not None:
            user = await _run_plugin(user.exec)
        return await asyncio.to_thread(_access, cluster, user)
    except (ssl.SSLError, UnicodeError) as error:
        text = f"discover-k8s: invalid certificate, key or token file: {error}"
        raise DiscoverError(text) from None
    except OSError as error:
        raise DiscoverError(f"discover-k8s: {format_os_error(error)}") from None


def _select(path: str) -> tuple[_Cluster, _User]:
    """Return the current context's cluster and user."""
    listed = (os.environ.get("KUBECONFIG") or _DEFAULT_FILE).split(os.pathsep)
    existing = filter(os.path.isfile, map(os.path.expanduser, listed))
    files = [
        _read(candidate)
        for candidate in ([os.path.expanduser(path)] if path else existing)
    ]
    if not files:
        return _in_cluster()
    # As in kubectl, the first file that defines a name takes precedence.
    files.reverse()
    contexts = {x.name: x.context for file in files for x in file.contexts or ()}
    clusters = {x.name: x.cluster for file in files for x in file.clusters or ()}
    users = {x.name: x.user or _User() for file in files for x in file.users or ()}
    names = [file.current_context for file in files if file.current_context]
    if not names:
        raise DiscoverError("discover-k8s: the kubeconfig has no current-context")
    context = _required("context", names[-1], contexts.get(names[-1]))
    cluster = _required("cluster", context.cluster, clusters.get(context.cluster))
    user = users.get(context.user) if context.user else _User()
    return cluster, _required("user", context.user, user)


def _required[T](kind: str, name: str, value: T | None) -> T:
    if value is None:
        raise DiscoverError(f'discover-k8s: the kubeconfig has no {kind} "{name}"')
    return value


def _read(path: str) -> _File:
    """Parse a kubeconfig file, and resolve its relative paths."""
    try:
        file = msgspec.convert(yaml.safe_load(Path(path).read_bytes()) or {}, _File)
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        # A YAML error quotes the file, which contains secrets.
        reason = error if isinstance(error, msgspec.ValidationError) else "invalid YAML"
        text = f"discover-k8s: {path} is not a kubeconfig file: {reason}"
        raise DiscoverError(text) from None

    def resolve(name: str) -> str:
        return name and os.path.join(os.path.dirname(os.path.abspath(path)), name)

    for cluster in filter(None, (entry.cluster for entry in file.clusters or ())):
        cluster.certificate_authority = resolve(cluster.certificate_authority)
    for user in filter(None, (entry.user for entry in file.users or ())):
        user.token_file = resolve(user.token_file)
        user.client_certificate = resolve(user.client_certificate)
        user.client_key = resolve(user.client_key)
        if user.exec is not None and os.sep in user.exec.command:
            user.exec.command = resolve(user.exec.command)
    return file


def _in_cluster() -> tuple[_Cluster, _User]:
    host = os.environ.get("KUBERNETES_SERVICE_HOST", "")
    port = os.environ.get("KUBERNETES_SERVICE_PORT", "")
    if not host or not port.isdecimal():
        raise DiscoverError(
            "discover-k8s: the agent does not run in a pod and found no kubeconfig "
            "file: set kubeconfig=PATH"
        )
    cluster = _Cluster(
        server=f"https://{join_host_port(host, int(port))}",
        certificate_authority=str(SERVICE_ACCOUNT / "ca.crt"),
    )
    return cluster, _User(token_file=str(SERVICE_ACCOUNT / "token"))


async def _run_plugin(plugin: _Exec) -> _User:
    """Run a credential plugin without a shell, and return its credentials."""
    request = {
        "apiVersion": plugin.api_version,
        "kind": "ExecCredential",
        "spec": {"interactive": False},
    }
    env = os.environ | {variable.name: variable.value for variable in plugin.env or ()}
    env["KUBERNETES_EXEC_INFO"] = msgspec.json.encode(request).decode()
    out, stderr = Tail(_OUTPUT_BYTES_MAX), Tail(_STDERR_MAX)
    argv = [plugin.command, *(plugin.args or ())]
    outcome = await run(argv, env=env, output=out, errors=stderr)
    where = f"discover-k8s: credential plugin {plugin.command}"
    if outcome.code != 0:
        reason = stderr.data.decode(errors="replace").strip()
        raise DiscoverError(f"{where}: {outcome}: {reason}".removesuffix(": "))
    try:
        status = msgspec.json.decode(out.data, type=_PluginOutput).status
    except msgspec.DecodeError as error:
        raise DiscoverError(f"{where}: unexpected output: {error}") from None
    return _User(
        token=status.token,
        client_certificate_data=status.client_certificate_data.encode(),
        client_key_data=status.client_key_data.encode(),
    )


def _access(cluster: _Cluster, user: _User) -> Access:
    ca = _content(cluster.certificate_authority_data, cluster.certificate_authority)
    verify = not cluster.insecure_skip_tls_verify
    tls = tls_context(ca.decode("ascii", "ignore"), verify=verify)
    if certificate := _content(user.client_certificate_data, user.client_certificate):
        key = _content(user.client_key_data, user.client_key)
        with secret_file(certificate + b"\n" + key) as path:
            tls.load_cert_chain(path, password="")
    token = _content(user.token.encode(), user.token_file).decode().strip()
    return Access(cluster.server.rstrip("/"), tls, token, cluster.tls_server_name)


def _content(data: bytes, path: str) -> bytes:
    return Path(path).read_bytes() if path and not data else data
