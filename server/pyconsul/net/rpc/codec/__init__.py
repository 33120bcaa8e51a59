"""Sans-IO encoding and decoding of RPC requests and replies."""
