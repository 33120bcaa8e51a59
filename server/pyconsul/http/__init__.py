"""The HTTP API: connections, routing, request handlers and JSON encoding."""
