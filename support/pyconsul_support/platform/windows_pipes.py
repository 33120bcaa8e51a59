"""An asyncio transport for a Windows named pipe, which winloop does not support.

It polls overlapped operations, so it needs no thread and can always be cancelled.
"""

from __future__ import annotations

import sys

assert sys.platform == "win32"

import _winapi
import asyncio

_POLL_MIN_S, _POLL_MAX_S = 0.001, 0.05
_READ_BYTES = 4096
_ERROR_PIPE_NOT_CONNECTED = 233
# The pipe's server learns who is calling, but cannot act as that account.
_IDENTIFY_ONLY = 0x00100000 | 0x00010000


async def connect(protocol: asyncio.BufferedProtocol, path: str) -> None:
    """Connect ``protocol`` to a pipe, waiting while all of its instances are busy."""
    while True:
        try:
            handle = _winapi.CreateFile(
                path,
                _winapi.GENERIC_READ | _winapi.GENERIC_WRITE,
                0,
                _winapi.NULL,
                _winapi.OPEN_EXISTING,
                _winapi.FILE_FLAG_OVERLAPPED | _IDENTIFY_ONLY,
                _winapi.NULL,
            )
        except OSError as error:
            if error.winerror != _winapi.ERROR_PIPE_BUSY:
                raise
            await asyncio.sleep(_POLL_MAX_S)
        else:
            protocol.connection_made(_PipeTransport(handle, protocol))
            return


class _PipeTransport(asyncio.Transport):
    def __init__(self, handle: int, protocol: asyncio.BufferedProtocol) -> None:
        super().__init__()
        self._handle = handle
        self._protocol = protocol
        self._writes: list[_winapi.Overlapped] = []
        self._is_closing = False
        self._error: OSError | None = None
        self._reading = asyncio.get_running_loop().create_task(self._read())
        self._reading.add_done_callback(self._finish)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        try:
            self._writes.append(_winapi.WriteFile(self._handle, bytes(data), True)[0])
        except OSError as error:
            self._error = error
            self.abort()

    def is_closing(self) -> bool:
        return self._is_closing

    def abort(self) -> None:
        self._is_closing = True
        self._reading.cancel()

    close = abort

    async def _read(self) -> None:
        try:
            while not self._is_closing:
                data = await _result(
                    _winapi.ReadFile(self._handle, _READ_BYTES, True)[0]
                )
                while data:
                    buffer = memoryview(self._protocol.get_buffer(len(data)))
                    size = min(len(buffer), len(data))
                    buffer[:size], data = data[:size], data[size:]
                    self._protocol.buffer_updated(size)
        except BrokenPipeError:
            pass  # The server closed the pipe.
        except OSError as error:
            if error.winerror != _ERROR_PIPE_NOT_CONNECTED:
                self._error = error

    def _finish(self, _: object) -> None:
        self._is_closing = True
        for operation in self._writes:
            _cancel(operation)
        _winapi.CloseHandle(self._handle)
        self._protocol.connection_lost(self._error)


async def _result(operation: _winapi.Overlapped) -> bytes:
    delay = 0.0  # Even a completed read yields, so that a fast server starves nothing.
    try:
        await asyncio.sleep(delay)
        while _winapi.WaitForSingleObject(operation.event, 0) == _winapi.WAIT_TIMEOUT:
            delay = min(max(2 * delay, _POLL_MIN_S), _POLL_MAX_S)
            await asyncio.sleep(delay)
    except asyncio.CancelledError:
        _cancel(operation)
        raise
    operation.GetOverlappedResult(False)
    return operation.getbuffer() or b""


def _cancel(operation: _winapi.Overlapped) -> None:
    """Cancel an operation, and wait until Windows no longer uses its buffer."""
    try:
        operation.cancel()
        operation.GetOverlappedResult(True)
    except OSError:
        pass
