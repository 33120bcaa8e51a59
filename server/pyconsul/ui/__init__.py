"""The web UI: server-rendered pages with a little optional JavaScript."""
