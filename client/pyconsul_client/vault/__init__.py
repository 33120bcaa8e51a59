"""The companion tools' client for Vault and OpenBao.

``manager.SecretManager`` is the entry point. ``core`` decides when to renew or
replace a secret, ``api`` and ``tokens`` send the requests, and ``connection`` is the
only module that imports httpx.
"""
