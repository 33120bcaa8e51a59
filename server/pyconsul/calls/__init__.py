"""The path of an RPC call: blocking, forwarding, coalescing, caching, limits."""
