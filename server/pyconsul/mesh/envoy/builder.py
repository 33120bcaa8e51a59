"""All resources of a proxy, put together of parts that proxies share.

A part is made again only when a fact that it read is another one. It is kept as long as
a proxy has it.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from weakref import WeakSet, WeakValueDictionary

from pyconsul.mesh.envoy import gateways, sidecar
from pyconsul.mesh.envoy.fragments import Fragment
from pyconsul.mesh.envoy.inputs import (
    InputKey,
    Inputs,
    InputUnavailableError,
    MissingError,
    Plain,
    Proxy,
    Settings,
)

_PREFIX = "type.googleapis.com/envoy.config."
CLUSTER = _PREFIX + "cluster.v3.Cluster"
ENDPOINTS = _PREFIX + "endpoint.v3.ClusterLoadAssignment"
LISTENER = _PREFIX + "listener.v3.Listener"
ROUTES = _PREFIX + "route.v3.RouteConfiguration"

_KINDS = {
    "connect-proxy": sidecar.parts,
    "ingress-gateway": gateways.ingress,
    "terminating-gateway": gateways.terminating,
    "mesh-gateway": gateways.mesh,
}


class Resource(NamedTuple):
    """A resource as Envoy gets it."""

    kind: str
    name: str
    version: str
    """Equal for equal content, on every stream."""
    data: bytes


Encode = Callable[[str, str, Plain], bytes]
"""Returns the bytes of a resource with a name, a version and this content."""


class BuiltFragment:
    """A fragment's encoded resources, and the inputs they were built from."""

    __slots__ = ("__weakref__", "is_stale", "problem", "read", "resources")

    def __init__(
        self, read: dict[InputKey, Any], resources: tuple[Resource, ...], problem: str
    ) -> None:
        self.read = read
        self.resources = resources
        self.problem = problem
        self.is_stale = False
        """Whether a fact that it read is another one by now."""


class Configuration(NamedTuple):
    """What a proxy is to be told."""

    proxy: Proxy
    resources: dict[str, dict[str, Resource]]
    """By kind and name."""
    listed: BuiltFragment
    """What says which parts there are."""
    parts: list[tuple[Fragment, BuiltFragment]]
    asks: set[InputKey]
    """All facts that it is made of."""
    is_whole: bool
    """Whether none of them is missing."""
    problems: list[str]


class ConfigBuilder:
    """Makes configurations of ``known`` facts, which others change."""

    def __init__(
        self, known: Mapping[InputKey, Any], settings: Settings, encode: Encode
    ) -> None:
        self.settings = settings
        self._known = known
        self._encode = encode
        self._made: WeakValueDictionary[tuple[Fragment, str], BuiltFragment] = (
            WeakValueDictionary()
        )
        self._readers: dict[InputKey, WeakSet[BuiltFragment]] = {}

    def changed(self, fact: InputKey) -> None:
        """Make what read a fact again when it is asked for."""
        for made in self._readers.pop(fact, ()):
            made.is_stale = True

    def forget(self, fact: InputKey) -> None:
        """No proxy needs a fact any more."""
        self._readers.pop(fact, None)

    def configure(
        self, proxy: Proxy, before: Configuration | None = None
    ) -> Configuration:
        """Return what a proxy is to be told, as far as it is known.

        It is ``before``, or what of it still holds, if that was of the same proxy.
        """
        if before is None or before.proxy is not proxy or before.listed.is_stale:
            listed, parts = self._list(proxy)
            made = [(part, self._make(part, proxy.token)) for part in parts]
        else:
            listed = before.listed
            if not any(one.is_stale for _, one in before.parts):
                return before
            made = [
                (part, self._make(part, proxy.token) if one.is_stale else one)
                for part, one in before.parts
            ]
            if (mended := _mended(before, made)) is not None:
                return mended
        found: dict[str, dict[str, Resource]] = {
            kind: {} for kind in (CLUSTER, ENDPOINTS, LISTENER, ROUTES)
        }
        asks: set[InputKey] = set()
        problems: list[str] = []
        is_whole = True
        for one in (listed, *(one for _, one in made)):
            asks.update(one.read)
            is_whole = is_whole and None not in one.read.values()
            if one.problem:
                problems.append(one.problem)
            for resource in one.resources:
                found[resource.kind][resource.name] = resource
        return Configuration(proxy, found, listed, made, asks, is_whole, problems)

    def _list(self, proxy: Proxy) -> tuple[BuiltFragment, list[Fragment]]:
        """Return the parts of a proxy, and what that was made of."""
        parts: list[Fragment] = []
        problem = ""
        facts = Inputs(self._known, self.settings, proxy.token)
        try:
            parts = _KINDS[proxy.service.kind](facts, proxy)
        except MissingError:
            pass
        except KeyError:
            problem = f"service {proxy.service.id} is no proxy"
        except InputUnavailableError as error:
            problem = str(error)
        return self._kept(BuiltFragment(facts.read, (), problem)), parts

    def _make(self, part: Fragment, token: str) -> BuiltFragment:
        key = (part, token)
        made = self._made.get(key)
        if made is not None and not made.is_stale:
            return made
        facts = Inputs(self._known, self.settings, token)
        resources: tuple[Resource, ...] = ()
        problem = ""
        try:
            resources = tuple(map(self._resource, part.make(facts, *part.args)))
        except MissingError:
            pass
        except (InputUnavailableError, ValueError) as error:
            problem = str(error)
        made = self._made[key] = self._kept(
            BuiltFragment(facts.read, resources, problem)
        )
        return made

    def _kept(self, made: BuiltFragment) -> BuiltFragment:
        for ask in made.read:
            readers = self._readers.get(ask)
            if readers is None:
                readers = self._readers[ask] = WeakSet()
            readers.add(made)
        return made

    def _resource(self, content: Plain) -> Resource:
        kind: str = content["@type"]
        name: str = content.get("name") or content.get("cluster_name") or ""
        text = json.dumps(content, sort_keys=True, separators=(",", ":"))
        version = hashlib.sha256(text.encode()).hexdigest()
        return Resource(kind, name, version, self._encode(name, version, content))


def _mended(
    before: Configuration, made: list[tuple[Fragment, BuiltFragment]]
) -> Configuration | None:
    """Return a configuration in which only the content of resources is another.

    So it is when instances change their health, which concerns many proxies at once.
    Kinds that are as they were stay the same objects. ``None``: there is more to it.
    """
    resources = dict(before.resources)
    for (_, old), (_, new) in zip(before.parts, made, strict=True):
        if old is new:
            continue
        if (
            old.problem
            or new.problem
            or old.read.keys() != new.read.keys()
            or None in old.read.values()
            or None in new.read.values()
            or len(old.resources) != len(new.resources)
        ):
            return None
        for was, now in zip(old.resources, new.resources, strict=True):
            if was.name != now.name or was.kind != now.kind:
                return None
            if was.version != now.version:
                resources[now.kind] = {**resources[now.kind], now.name: now}
    return before._replace(resources=resources, parts=made)
