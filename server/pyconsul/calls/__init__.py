"""RPC call handling: blocking queries, forwarding, coalescing, caches, rate limits."""
