"""``pyconsul migrate``: report the losses of a migration from Consul."""
