"""Streaming responses that a task writes at the client's pace."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any

from pyconsul.http.routing import StreamSink

_log = logging.getLogger(__name__)

Copy = Callable[[StreamSink], Coroutine[Any, Any, None]]


def streamed(copy: Copy) -> Callable[[StreamSink], None]:
    """Wrap the coroutine function ``copy`` as the ``stream`` of a ``Response``.

    The task is cancelled if the client disconnects. An exception aborts the response,
    so that the client sees that it is incomplete.
    """

    async def run(sink: StreamSink) -> None:
        try:
            await copy(sink)
        except Exception as error:
            _log.warning("http: a streaming response was aborted: %r", error)
            sink.abort()
        else:
            sink.close()

    def begin(sink: StreamSink) -> None:
        task = asyncio.get_running_loop().create_task(run(sink))
        sink.on_close(lambda: _cancel(task))

    return begin


def _cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
