"""``pyconsul acl``."""
