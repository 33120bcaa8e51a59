"""Decoding of JSON request bodies and encoding of JSON responses."""
