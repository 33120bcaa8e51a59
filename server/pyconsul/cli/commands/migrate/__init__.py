"""``pyconsul migrate``: report what would stop working after a migration from
Consul.
"""
