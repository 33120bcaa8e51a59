"""Derive a safe, unique and stable server name from a service instance."""

from __future__ import annotations

import hashlib
import re

from pyconsul_template.data.nomad_records import NomadService
from pyconsul_template.data.records import Instance
from pyconsul_template.functions.grouping import HelperError

AnyInstance = Instance | NomadService
NAME_LENGTH_MAX = 96
_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*").fullmatch
_NOT_NAME = re.compile(r"[^A-Za-z0-9.-]+")


def checked_instance(value: object) -> AnyInstance:
    """Return ``value``, or raise ``HelperError`` if it is not a service instance."""
    if not isinstance(value, AnyInstance):
        kind = type(value).__name__
        raise HelperError(f'expected an instance from service("NAME"), not a {kind}')
    return value


def server_name(value: object) -> str:
    """Return ``ID_NODE_DATACENTER``, which no other instance or change affects.

    If that text is unsafe, ambiguous or too long, a digest replaces the datacenter.
    """
    instance = checked_instance(value)
    own, node = instance.id, instance.node
    dc = (
        instance.node_datacenter
        if isinstance(instance, Instance)
        else instance.datacenter
    )
    name = f"{own}_{node}_{dc}"
    if len(name) <= NAME_LENGTH_MAX and _ID(name) and "_" not in node + dc:
        return name
    words = (_NOT_NAME.sub("-", word).strip(".-")[:32] or "x" for word in (own, node))
    return "_".join((*words, digest(own, node, dc)))


def digest(*parts: str) -> str:
    """Return a hash that is too long for anyone to register a collision."""
    return hashlib.sha256(ascii(parts).encode()).hexdigest()[:24]
