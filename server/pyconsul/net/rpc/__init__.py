"""Server RPC: the listener, the client connections and server selection."""
