"""Views: a client agent's copies of service health, updated by streaming from
servers.
"""
