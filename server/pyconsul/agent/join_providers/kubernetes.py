"""``provider=k8s label_selector=SELECTOR``: finds running Kubernetes pods.

As in Consul, a pod that reports that it is not ready is skipped, and the annotation
``consul.hashicorp.com/auto-join-port`` selects a port by its number or name.
"""

from __future__ import annotations

import logging
from urllib.parse import quote

import msgspec

from pyconsul.agent.join_providers import (
    DiscoverError,
    Settings,
    kubeconfig,
    read_timeout_s,
    reject_unknown_settings,
    rest,
)
from pyconsul_support.formats.govalues import parse_bool
from pyconsul_support.formats.host_port import join_host_port

log = logging.getLogger("agent")
PORT_ANNOTATION = "consul.hashicorp.com/auto-join-port"
PAGE_SIZE = 250


class _Metadata(msgspec.Struct, frozen=True):
    name: str = ""
    annotations: dict[str, str] = {}
    next_page: str = msgspec.field(name="continue", default="")


class _Port(msgspec.Struct, rename="camel"):
    name: str = ""
    container_port: int = 0
    host_port: int = 0


class _Container(msgspec.Struct):
    ports: tuple[_Port, ...] = ()


class _Spec(msgspec.Struct):
    containers: tuple[_Container, ...] = ()


class _Condition(msgspec.Struct):
    type: str
    status: str


class _Status(msgspec.Struct):
    phase: str = ""
    conditions: tuple[_Condition, ...] = ()
    pod_ip: str = msgspec.field(name="podIP", default="")
    host_ip: str = msgspec.field(name="hostIP", default="")


class _Pod(msgspec.Struct):
    metadata: _Metadata
    spec: _Spec
    status: _Status


class _Page(msgspec.Struct):
    metadata: _Metadata
    items: list[_Pod] | None = None


def validate(settings: Settings) -> None:
    """Raise ``DiscoverError`` if the settings are invalid."""
    reject_unknown_settings(
        "k8s",
        settings,
        *("kubeconfig", "namespace", "label_selector", "field_selector"),
        *("host_network", "timeout"),
    )
    try:
        parse_bool(settings.get("host_network") or "false")
    except ValueError:
        text = "discover-k8s: host_network must be true or false"
        raise DiscoverError(text) from None


async def find(settings: Settings) -> list[str]:
    """Return the addresses of the matching pods; raises ``DiscoverError``."""
    host_network = parse_bool(settings.get("host_network") or "false")
    namespace = quote(settings.get("namespace") or "default", safe="")
    query = {
        "labelSelector": settings.get("label_selector", ""),
        "fieldSelector": settings.get("field_selector", ""),
        "limit": str(PAGE_SIZE),
    }
    addresses: list[str] = []
    async with rest.time_limit("k8s", read_timeout_s("k8s", settings, rest.TIMEOUT_S)):
        access = await kubeconfig.load(settings.get("kubeconfig", ""))
        name = access.server_name
        async with rest.connect("k8s", access.tls) as api:
            while True:
                page = await api.fetch(
                    f"{access.url}/api/v1/namespaces/{namespace}/pods",
                    _Page,
                    params=query,
                    headers=rest.bearer(access.token) if access.token else {},
                    extensions={"sni_hostname": name} if name else {},
                )
                addresses += (_address(pod, host_network) for pod in page.items or ())
                if not page.metadata.next_page:
                    return [address for address in addresses if address]
                query["continue"] = page.metadata.next_page


def _address(pod: _Pod, host_network: bool) -> str:
    """Return the address at which to join a Kubernetes pod.

    With ``host_network``, the host's IP address is used instead of the pod's. Return
    ``""`` if the pod is not running, is not ready, has no IP address or has an invalid
    port annotation.
    """
    status = pod.status
    host = status.host_ip if host_network else status.pod_ip
    is_unready = any(
        condition.type == "Ready" and condition.status != "True"
        for condition in status.conditions
    )
    if status.phase != "Running" or is_unready or not host:
        return ""
    wanted = pod.metadata.annotations.get(PORT_ANNOTATION)
    if not wanted:
        return host
    if port := _port(pod, wanted, host_network):
        return join_host_port(host, port)
    text = "discover-k8s: skipped a pod whose %s is not a port: pod=%s"
    log.warning(text, PORT_ANNOTATION, pod.metadata.name)
    return ""


def _port(pod: _Pod, wanted: str, host_network: bool) -> int:
    """Return the number of the pod's port that the annotation value ``wanted`` selects.

    ``wanted`` is a port name or a port number. For a name, ``host_network`` selects the
    host port instead of the container port. Return 0 if there is no such port.
    """
    for container in pod.spec.containers:
        for port in container.ports:
            if port.name == wanted:
                return port.host_port if host_network else port.container_port
    is_number = wanted.isascii() and wanted.isdecimal() and len(wanted) <= 5
    return int(wanted) if is_number and int(wanted) < 1 << 16 else 0
