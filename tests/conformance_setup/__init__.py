"""The conformance areas that run, and what may differ from the recordings."""
