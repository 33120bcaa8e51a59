"""The ``Internal`` reads that return large parts of the catalog, mostly for UIs."""
