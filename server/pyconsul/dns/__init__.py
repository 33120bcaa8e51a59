"""The DNS interface: message codec, resolver and server."""
