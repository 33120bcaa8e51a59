"""The I/O layer: sockets, files and asyncio tasks that drive the sans-IO protocols."""
