"""Schemas of the agent's request bodies: service and check definitions."""

from __future__ import annotations

from pyconsul.config.definitions import (
    CheckDefinition,
    ConnectDefinition,
    ServiceDefinition,
)
from pyconsul.http.bodies.decoding import STRING, Shape
from pyconsul.http.bodies.record_shapes import shape_of
from pyconsul.http.bodies.schemas import NESTED
from pyconsul.types.records import Locality

CHECK = shape_of(CheckDefinition, NESTED, without=["CheckID"])
"""A standalone check definition, which has ``ID`` instead of ``CheckID``."""
SERVICE_CHECK = shape_of(CheckDefinition, NESTED, without=["ID"], opaque=True)
"""A check embedded in a service definition."""

_NESTED = {
    **NESTED,
    CheckDefinition: SERVICE_CHECK,
    # Earlier releases accepted any keys here.
    Locality: shape_of(Locality, NESTED, ignore_unknown=True),
}


def _service(sidecar: Shape, *, opaque: bool, opaque_connect: bool) -> Shape:
    """Return the validator for a service definition in a request body.

    ``sidecar`` validates the nested sidecar service. If ``opaque`` is true, error
    messages name only the service object, not the invalid field inside it.
    ``opaque_connect`` does the same for the ``Connect`` object.
    """
    connect = shape_of(
        ConnectDefinition, {ServiceDefinition: sidecar}, opaque=opaque_connect
    )
    nested = {**_NESTED, ConnectDefinition: connect}
    return shape_of(ServiceDefinition, nested, opaque=opaque)


# A nested sidecar is decoded so that it can be rejected with a specific error.
_INNERMOST = shape_of(ServiceDefinition, _NESTED, without=["Connect"])
_SIDECAR = _service(_INNERMOST, opaque=True, opaque_connect=False)
SERVICE = _service(_SIDECAR, opaque=False, opaque_connect=True)

CHECK_UPDATE = Shape({"Status": STRING, "Output": STRING}, go_type="agent.checkUpdate")
TOKEN = Shape({"Token": STRING})
