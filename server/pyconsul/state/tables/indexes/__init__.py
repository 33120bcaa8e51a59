"""The indexes of the catalog, which are derived from its rows."""
