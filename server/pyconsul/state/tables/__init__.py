"""The tables of the state store, such as the catalog, KV and session tables."""
