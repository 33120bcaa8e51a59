"""The server side of least-privilege advice.

Servers record the permissions that requests need, and propose minimal ACL policies and
intentions from those records.
"""
