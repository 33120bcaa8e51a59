"""The built-in mesh proxy, which adds mTLS to services that do not support it."""
