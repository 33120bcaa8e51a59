"""``Stream``: the mesh connection that ``client.connect.dial`` gives applications."""

from __future__ import annotations

from asyncio import StreamReader, StreamWriter

from .upstream import UpstreamAddress


class Stream:
    """A connection to a service instance, combining an asyncio reader and writer."""

    def __init__(
        self, reader: StreamReader, writer: StreamWriter, place: UpstreamAddress
    ):
        self.reader = reader
        self.writer = writer
        self.place = place
        """The address and discovery chain target of the connected instance."""

    async def read(self, size: int = -1) -> bytes:
        """Read up to ``size`` bytes, or until EOF by default; return ``b""`` at EOF."""
        return await self.reader.read(size)

    async def readline(self) -> bytes:
        """Read one line, including its trailing newline."""
        return await self.reader.readline()

    async def readexactly(self, size: int) -> bytes:
        """Read exactly ``size`` bytes; raise ``asyncio.IncompleteReadError`` at EOF."""
        return await self.reader.readexactly(size)

    async def write(self, data: bytes) -> None:
        """Send data, waiting while the write buffer is full."""
        self.writer.write(data)
        await self.writer.drain()
