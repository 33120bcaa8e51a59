"""The server's RPC endpoints, with one module per resource and Consul's method
names.
"""
