"""Code shared by the companion tools: configuration, retries, supervision, Vault.

Keep the imports light, because a tool that wraps a short command must start quickly.
"""
