"""The ``pyconsul acl`` commands."""
