"""Streaming responses that end when the request's ACL token is no longer authorized."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from pyconsul.acl.authorizer import Authorizer
from pyconsul.calls.cache import Version
from pyconsul.calls.token_cell import token_cells
from pyconsul.http.routing import Request, Response, StreamSink, token_of
from pyconsul.types.errors import PermissionDeniedError


def guarded_stream(
    request: Request,
    stream: Callable[[StreamSink], None],
    is_allowed: Callable[[Authorizer], bool],
) -> Response:
    """Return a streaming response that ends when the request's token loses access.

    ``is_allowed`` is called with the token's authorizer at the start and whenever the
    token's permissions might have changed.
    """
    resolver, token = request.app.resolver, token_of(request)

    async def guard(sink: StreamSink) -> None:
        with suppress(PermissionDeniedError):
            while True:
                changed = asyncio.Event()
                version = Version(await token_cells(resolver, token), changed.set)
                try:
                    if not is_allowed(resolver.resolve(token)):
                        break
                    await changed.wait()
                finally:
                    version.release()
        sink.close()

    def start(sink: StreamSink) -> None:
        task = asyncio.get_running_loop().create_task(guard(sink))

        def stop() -> None:
            task.cancel()

        sink.on_close(stop)
        stream(sink)

    return Response(200, stream=start, is_endless=True)
