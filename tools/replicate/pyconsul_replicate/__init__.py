"""pyconsul-replicate: replicate KV trees from one cluster to others."""
