"""Support for ``?filter`` on the agent's local services and checks."""

from __future__ import annotations

from asyncio import Future
from collections.abc import Mapping
from operator import itemgetter

from pyconsul.filter import compile_filter
from pyconsul.filter.schema import HEALTH_CHECK, NODE_SERVICE
from pyconsul.http.routing import Request
from pyconsul.lib.timeslice import SlicedWork, mapped, run_eagerly


def filtered[T](
    request: Request, found: Mapping[str, T], noun: str
) -> Mapping[str, T] | Future[Mapping[str, T]]:
    """Return the entries of ``found`` that match the request's ``?filter`` expression.

    ``noun`` is ``services`` or ``checks``, and gives the type of the entries.
    """
    expression = request.query.get("filter")
    if not expression:
        return found
    if noun == "checks" and not found:
        # Observed: Consul does not validate the expression if there are no checks.
        return found
    schema = NODE_SERVICE if noun == "services" else HEALTH_CHECK
    matching = compile_filter(expression, schema).select(
        [*found.items()], itemgetter(1)
    )
    selection: SlicedWork[Mapping[str, T]] = mapped(matching, dict)
    return run_eagerly(selection)
