"""The HTTP transport: listeners, connections, connection limits and streams."""
