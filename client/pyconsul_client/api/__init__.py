"""Typed wrappers for the HTTP API, one module per endpoint group."""
